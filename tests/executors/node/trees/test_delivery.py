"""A tree in a node's working folder."""

import random
import shutil
from contextlib import nullcontext

import pytest

from cluster_reconciler.executors.node.trees.delivery import deliver, delivered_version
from tests.kits.file_trees import write
from tests.kits.trees import described, random_tree, tree_of


def bring(tmp_path, name):
    deliver(tree_of(tmp_path / "from"), str(tmp_path), str(tmp_path / "work"), name)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_delivering_a_file_tree_replaces_the_previous_tree(tmp_path, seed):
    chance = random.Random(seed)
    for name in "first", "second":
        shutil.rmtree(tmp_path / "from", ignore_errors=True)
        random_tree(tmp_path / "from", chance, 25)

        bring(tmp_path, name)

        assert described(tmp_path / "work") == described(tmp_path / "from")
        assert delivered_version(str(tmp_path)) == name


def test_copying_code_to_a_node_again_skips_unchanged_files_and_restores_those_the_node_modified(
    tmp_path,
):
    (tmp_path / "from").mkdir()
    for name in "ab":
        (tmp_path / "from" / name).write_text("code")
    bring(tmp_path, "first")
    before = (tmp_path / "work/a").stat()
    (tmp_path / "work/b").write_text("spoiled")
    (tmp_path / "work/own").write_text("result")

    bring(tmp_path, "second")

    assert (tmp_path / "work/a").stat().st_ctime_ns == before.st_ctime_ns
    assert [(tmp_path / "work" / name).read_text() for name in ("b", "own")] == ["code", "result"]


def test_a_failed_copy_of_code_to_a_node_clears_the_record_of_which_code_version_the_node_has(
    tmp_path,
):
    (tmp_path / "from").mkdir()
    (tmp_path / "from/a").write_text("code")
    bring(tmp_path, "first")
    (tmp_path / "from/b").write_text("more")
    tree = tree_of(tmp_path / "from")
    (tmp_path / "from/b").write_text("edited meanwhile")

    with pytest.raises(OSError, match="has changed"):
        deliver(tree, str(tmp_path), str(tmp_path / "work"), "second")

    assert delivered_version(str(tmp_path)) == ""


def test_code_can_be_delivered_again_after_the_node_replaced_a_code_folder_with_a_symlink(tmp_path):
    write(tmp_path / "from", {"lib/deep/a": "code"})
    bring(tmp_path, "first")
    (tmp_path / "work/lib").rename(tmp_path / "scratch")
    (tmp_path / "work/lib").symlink_to(tmp_path / "scratch")

    bring(tmp_path, "second")

    assert (tmp_path / "work/lib/deep/a").read_text() == "code"


@pytest.mark.parametrize("is_cut", [False, True])
def test_copying_files_to_a_node_preserves_its_existing_symlinks_and_folder_permissions(
    tmp_path, is_cut
):
    write(tmp_path / "from", {"linked/a": "1", "own/b": "2"})
    write(tmp_path / "disk", {"result": "3"})
    (tmp_path / "work/own").mkdir(0o750, parents=True)
    (tmp_path / "work/linked").symlink_to(tmp_path / "disk")
    tree = tree_of(tmp_path / "from")
    if is_cut:
        (tmp_path / "from/own/b").unlink()
    with pytest.raises(FileNotFoundError) if is_cut else nullcontext():
        deliver(tree, str(tmp_path), str(tmp_path / "work"), "first")

    bring(tmp_path, "second")

    assert (tmp_path / "work/linked/result").read_text() == "3"
    assert (tmp_path / "work/own").stat().st_mode & 0o777 == 0o750
