"""How long a host keeps an upload cache, and which of its files the next run trusts."""

import os
import time

import pytest

from cluster_reconciler.executors.node.agent import caches, versions
from cluster_reconciler.executors.node.directories import NodeDirectories
from cluster_reconciler.executors.node.trees import cache, stream
from tests.kits.file_trees import write
from tests.kits.trees import tree_of
from tests.kits.waiting import until

DAY_S = 24 * 3600


class Host:
    def __init__(self, folder):
        self.folder, self.directories = folder, NodeDirectories(None)
        self.directories.root = str(folder)
        self.tree = tree_of(write(folder / "project", {"data": "x" * 100_000}))

    def upload(self, run):
        """Upload the project into a cache that stays for a day.  Return the bytes sent."""
        folder, progress = caches.cache_path(self.directories, run), stream.TransferProgress()
        with caches.lock_cache_for_upload(folder, DAY_S):
            files = cache.UploadCache(folder, self.tree.entries, (), is_shared=True)
            receiver = files.evict_and_open_receiver(
                progress, caches.caches_kept_after_runs(self.directories)
            )
            sent = stream.encode_content(self.tree, receiver.wanted, stream.TransferProgress())
            receiver.receive(stream.SectionReader(sent).read_section())
        return progress.size

    def leave(self):
        caches.UploadCacheLocks().release_and_clean_up(self.directories)

    def cached(self):
        return sorted(file.parents[1].name for file in self.folder.glob("cache/*/*/*"))


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


def test_a_cache_expires_a_day_after_its_latest_run_has_left(host, monkeypatch):
    def leave_on(day, start=time.time()):  # noqa: B008
        monkeypatch.setattr(time, "time", lambda: start + day * DAY_S)
        host.leave()
        return host.cached()

    host.upload("a")
    assert leave_on(5) == leave_on(5.9) == ["a"]
    assert host.upload("a") == 0
    assert leave_on(6.1) == leave_on(7) == ["a"]

    leave_on(7.2)

    assert not (host.folder / "cache").exists()


@pytest.mark.parametrize(("seconds", "left"), [(0, []), (60, []), (DAY_S, ["a"])])
def test_a_shorter_keep_cache_applies_without_a_new_upload(host, monkeypatch, seconds, left):
    host.upload("a")

    caches.limit_retention(caches.cache_path(host.directories, "a"), seconds)
    host.leave()
    an_hour_later = time.time() + 3600
    monkeypatch.setattr(time, "time", lambda: an_hour_later)
    host.leave()

    assert host.cached() == left


@pytest.mark.parametrize("text", ["", "[]", '{"seconds": "1d"}', '{"idle_since": 1}'])
def test_a_cache_with_a_damaged_expiry_is_removed(host, text):
    host.upload("a")
    (host.folder / "cache/a" / caches.KEEP_FILE).write_text(text)

    host.leave()

    assert host.cached() == []


@pytest.mark.parametrize("size", [10, 100_000], ids=["like a partial file", "like a whole file"])
def test_a_cached_file_that_was_modified_is_sent_again_even_if_it_kept_its_date(host, size):
    host.upload("a")
    [file] = host.folder.glob("cache/a/*/*")
    date = file.stat().st_mtime_ns
    sealed_at = (host.folder / "cache/a" / caches.SEAL_FILE).stat().st_mtime_ns
    until(lambda: file.chmod(0o600) or file.stat().st_ctime_ns > sealed_at, "the next tick")
    file.write_text("y" * size)
    os.utime(file, ns=(date, date))

    assert host.upload("a") == 100_000


def test_idle_caches_share_one_size_limit_and_the_oldest_goes_first(host, monkeypatch):
    monkeypatch.setattr(cache, "BYTES_MAX", 250_000)

    for run in "abac":
        host.upload(run)
        host.leave()

    assert host.cached() == ["a", "c"]


def test_a_full_disk_empties_the_kept_caches_that_no_upload_is_reading(host):
    host.upload("idle")
    host.leave()
    host.upload("running")
    host.upload("uploading")

    with caches.lock_cache_for_upload(caches.cache_path(host.directories, "uploading"), DAY_S):
        assert caches.evict_kept_caches(host.directories)
        assert not caches.evict_kept_caches(host.directories)

    assert host.cached() == ["uploading"]


def test_files_without_a_record_go_when_a_run_that_records_versions_has_left(host):
    host.upload("a")
    host.leave()
    assert host.upload("a") == 0, "a cache of an earlier release stays usable"
    folder = caches.cache_path(host.directories, "a")
    host.tree = tree_of(write(host.folder / "project", {"data": "new"}))
    host.upload("a")

    versions.replace_versions(folder, "inputs", host.tree.entries, {"": "data"}, {"job": ["data"]})
    host.leave()

    assert [file.read_text() for file in host.folder.glob("cache/a/*/*")] == ["new"]


def test_a_file_stays_while_another_input_has_it(host):
    host.upload("a")
    folder = caches.cache_path(host.directories, "a")
    for name in "whole", "part":
        versions.replace_versions(folder, "inputs", host.tree.entries, {"": name}, {name: [name]})

    versions.replace_versions(folder, "inputs", [], {"": "part"}, {"part": ["part"]})
    assert host.cached() == ["a"]

    versions.replace_versions(folder, "inputs", [], {"": "whole"}, {"whole": ["whole"]})
    assert host.cached() == []
