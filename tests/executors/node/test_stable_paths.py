"""A job's working folder has the same real path in each attempt, and no two nodes share one."""

import errno
import itertools
import os
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.directories import NodeDirectories
from cluster_reconciler.executors.node.exec.main import _enter_work_folder
from cluster_reconciler.executors.node.files import mark_outputs_unfetched
from cluster_reconciler.executors.node.shared_directories import read_outcome
from cluster_reconciler.executors.node.stable_paths import (
    move_back_from_stable_path,
    move_to_stable_path,
)
from cluster_reconciler.executors.providers.process.leases import LeaseDirectories
from cluster_reconciler.messages import AttemptIdentity


class Node:
    """A node on its own host, with an output that is not fetched.  All hosts share a disk."""

    def __init__(self, state, host):
        self.host = NodeDirectories(None)
        self.host.root = str(state / host)
        self.host.claim("node", {}, None)
        self.host.release("node")
        self.folder, self.work = self.host.folder("node"), Path(self.host.working_folder("node"))
        self.work.mkdir()
        (self.work / "model").write_text(host)
        mark_outputs_unfetched(self.folder, ["model"])

    def remove(self):
        return Path(self.host.remove("node")["kept"])


def test_a_jobs_next_attempt_gets_the_same_working_path_without_the_old_files(tmp_path):
    first, second = Node(tmp_path, "a"), Node(tmp_path, "b")
    move_to_stable_path(first.folder, "w")
    path = first.work.resolve()
    (path / "../clone").mkdir()

    kept = first.remove()
    obstacle = move_to_stable_path(second.folder, "w")

    assert (obstacle, second.work.resolve()) == ("", path)
    assert [(folder / "model").read_text() for folder in (kept, path)] == ["a", "b"]
    assert not (path / "../clone").exists()


def test_a_node_whose_working_path_is_taken_gets_one_with_a_suffix(tmp_path):
    first, second = Node(tmp_path, "a"), Node(tmp_path, "b")
    move_to_stable_path(first.folder, "w")

    obstacle = move_to_stable_path(second.folder, "w")

    assert obstacle == f"{tmp_path}/job-w belongs to another attempt or run"
    assert second.work.resolve() == tmp_path / "job-w.2/work"
    assert (second.remove() / "model").read_text() == "b"
    assert (tmp_path / "job-w" / "work" / "model").read_text() == "a"


def test_an_output_that_is_an_absolute_link_is_kept_even_if_the_first_removal_fails(tmp_path):
    node = Node(tmp_path, "a")
    move_to_stable_path(node.folder, "w")
    (node.work / "model").symlink_to((node.work / "model").rename(node.work.resolve() / "epoch-3"))
    (obstacle := tmp_path / "a/kept").touch()
    with pytest.raises(FileExistsError):
        node.remove()
    obstacle.unlink()

    assert (node.remove() / "epoch-3").read_text() == "a"


def test_a_node_can_be_removed_after_its_work_symlink_was_replaced_by_a_folder(tmp_path):
    node = Node(tmp_path, "a")
    move_to_stable_path(node.folder, "w")
    node.work.unlink()
    node.work.mkdir()
    (node.work / "model").write_text("new")

    assert (node.remove() / "model").read_text() == "new"
    assert os.listdir(tmp_path) == ["a"]


def test_exec_recreates_a_working_folder_that_the_command_has_deleted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node = Node(tmp_path, "a")
    move_to_stable_path(node.folder, "w")
    shutil.rmtree(node.work.resolve())

    _enter_work_folder(node.folder, str(node.work))

    assert Path.cwd() == tmp_path / "job-w/work"


def test_a_login_host_refreshes_its_nfs_cache_of_each_folder_of_the_stable_path(tmp_path):
    node, reopened, real_open = Node(tmp_path, "a"), [], os.open
    move_to_stable_path(node.folder, "w")

    def noting_open(path, *arguments):
        reopened.append(Path(path).resolve())
        return real_open(path, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "open", noting_open)
        read_outcome(node.host, "node", ["model"])

    turns = [reopened.index(tmp_path / name) for name in ("", "job-w", "job-w/work")]
    assert turns == sorted(turns)


def fail_at(step, error, patch):
    calls = itertools.count()

    def failing(call):
        def instead(*arguments):
            if next(calls) == step:
                raise error
            call(*arguments)

        return instead

    for name in ("mkdir", "symlink", "rename", "unlink"):
        patch.setattr(os, name, failing(getattr(os, name)))


@pytest.mark.parametrize("step", range(13))
def test_a_kill_while_a_working_folder_moves_loses_no_output_and_leaves_no_folder(tmp_path, step):
    other, node = Node(tmp_path, "a"), Node(tmp_path, "b")
    move_to_stable_path(other.folder, "w")

    def out_and_back():
        move_to_stable_path(node.folder, "w")
        move_back_from_stable_path(node.folder)

    with pytest.MonkeyPatch.context() as patch:
        fail_at(step, SystemExit(), patch)
        with pytest.raises(SystemExit):
            out_and_back()

    assert (node.remove() / "model").read_text() == "b"
    assert sorted(os.listdir(tmp_path)) == ["a", "b", "job-w"]
    assert (other.work / "model").read_text() == "a"


@pytest.mark.parametrize("step", range(10))
def test_removing_a_local_node_with_an_empty_folder_frees_its_path_after_a_kill(tmp_path, step):
    leases = LeaseDirectories(tmp_path)
    folder = leases.create(AttemptIdentity(1, "w-0", 1), {}, "")
    with pytest.MonkeyPatch.context() as patch, suppress(SystemExit):
        fail_at(step, SystemExit(), patch)
        move_to_stable_path(str(folder), "w")
        move_back_from_stable_path(str(folder))

    leases.remove(folder)

    assert not [*tmp_path.glob("job-*")]


def test_a_node_finds_a_free_path_without_trying_each_path_that_is_taken(tmp_path):
    *others, node = (Node(tmp_path, f"host-{number}") for number in range(10))
    for other in others:
        move_to_stable_path(other.folder, "w")

    with pytest.MonkeyPatch.context() as patch:
        fail_at(9, AssertionError("too many writes"), patch)
        move_to_stable_path(node.folder, "w")

    assert node.work.resolve() == tmp_path / "job-w.10/work"


@pytest.mark.parametrize("step", range(6))
def test_a_folder_that_cannot_move_is_used_where_it_is(tmp_path, step):
    node = Node(tmp_path, "a")

    with pytest.MonkeyPatch.context() as patch:
        fail_at(step, OSError(errno.EXDEV, "another disk"), patch)
        obstacle = move_to_stable_path(node.folder, "w")

    assert obstacle.endswith("cannot be made: another disk")
    assert (node.work / "model").read_text() == "a" and os.listdir(tmp_path) == ["a"]
