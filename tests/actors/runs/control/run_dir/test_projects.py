"""Two projects side by side: the current directory chooses the run."""

import os
import re
import shutil
import tomllib
from pathlib import Path

import pytest

from cluster_reconciler import RequestRefused, connect, list_runs

pytestmark = pytest.mark.process


VERBS = (
    "status", "status w-0", "logs", "events", "wait", "apply -y", "apply cluster.toml -y",
    "scale w=0", "restart w", "stop w", "start w",
)  # fmt: skip


@pytest.fixture
def go(user):
    """Changes to a directory.  The top one is no project."""
    os.remove("cluster.toml")

    def change(name):
        (user.folder / name).mkdir(exist_ok=True)
        os.chdir(user.folder / name)

    return change


def hints(text):
    return re.findall(r"`([^`]+)`", text)


@pytest.mark.parametrize(
    "names", [('name = "copy"',) * 2, ['name = "a"', 'name = "b"'], ["", ""]],
    ids=["a copied project", "own names", "no names"],
)  # fmt: skip
def test_no_subcommand_acts_on_the_run_of_another_project(user, go, names):
    # given that only b is up
    for project, top in zip("ab", names, strict=True):
        user.write(f"{project}/cluster.toml", top=top, count=1, word=project)
    go("b")
    user("up -d")
    before = user.commands(1)

    # when every verb is typed in a, or below it
    for place in "a/src", "a":
        go(place)
        for line in VERBS:
            assert re.search("a/cluster.toml is not up|belongs to .*b/cluster.toml", user(line, 2))
        assert "a/cluster.toml is not up" in user("down")
        with pytest.raises(RequestRefused, match="is not up"):
            connect()
    user("gc --yes")

    # then b is as it was, and is still found outside of projects
    go("")
    user("apply a/cluster.toml -y", 2)
    assert (user.commands(1), user("logs w-0")) == (before, "up b\n")


def test_a_copied_project_takes_over_a_run_only_when_the_run_is_named_explicitly(user, go):
    user.write("b/cluster.toml", count=1)
    user("up -d b/cluster.toml")
    before = user.commands(1)
    shutil.copytree("b", "a")
    assert "belongs to" in user("up -d a/cluster.toml", 2)
    user.kill()

    go("a")
    assert "describes run job, not other" in user("up -d -r other", 2)
    for line in "up", "up --once", "up --service", "up -d":
        assert "belongs to" in (refusal := user(line, 2))

    assert "1 kept" in user(hints(refusal)[-1])
    assert "1 of 1" in user("status") and user.commands(1) == before


def test_each_project_selects_its_own_run_and_suggested_commands_work_as_printed(user, go):
    user.write("a/cluster.toml", top='name = "a"', count=1)
    user.write("b b/cluster.toml", top='name = "b b"', count=1, command="exec sleep 300")
    go("a")
    user("up -d")
    go("")
    user("up -d 'b b/cluster.toml' --timeout 0", 4)

    go("plain")
    assert "several runs" in user("status", 2)
    go("a/src")
    assert "run a:" in user("status") and "run a: no changes" in user("apply")
    status, down = hints(user("wait 'b b' --timeout 0", 4))
    assert user.json(status)["run"]["name"] == "b b"
    user.kill(name="b b")
    assert "run b b:" in user(f"{hints(user(status, 1))[0]} --timeout 0", 4)
    assert "run b b has ended" in user(down)
    assert [run.name for run in list_runs()] == ["a"]


def test_commands_find_a_run_in_the_folder_it_was_started_from_even_if_its_shape_file_is_elsewhere(
    user, go
):
    user.write("a/cluster.toml", top='name = "a"', count=1)
    user.write("b/cluster.toml", top='name = "b"')
    go("b")
    user("up -d ../a/cluster.toml")

    assert user.json("status")["run"]["name"] == connect().name == "a"
    assert "cluster.toml is not up" in user("apply cluster.toml -y", 2)
    assert "run a has ended" in user("down")
    assert not list_runs()


def test_down_command_ends_the_projects_run_and_mentions_another_run_started_in_its_folder(
    user, go
):
    for name in "ab":
        user.write(f"{name}/cluster.toml", top=f'name = "{name}"', count=1)
    go("b")
    user("up -d ../a/cluster.toml")
    user("up -d")

    first, second = user("down"), user("down")

    assert "run b has ended" in first
    assert all("run a was started here and is still up" in said for said in (first, second))
    assert "run a has ended" in user(next(one for one in hints(second) if one.startswith("down")))
    assert "still up" not in user("down")


def test_stop_command_refuses_an_argument_that_could_mean_a_local_group_or_another_projects_run(
    user, go
):
    user.write("a/cluster.toml", top='name = "a"')
    user.write("b/cluster.toml", top='name = "w"', count=1)
    user("up -d b/cluster.toml")

    go("a")

    assert "--run" in user("stop w w-0", 2)


def test_down_command_exits_2_and_names_the_live_run_after_the_project_folder_was_moved(user, go):
    user.write("old/cluster.toml", count=1)
    user("up -d old/cluster.toml")
    os.rename("old", "new")

    go("new")

    assert "job (" in user("down", 2)
    user("apply -r job cluster.toml")
    assert "nothing is left" in user("down")


def test_init_command_names_the_run_after_the_directory(user, go):
    def name_in(place):
        go(place)
        user("init")
        return tomllib.loads(Path("cluster.toml").read_text())["name"]

    user.write("b/cluster.toml", count=0)
    user("up -d b/cluster.toml")

    assert [*map(name_in, ('my "model"', "job", "--"))] == ["my-model", "job-2", "cluster"]
