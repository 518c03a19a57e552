"""Whose run it is: the rules on stored records, and programs that share a run id."""

import os
import shutil
from contextlib import chdir
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import (
    Cluster,
    ClusterShape,
    Group,
    ProcessProvider,
    RequestRefused,
    RetryPolicy,
    RunLocked,
    list_runs,
    load_shape,
)
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir.archiving import archive_run_folder
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, RunRecord, runs_dir
from cluster_reconciler.actors.runs.control.run_dir.projects import (
    canonical_path,
    changes_project,
    inode_of,
)
from cluster_reconciler.actors.runs.manager.run_identity import is_of_another_project
from cluster_reconciler.messages import RunMismatch, ShapeError

SHAPE = ClusterShape(groups=[Group("w", command="exec sleep 300")])


@pytest.fixture(autouse=True)
def no_project(user):
    os.remove("cluster.toml")


def write(*files, name="job"):
    for file in map(Path, files):
        file.parent.mkdir(parents=True, exist_ok=True)
        texts = {".toml": f'name = "{name}"', ".json": f'{{"name": "{name}"}}'}
        file.write_text(texts.get(file.suffix, f"name: {name}"))


def stored(file, name="job", started_in=".", *, released=False):
    """A run without a reconciler or nodes."""
    write(file, name=name)
    folder, path = RunFolder(runs_dir() / f"7-{name}"), canonical_path(file)
    folder.path.mkdir(parents=True)
    new = os.path.abspath(started_in), path, os.path.abspath(file), inode_of(Path(path).parent)
    old = 1, name, 7, path, path, True, 60.0, datetime.now(UTC), (), {}, {}, {}, 1.0, (), None
    folder.write_record(RunRecord(*old, *(() if released else new)))
    return folder


def chosen_in(place):
    with pytest.MonkeyPatch.context() as patch:
        Path(place).mkdir(parents=True, exist_ok=True)
        patch.chdir(place)
        try:
            return find_run(None).origin().name
        except RequestRefused:
            return None


@pytest.mark.parametrize("suffix", ["toml", "yaml", "yml", "json"])
def test_commands_find_a_run_by_the_current_folder_whatever_its_shape_files_format(suffix):
    write(*(f"{place}/cluster.{suffix}" for place in ("a", "a/inner", "b/inner")), name="other")
    stored(f"b/cluster.{suffix}", started_in="a")

    assert [*map(chosen_in, ("a/inner", "b/inner"))] == [None] * 2
    assert [*map(chosen_in, ("a", "a/src", "b", "b/src", "plain"))] == ["job"] * 5


def test_commands_default_to_a_run_started_in_the_project_folder_but_not_to_a_nested_projects_run():
    write("a/cluster.toml", "b/cluster.toml")
    stored("loose/x.toml", "loose", started_in="a")
    stored("b/inner/cluster.toml", "inner", started_in="b/inner")
    assert (chosen_in("a"), chosen_in("b")) == ("loose", None)


def test_commands_find_a_run_with_a_custom_shape_file_name_where_it_was_started():
    write("a/cluster.toml", "b/cluster.toml", "c/cluster.toml", name="other")
    stored("a/train.toml", "visitor", started_in="b")
    stored("c/train.toml", "resident", started_in="c/src")
    assert (chosen_in("a"), chosen_in("b"), chosen_in("c")) == (None, "visitor", "resident")


def test_several_runs_started_in_the_same_folder_are_ambiguous_without_a_name(user):
    write("b/cluster.toml", "b/x/notes.yaml")
    stored("a/cluster.toml", "a", started_in="b")
    stored("c/cluster.toml", "c", started_in="b")
    stored("d/cluster.toml", "d", started_in="b/x")
    assert chosen_in("b/x") == "d"
    os.chdir("b")
    assert "several runs" in user("down", 2)


@pytest.mark.parametrize("own", ["b/cluster.toml", "b/train.toml"])
def test_commands_do_not_default_to_another_projects_older_run_after_this_projects_run_ends(
    own,
):
    stored("a/cluster.toml", "earlier", started_in="b")
    archive_run_folder(stored(own, "own", started_in="b"))
    assert chosen_in("b") is None

    later = stored("c/cluster.toml", "later", started_in="b")
    assert chosen_in("b") == "later"

    archive_run_folder(later)
    os.chdir("b")
    assert find_run(None, ended=True).origin().name == "later"


def test_commands_outside_a_project_default_to_the_run_started_in_that_folder_only_until_it_ends():
    stored("a/cluster.toml", "unrelated", started_in="a")
    started = stored("b/cluster.toml", "started", started_in="plain")
    assert chosen_in("plain") == "started"
    archive_run_folder(started)
    assert chosen_in("plain") is None


def test_down_command_says_how_to_end_a_one_off_job_that_was_started_in_the_same_folder(
    user,
):
    write("b/cluster.toml", name="b")
    folder = stored("commands/trial.toml", "trial", started_in="b")
    folder.write_record(replace(folder.record(), is_command=True))
    os.chdir("b")

    assert "run trial was started here and is still up; `down -r trial` ends it" in user("down")


def test_commands_in_a_folder_whose_run_has_ended_do_not_default_to_an_unrelated_live_run():
    archive_run_folder(stored("c/train.toml", "ended"))
    stored("d/train.toml")
    assert (chosen_in("c"), chosen_in("plain")) == (None, "job")


@pytest.mark.parametrize("file", ["a/cluster.toml", "a/cluster.yaml", "a/cluster.json"])
def test_a_recreated_project_folder_finds_its_old_run_only_by_the_runs_name(
    file,
):
    stored(file)
    write(file, name="renamed")
    assert chosen_in("a") == "job"
    os.rename("a", "old")
    for name, expected in ("fresh", None), ("job", "job"):
        write(file, name=name)
        assert chosen_in("a") == expected


@pytest.mark.parametrize(
    ("owner", "here", "file", "up", "apply"),
    [
        ("c/train.toml", ".", "d/train.toml", False, False),
        ("c/train.toml", "c", "../d/train.toml", False, False),
        ("c/train.toml", ".", "c/new.toml", True, True),
        ("c/train.toml", "c", "sub/new.toml", False, True),
        ("a/cluster.toml", ".", "a/sub/new.toml", False, True),
        ("a/cluster.toml", "a", "../d/train.toml", False, True),
        ("a/cluster.toml", "a", "../b/cluster.toml", False, False),
        ("a/cluster.toml", "a", "inner/cluster.yaml", False, False),
    ],
)
def test_up_and_apply_accept_only_files_from_the_project_that_owns_the_run(
    owner, here, file, up, apply
):
    folder = stored(owner)
    os.chdir(here)
    write(file)
    assert is_of_another_project(file, folder) is not up
    assert is_of_another_project(file, folder, applies=True) is not apply
    if apply:
        assert not changes_project(Path(folder.origin().own_file), Path(canonical_path(file)))


@pytest.mark.parametrize("released", [False, True])
def test_a_run_started_through_a_symlink_still_belongs_to_that_path_after_the_symlink_is_retargeted(
    released,
):
    write("real/v1/cluster.toml", "real/v2/cluster.toml")
    os.symlink("real", "data")
    os.symlink("real/v1", "current")
    folder = stored("current/cluster.toml", released=released)
    assert is_of_another_project("data/v2/cluster.toml", folder, applies=True)

    os.remove("current")
    os.symlink("real/v2", "current")

    assert not is_of_another_project("current/cluster.toml", folder)


@pytest.mark.process
def test_a_run_transferred_to_another_project_belongs_only_to_that_project(user):
    user.write("a/cluster.toml", count=0)
    shutil.copytree("a", "b")
    with chdir("a"):
        user("up -d")

    with chdir("a"):
        user("apply -r job ../b/cluster.toml")
    assert (chosen_in("a"), chosen_in("b")) == (None, "job")
    user.kill()
    user("up -d -r job a/cluster.toml")
    assert (chosen_in("a"), chosen_in("b")) == ("job", None)


@pytest.mark.process
def test_plan_command_suggests_a_dry_run_of_apply_if_the_cluster_is_already_running(user):
    user.write("a/cluster.toml", count=0)
    with chdir("a"):
        user("up -d")

    assert "`apply --dry-run a/cluster.toml`" in user("plan a/cluster.toml")


@pytest.mark.process
def test_up_command_warns_if_the_file_is_already_up_under_another_name(user):
    user.write("a/cluster.toml", count=0)
    with chdir("a"):
        user("up -d")

    user.write("a/cluster.toml", top='name = "new"', count=0)

    assert "also up as run job" in user("up --once a/cluster.toml")


def test_stop_command_reports_an_unreadable_shape_file_instead_of_guessing_which_run_is_meant(
    user,
):
    stored("b/cluster.toml", "api", started_in="b")
    Path("cluster.toml").write_text("oops = ")
    assert "cannot be read" in user("stop api worker", 2)


def start(**options):
    return Cluster.start(SHAPE, providers=[ProcessProvider(unattended=60)], **options)


@pytest.mark.process
def test_nodes_left_by_a_python_program_can_be_taken_over_only_with_that_programs_state_file(user):
    user.write("b/cluster.toml", top="")
    cluster = start(store=Path("own.json"), serve=True)
    user("wait")
    before = user.commands(1)
    cluster.close(drain=False)

    assert "of a Python program" in user("up -d b/cluster.toml", 2)
    for serve in False, True:
        with pytest.raises(RunLocked, match="run 1 of a Python program"):
            start(store=Path("other.json"), serve=serve)
    Cluster.start(SHAPE, providers=[ProcessProvider(state_dir=user.folder / "apart")]).close()
    assert "no machine" in user("gc --yes")

    with start(store=Path("own.json"), serve=True):
        user("wait")
        assert user.commands(1) == before
        assert "w-0 stopped" in user("down")


@pytest.mark.process
def test_a_run_name_gives_the_same_run_id_in_the_python_api_as_in_a_shape_file(
    user,
):
    user.write("job.toml")
    with start(serve="job") as one, start(serve="other"), start(trace="trace") as plain:
        assert one.shape.run_id == load_shape(b"job.toml").shape.run_id
        assert len(list_runs()) == 2
        one.update_desired(SHAPE)
        with pytest.raises(RunMismatch):
            plain.update_desired(one.shape)


@pytest.mark.process
def test_status_lists_the_differences_from_the_shape_file_after_a_python_program_changes_the_run(
    user,
):
    user.write("job.toml", count=0, more="[limits.process]\nin_flight = 1")

    def differences():
        return user.json("status")["differences"]

    with Cluster.from_file("job.toml", serve=True) as cluster:
        assert "a Python program" in user("up -d job.toml") and differences() == []
        cluster.scale(w=1)
        assert differences() == ["w is scaled to 1, the file says 0"]
        with pytest.raises(ShapeError, match="no group x"):
            cluster.scale({"x": 1})
        cluster.update_desired(ClusterShape(groups=[Group("w", count=0, command="true")]))
        cluster.update_retry(RetryPolicy())
        assert [text.split()[-1] for text in differences()] == ["w", "limits", "policy"]
        user("apply -y")
        assert differences() == []
