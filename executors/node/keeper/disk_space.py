"""Deletes what earlier jobs have left on a host, when a running node needs the disk space."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress

from cluster_reconciler.executors.node.expiring import EXPIRING, enforce_limits
from cluster_reconciler.executors.node.machine import names_in, open_descriptor


class DiskWatch:
    """Watches the disk of the node in `folder`.  No method raises OSError."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._free_at_start = self._free_blocks()

    def make_room(self, *, has_failed: bool) -> None:
        """Apply the limits on expiring files.  Also delete the host's spares, once half of the free
        space is used up, or after a failure, which may have come from a full disk or quota.
        """
        is_short = has_failed or 2 * self._free_blocks() < self._free_at_start
        # The stores are beside the folder of the node, or of its reused machine or local run.
        for root in (f"{self._folder}/..", f"{self._folder}/../.."):
            for run in names_in(f"{root}/cache") if is_short else ():
                _delete_spares(f"{root}/cache/{run}")
            enforce_limits(f"{root}/{EXPIRING}", at_once=has_failed)

    def _free_blocks(self) -> int:
        with suppress(OSError):
            return os.statvfs(self._folder).f_bavail
        return 0


def _delete_spares(cache: str) -> None:
    """Delete the spares of an upload cache, unless an upload has it.  See `trees/spares.py`."""
    with suppress(OSError), open_descriptor(f"{cache}/lock", os.O_RDWR) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        for name in names_in(f"{cache}/spares"):
            os.unlink(f"{cache}/spares/{name}")
