"""What a machine keeps of the trees that have arrived."""

import errno
import os
from types import SimpleNamespace

import pytest

from cluster_reconciler.executors.node.agent.caches import UploadCacheLocks, evict_kept_caches
from cluster_reconciler.executors.node.trees import cache, shared_code, stream
from cluster_reconciler.executors.node.trees.delivery import deliver
from tests.kits.trees import tree_of


def bring(tmp_path, source, node, *, is_shared=True):
    """How many files had to be sent."""
    tree, folder = tree_of(tmp_path / source), str(tmp_path / node)
    os.mkdir(folder)
    with cache.lock_cache(str(tmp_path / "cache")):
        files = cache.UploadCache(str(tmp_path / "cache"), tree.entries, (), is_shared=is_shared)
        receiver = files.evict_and_open_receiver(stream.TransferProgress())
        sent = stream.encode_content(tree, receiver.wanted, stream.TransferProgress())
        receiver.receive(stream.SectionReader(sent).read_section())
        deliver(files.tree, folder, f"{folder}/work", source, make=files.place_file)
    assert (tmp_path / node / "work/data").read_bytes() == (tmp_path / source / "data").read_bytes()
    return len(receiver.wanted)


def make(tmp_path, **sizes):
    for name, size in sizes.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "data").write_bytes(name.encode() * size)


def held(tmp_path):
    return sorted(path.stat().st_size for path in tmp_path.glob("cache/*/*"))


def test_a_full_upload_cache_evicts_earlier_uploads_to_make_room_for_a_new_upload(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(cache, "BYTES_MAX", 300_000)
    make(tmp_path, a=100_000, b=110_000, c=250_000)
    assert [bring(tmp_path, name, f"n{n}") for n, name in enumerate("abab")] == [1, 1, 0, 0]

    bring(tmp_path, "c", "last")

    assert held(tmp_path) == [250_000]


def test_an_upload_too_large_for_the_cache_succeeds_and_leaves_the_cache_unchanged(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(cache, "BYTES_MAX", 300_000)
    make(tmp_path, a=100_000, b=400_000)
    bring(tmp_path, "a", "first")

    bring(tmp_path, "b", "second")

    assert held(tmp_path) == [100_000]


def add_spare(tmp_path, name, size):
    (tmp_path / "cache/spares").mkdir(parents=True, exist_ok=True)
    (tmp_path / "cache/spares" / name).write_bytes(b"s" * size)


def test_a_full_upload_cache_evicts_a_new_spare_before_an_old_upload(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "BYTES_MAX", 300_000)
    make(tmp_path, a=100_000, b=110_000)
    bring(tmp_path, "a", "first")
    add_spare(tmp_path, "key.1", 95_000)

    bring(tmp_path, "b", "second")

    assert held(tmp_path) == [100_000, 110_000]


def test_spares_stay_within_the_disk_s_headroom(tmp_path, monkeypatch):
    for number in range(10):
        add_spare(tmp_path, f"key.{number}", 2**16)
    monkeypatch.setattr(cache, "headroom", lambda *_: 3 * 2**16)

    cache.limit_spares(str(tmp_path / "cache"))

    assert held(tmp_path) == [2**16] * 3


def test_a_full_quota_deletes_the_spares_of_a_running_run_but_not_its_uploads(tmp_path):
    make(tmp_path, a=100_000)
    bring(tmp_path, "a", "first")
    add_spare(tmp_path, "key.1", 95_000)
    directories = SimpleNamespace(folder=lambda _: str(tmp_path / "caches"))
    (tmp_path / "caches").mkdir()
    (tmp_path / "caches/run").symlink_to(tmp_path / "cache")

    assert evict_kept_caches(directories)

    assert held(tmp_path) == [100_000]


def test_uploads_are_not_cached_on_a_machine_that_only_one_node_uses(tmp_path):
    make(tmp_path, a=1000)

    bring(tmp_path, "a", "node", is_shared=False)

    assert held(tmp_path) == []


def test_upload_cache_discards_files_from_before_a_reboot(tmp_path, monkeypatch):
    make(tmp_path, a=1000)
    bring(tmp_path, "a", "first")
    monkeypatch.setattr(cache, "boot_id", lambda: "later")

    assert bring(tmp_path, "a", "second") == 1
    assert held(tmp_path) == [1000]


@pytest.mark.process
@pytest.mark.parametrize(
    ("first", "second", "sent"),
    [("echo A", "echo A", 0), ("echo A", "echo B", 1), ("false", "false", 1), ("true", "true", 1)],
)
def test_upload_cache_on_macos_is_reused_only_if_sysctl_shows_that_the_machine_has_not_rebooted(
    tmp_path, monkeypatch, first, second, sent
):
    def bring_in_a_new_process(node, sysctl):
        monkeypatch.setattr(cache, "_BOOT_OF_MACOS", sysctl.split())
        monkeypatch.setattr(cache, "_boot_id_without_proc", ask)
        return bring(tmp_path, "a", node)

    ask = cache._boot_id_without_proc.__wrapped__
    monkeypatch.setattr(cache, "boot_id", str)
    make(tmp_path, a=1000)
    bring_in_a_new_process("first", first)

    assert bring_in_a_new_process("second", second) == sent


def test_upload_cache_can_be_removed_on_nfs_because_its_lock_is_closed_first(tmp_path, monkeypatch):
    def rmdir_as_nfs(path, **options):
        # Garbage collection may remove another test's temporary folder meanwhile.
        if str(path).startswith(str(tmp_path)) and not all(lock.closed for lock in locks):
            raise OSError(errno.ENOTEMPTY, "it has a .nfs file")
        rmdir(path, **options)

    def open_lock(*given):
        locks.append(open(*given))  # noqa: SIM115
        return locks[-1]

    locks, rmdir = [], os.rmdir
    monkeypatch.setattr(os, "rmdir", rmdir_as_nfs)
    monkeypatch.setattr(cache, "open", open_lock, raising=False)
    directories = SimpleNamespace(folder=lambda name: str(tmp_path / name), listing=dict)
    (caches := UploadCacheLocks()).hold(directories, "run")

    caches.release_and_clean_up(directories)

    assert os.listdir(tmp_path) == []


def test_cleanup_of_a_shared_disk_removes_only_the_code_of_runs_that_no_longer_need_it(
    tmp_path,
):
    for run in ("ended", "queued", "forgotten", "long"):
        shared_code.create_shared_code_folder(str(tmp_path), run)
        (tmp_path / "code" / run / "key").touch()
    for run in ("forgotten", "long"):
        os.utime(tmp_path / "code" / run, (0, 0))

    shared_code.remove_shared_code(str(tmp_path), "ended", {"long"})
    shared_code.remove_shared_code(str(tmp_path), "long", {"long"})

    assert sorted(os.listdir(tmp_path / "code")) == ["long", "queued"]


@pytest.mark.parametrize("is_link", [False, True])
def test_a_jobs_input_files_are_not_overwritten_when_its_code_is_copied_in_after_them(
    tmp_path, is_link
):
    for name, text in {"code/train": "code", "old/t-0/m": "old", "in/outputs/t-0/m": "new"}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    (os.symlink if is_link else os.rename)(tmp_path / "old", tmp_path / "code/outputs")
    code, work = tree_of(tmp_path / "code"), tmp_path / "work"
    shared_code.create_shared_code_folder(folder := str(tmp_path / "node"), "run")
    shared_code.SharedCode(folder, "run", code.entries).stage_for_queued_node(code, folder, "v1")
    deliver(tree_of(tmp_path / "in"), folder, str(work), "all", "inputs")

    shared_code.copy_deferred_code(folder, str(work))

    assert [(work / name).read_text() for name in ("train", "outputs/t-0/m")] == ["code", "new"]
