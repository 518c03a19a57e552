"""The limits on the unlisted files of ended jobs."""

import errno
import os
import time
from types import SimpleNamespace

import pytest

from cluster_reconciler.executors.node import expiring

MB = 10**6
DAY_S = 24 * 3600


class Disk:
    """A store on a disk with a chosen amount of free space, and a clock that the test steps."""

    def __init__(self, folder, monkeypatch):
        self.store, self.work = folder / "expiring", folder / "work"
        self.free, self.inodes, self.ahead = 10**12, 10**9, 0
        self.work.mkdir()
        clock = SimpleNamespace(time=self.now, gmtime=time.gmtime, strftime=time.strftime)
        monkeypatch.setattr(expiring, "time", clock)
        monkeypatch.setattr(os, "statvfs", self.facts)

    def now(self):
        return time.time() + self.ahead

    def facts(self, _path):
        sizes = {"f_bavail": self.free, "f_favail": self.inodes}
        return SimpleNamespace(f_blocks=1, f_frsize=1, f_files=1, **sizes)

    def end_job(self, node, **sizes):
        for name in sizes:
            (self.work / name).touch()
        return expiring.move_to_store(str(self.store), node, str(self.work), [*sizes.items()])[1]

    def nodes_after(self, seconds):
        self.ahead += seconds
        expiring.enforce_limits(str(self.store))
        return sorted(path.name for path in self.store.glob("*/*"))


@pytest.fixture
def disk(tmp_path, monkeypatch):
    return Disk(tmp_path, monkeypatch)


def test_files_stay_for_seven_days(disk):
    disk.end_job("a", model=1)
    disk.ahead += 2 * DAY_S
    disk.end_job("b", model=1)

    assert disk.nodes_after(5 * DAY_S - 60) == ["a", "b"]
    assert disk.nodes_after(120) == ["b"]


def test_the_oldest_files_go_first_beyond_ten_gigabytes(disk):
    for node in "cab":
        disk.end_job(node, model=4000 * MB)

    assert disk.nodes_after(0) == ["a", "b"]


def test_a_file_that_cannot_fit_displaces_nothing(disk):
    disk.end_job("a", model=MB)

    assert disk.end_job("b", huge=11_000 * MB, small=MB) == ["small"]
    assert disk.nodes_after(0) == ["a", "b"]


def test_a_job_that_has_filled_the_disk_keeps_its_newest_files(disk):
    disk.free = 0

    assert disk.end_job("a", last=100 * MB, scratch=300 * MB) == ["last"]


@pytest.mark.parametrize("shortage", [{"free": 400 * MB}, {"inodes": 4000}])
def test_old_files_make_room_as_the_disk_fills(disk, shortage):
    for node in "abc":
        disk.end_job(node, model=100 * MB)

    vars(disk).update(shortage)

    assert disk.nodes_after(expiring.CHECK_S) == ["c"]


def test_all_files_go_when_the_quota_is_used_up(disk, monkeypatch):
    disk.end_job("a", model=1)

    def refuse(*_arguments):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(expiring, "open_descriptor", refuse)

    assert disk.nodes_after(expiring.CHECK_S) == []


def test_many_small_jobs_are_all_kept_and_share_one_check(disk, monkeypatch):
    listed = []
    monkeypatch.setattr(expiring, "CHECK_S", 3600)
    monkeypatch.setattr(expiring, "names_in", lambda at: listed.append(at) or os.listdir(at))

    for number in range(300):
        disk.end_job(f"t-{number}", log=1)

    assert (len(disk.nodes_after(0)), len(listed)) == (300, 1)


def test_a_folder_that_the_user_has_renamed_stays(disk):
    disk.end_job("a", model=1)
    next(disk.store.glob("2*")).rename(disk.store / "mine")

    assert disk.nodes_after(8 * DAY_S) == ["a"]
