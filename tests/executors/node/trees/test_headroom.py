"""How much disk space a host gives to files that only save time."""

import pytest

from cluster_reconciler.executors.node.machine import mount_entry
from cluster_reconciler.executors.node.trees import headroom

GB = 10**9


@pytest.mark.parametrize(
    ("mount", "free", "expected"),
    [
        ("ext4 /dev/sda1 rw", 39 * GB, 10 * GB),
        ("xfs /dev/sda1 rw,attr2,noquota", 39 * GB, 10 * GB),
        ("ext4 /dev/sda1 rw", -2 * GB, 0),
        ("ext4 /dev/sda1 rw,usrjquota=aquota.user,jqfmt=vfsv1", 39 * GB, GB),
        ("xfs /dev/sda1 rw,attr2,usrquota", 39 * GB, GB),
        ("nfs4 server:/home rw,vers=4.2", 39 * GB, GB),
        ("nfs4 server:/home rw,vers=4.2", GB, GB // 2),
    ],
)
def test_the_limit_is_a_quarter_of_the_free_space_and_lower_where_a_quota_may_apply(
    monkeypatch, mount, free, expected
):
    monkeypatch.setattr(headroom, "free_bytes", lambda _: free)
    monkeypatch.setattr(headroom, "mount_entry", lambda _: f"30 1 8:1 / /home rw - {mount}")

    assert headroom.headroom("/home", own=2 * GB) == expected


def test_the_mount_of_a_path_is_found():
    assert " - proc " in mount_entry("/proc/version")
