"""Code and inputs as trees: of a live folder, of a snapshot, and of fetched outputs."""

import os
import random
import shutil
import sys
import tarfile
import time

import pytest

from cluster_reconciler import Cluster, ProviderError
from cluster_reconciler.executors.node.trees import listing
from cluster_reconciler.executors.node.trees.delivery import deliver
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.sources import code, fingerprints, snapshot_store
from cluster_reconciler.executors.support import synced
from cluster_reconciler.messages import (
    BootSpec,
    ClusterShape,
    DesiredNodeShape,
    Lifecycle,
    LifeSpec,
    RunNodeGroupSpec,
)
from tests.kits.file_trees import read, write
from tests.kits.process.process_kit import paths_under
from tests.kits.trees import described, random_tree
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow


def built(tree, node):
    assert listing.unpack_entries([b"".join(listing.pack_entries(tree.entries))]) == tree.entries
    node.mkdir()
    deliver(tree, str(node), str(node / "work"), "name")
    return node / "work"


@pytest.fixture
def app(tmp_path):
    folder = write(tmp_path / "app", {"a.py": "one", "lib/b.py": "two", "empty": ""})
    os.link(folder / "a.py", folder / "same.py")
    (folder / "link").symlink_to("a.py")
    return folder


def test_the_code_fingerprint_of_a_folder_is_stable_across_releases(app):
    assert code.scan_tree(app)[0] == "7b4c02a42405e89c"


def test_copying_a_randomly_generated_code_folder_to_a_node_reproduces_the_folder(tmp_path):
    folder = random_tree(tmp_path / "app", random.Random(1), 20)
    assert described(built(code.scan_tree(folder)[1], tmp_path / "node")) == described(folder)


def stored(folder):
    return sorted(os.listdir(folder / "trees/content"))


@pytest.fixture(params=[0, 10**12], ids=["settled", "just written"])
def _any_age(request, monkeypatch):
    monkeypatch.setattr(fingerprints, "SETTLED_NS", request.param)


@pytest.mark.usefixtures("_any_age")
def test_a_code_snapshot_reproduces_a_folder_exactly_even_after_the_original_is_deleted(tmp_path):
    folder = random_tree(tmp_path / "app", random.Random(3), 20)
    before, saved = described(folder), code.snapshot(folder, tmp_path / "saved")
    shutil.rmtree(folder)
    assert described(built(code.saved_tree(saved), tmp_path / "node")) == before


def test_a_second_code_snapshot_stores_only_the_file_whose_content_is_new(app, tmp_path):
    code.snapshot(app, saved := tmp_path / "saved")
    before = stored(saved)
    code.snapshot(write(app, {"lib/b.py": "edited", "copy.py": "one"}), saved)
    assert len(stored(saved)) == len(before) + 1 and not [*saved.glob("*.tar.gz")]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux syncs one file system")
def test_a_code_snapshot_flushes_the_disk_no_more_often_for_many_files_than_for_one(
    tmp_path, monkeypatch
):
    syncs = []
    monkeypatch.setattr(os, "fsync", syncs.append)
    monkeypatch.setattr(synced, "_sync_file_system", lambda fd: syncs.append(fd) or True)
    code.snapshot(write(tmp_path / "one", {"a": "a"}), tmp_path / "saved")
    for_one = len(syncs)
    code.snapshot(write(tmp_path / "many", {f"{n}": f"{n}" for n in range(99)}), tmp_path / "saved")
    assert len(syncs) == 2 * for_one


@pytest.mark.usefixtures("_any_age")
@pytest.mark.parametrize("text", ["TWO", "a longer text", "", None])
def test_snapshot_fingerprint_matches_its_content_when_a_file_changes_during_capture(
    app, tmp_path, monkeypatch, text
):
    def read_and_change(*given):
        reading = reads(*given)
        monkeypatch.setattr(fingerprints, "scan_paths", reads)
        (app / "lib/b.py").unlink() if text is None else (app / "lib/b.py").write_text(text)
        return reading

    reads = fingerprints.scan_paths
    monkeypatch.setattr(fingerprints, "scan_paths", read_and_change)
    saved = code.snapshot(app, tmp_path / "saved")

    work = built(code.saved_tree(saved), tmp_path / "node")
    assert read(work) == read(app) and code.fingerprint(work) == code.fingerprint_in(saved)


def test_a_temporary_code_snapshot_ignores_later_edits_and_deletes_its_files_when_garbage_collected(
    app, tmp_path
):
    before, (name, tree) = read(app), code.frozen_tree_in(app)
    write(app, {"a.py": "one more"})
    assert read(work := built(tree, tmp_path / "node")) == before
    assert code.fingerprint(work) == name
    paths = [source.path for source in tree.sources.values()]
    del tree
    assert not any(map(os.path.exists, paths))


def test_pruning_keeps_snapshots_that_are_in_use_or_being_uploaded(app, tmp_path):
    saved = tmp_path / "saved"
    paths = [code.snapshot(write(app, {"lib/b.py": text}), saved) for text in "123"]
    write(saved, {"trees/new-of-a-kill/x": ""})
    upload = code.saved_tree(paths[1])

    snapshot_store.prune(str(saved), paths[2:])
    assert [*map(snapshot_store.is_intact, paths)] == [False, True, True]
    del upload
    snapshot_store.prune(str(saved), paths[2:])
    assert [*map(snapshot_store.is_intact, paths)] == [False, False, True]
    assert len(stored(saved)) == 2 and len(os.listdir(saved / "trees")) == 2


@pytest.mark.parametrize("lost", ["*.list", "content/*"])
def test_taking_a_code_snapshot_again_restores_files_missing_from_the_stored_copy(
    app, tmp_path, lost
):
    saved = code.snapshot(app, tmp_path / "saved")
    next((tmp_path / "saved/trees").glob(lost)).unlink()
    assert code.snapshot(app, tmp_path / "saved") == saved
    assert read(built(code.saved_tree(saved), tmp_path / "node")) == read(app)


def test_an_older_releases_tar_snapshot_is_readable_and_a_truncated_archive_is_rejected(
    app, tmp_path
):
    with tarfile.open(saved := tmp_path / "0123.tar.gz", "w:gz") as archive:
        for path in app.iterdir():
            archive.add(path, path.name)
    assert read(built(code.saved_tree(str(saved)), tmp_path / "node")) == read(app)

    (cut := tmp_path / "cut.tar.gz").write_bytes(saved.read_bytes()[:100])
    with pytest.raises(ProviderError, match="run `restart`"):
        code.saved_tree(str(cut))


def test_a_code_tar_archive_is_built_only_for_third_party_providers(app, tmp_path):
    class Own(MemoryProvider):
        def start_bootstrap(self, session, context):
            with tarfile.open(session.life.code, "r:gz") as archive:
                got.update({m.name: archive.extractfile(m).read() for m in archive if m.isreg()})
            super().start_bootstrap(session, context)

    def archives_of(provider, store):
        with Cluster.start(shape, providers=[provider], store=tmp_path / store) as cluster:
            cluster.wait_converged(timeout=DEADLINE_S)
            return [path.name for path in tmp_path.glob(f"{store}.code/*.tar.gz")]

    boot = BootSpec(start_swactor_command="serve", lifecycle=Lifecycle(restart_on="same-machine"))
    machine = DesiredNodeShape(options={"copy": str(app)})
    group = RunNodeGroupSpec(group_id="w", count=1, provider="memory", shape=machine, boot=boot)
    got, shape = {}, ClusterShape(groups=(group,))
    assert archives_of(MemoryProvider(), "ours") == []
    assert archives_of(Own(), "theirs") == [f"{code.fingerprint(app)}.tar.gz"]
    assert got == {"a.py": b"one", "same.py": b"one", "lib/b.py": b"two", "empty": b""}


def test_a_jobs_input_files_take_precedence_over_files_restored_from_its_previous_attempt(tmp_path):
    resumes = write(tmp_path / "own", {"ckpt": "1", "outputs/a-0/x/old": "2", "outputs/a-0/y": "3"})
    inputs = write(tmp_path / "a-0", {"x": "new"}), write(tmp_path / "b-0", {"z": "4"})
    life = LifeSpec(1, inputs=(*map(str, inputs), str(tmp_path / "none")), resumes=str(resumes))
    assert read(built(code.inputs_tree(life), tmp_path / "node")) == {
        "ckpt": "1",
        "outputs/a-0/x": "new",
        "outputs/a-0/y": "3",
        "outputs/b-0/z": "4",
    }
    alone = code.inputs_tree(LifeSpec(1, inputs=(str(inputs[1]),)))
    assert [one.path for one in alone.entries] == ["outputs", "outputs/b-0", "outputs/b-0/z"]


def test_copying_an_input_file_fails_if_it_was_just_edited_but_not_if_only_its_link_count_changed(
    tmp_path,
):
    saved = write(tmp_path / "w-0", {"step": "1"})
    os.utime(saved / "step", (1e9, 1e9))
    os.link(saved / "step", tmp_path / "of a local node")
    tree = code.inputs_tree(LifeSpec(1, resumes=str(saved)))

    (tmp_path / "of a local node").unlink()
    assert read(built(tree, tmp_path / "first")) == {"step": "1"}

    write(saved, {"step": "20"})
    with pytest.raises(listing.Changed):
        built(tree, tmp_path / "second")


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_large_file_is_saved_under_its_true_hash_even_if_edited_between_copy_and_hash(
    tmp_path, monkeypatch, is_edited
):
    (tmp_path / "app").mkdir()
    (file := tmp_path / "app/weights").write_bytes(b"a" * fingerprints.LARGE_BYTES)
    until(lambda: time.time_ns() - file.stat().st_ctime_ns > fingerprints.SETTLED_NS)
    digest_of = fingerprints.digest_of

    def hash_after_the_copy(path, stop):
        if path == str(file):
            copies = lambda: paths_under(tmp_path, ".early")
            until(lambda: any(copy.stat().st_mode & 0o777 == 0o400 for copy in copies()))
            if is_edited:
                file.write_bytes(b"b" * fingerprints.LARGE_BYTES)
        return digest_of(path, stop)

    monkeypatch.setattr(fingerprints, "digest_of", hash_after_the_copy)

    tree = code.saved_tree(code.snapshot(tmp_path / "app", tmp_path / "saved"))

    [(key, saved)] = tree.sources.items()
    assert digest_of(saved.path, None).hex()[:32] == digest_of(file, None).hex()[:32] == key
