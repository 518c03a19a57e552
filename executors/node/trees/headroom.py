"""Limits the disk space of files that stay on a host only to save time: spares, and the folders of
jobs that have released their slots.  A running job must not fail because of them.
"""

from __future__ import annotations

import re

from cluster_reconciler.executors.node.machine import mount_entry
from cluster_reconciler.executors.node.trees.stream import free_bytes

FREE_BYTES_MIN = 10**9
"""The free space that does not count, because a job can fill it between two checks of the disk."""
QUOTA_BYTES_MAX = 10**9
"""The limit where a quota may apply, since the free space does not show a quota."""
_MAY_HAVE_QUOTA = (
    r" - (nfs|lustre|gpfs|beegfs|wekafs|panfs|ceph|afs|cifs|smb|9p|virtiofs|fuse)|,\w*(?<!no)quota"
)


def headroom(folder: str, own: int) -> int:
    """Return how many bytes such files may take on the disk of `folder`, where they now take `own`.

    Raises OSError.
    """
    room = max(0, free_bytes(folder) + own - FREE_BYTES_MIN) // 4
    return min(room, QUOTA_BYTES_MAX) if re.search(_MAY_HAVE_QUOTA, mount_entry(folder)) else room
