"""The user's variables: local nodes can inherit all, and else the well-known ones are named."""

import json
import os
from pathlib import Path

import pytest

from cluster_reconciler.actors.shapes.checks import variables
from cluster_reconciler.actors.shapes.shape_file import load

SECRET = "hunter2-of-the-shell"


@pytest.fixture(autouse=True)
def _shell(monkeypatch):
    for name in (*variables._FOLDER_VARIABLES, *variables._SETTINGS):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HF_HOME", "/big/disk")
    monkeypatch.setenv("WANDB_API_KEY", SECRET)


def loaded(**keys):
    groups = {name: {"command": "go", **keys} for name in "ab"}
    Path("c.json").write_text(json.dumps({"groups": groups}))
    return load("c.json", starts=True)


@pytest.mark.process
def test_run_command_names_common_environment_variables_that_are_not_passed_to_nodes(user):
    said = user("run -- sh -c 'echo [$HF_HOME]'")

    assert "job-0 | []" in said
    assert "your variables HF_HOME, WANDB_API_KEY;" in said and "--inherit-env" in said
    assert SECRET not in said and "/big/disk" not in said


@pytest.mark.process
def test_inherited_variables_reach_the_node_and_are_never_written_to_disk(user, monkeypatch):
    monkeypatch.setenv("UNPRINTED", "never-on-a-disk\udcff")
    monkeypatch.setenv("MINE", "shell")
    monkeypatch.setenv("CLUSTER_RECONCILER_SLOT", "7")
    script = "echo $HF_HOME $MINE $WANDB_API_KEY ${#WANDB_API_KEY} [$CLUSTER_RECONCILER_SLOT]"
    script += '; ! grep -rlF -e "$WANDB_API_KEY" -e "${UNPRINTED%-disk*}" "$XDG_STATE_HOME"'

    said = user(f"run --inherit-env -e MINE=own -- sh -c '{script}'")

    assert f"job-0 | /big/disk own *** {len(SECRET)} []" in said and "do not get" not in said
    files = [path for path in Path(os.environ["XDG_STATE_HOME"]).rglob("*") if path.is_file()]
    assert files and not [path for path in files if SECRET.encode() in path.read_bytes()]


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ({}, "HF_HOME, WANDB_API_KEY"),
        ({"env": {"WANDB_API_KEY": "env:WANDB_API_KEY"}}, "HF_HOME"),
        ({"env_file": ".env"}, "WANDB_API_KEY"),
        ({"command": "HF_HOME=/other go"}, "WANDB_API_KEY"),
        ({"inherit_env": True}, ""),
        ({"inherit_env": False}, ""),
        ({"count": 0}, ""),
    ],
)
def test_the_warning_about_environment_variables_not_passed_to_nodes_is_given_once_for_several_groups(
    user, keys, names
):
    Path(".env").write_text("HF_HOME=/other")

    causes = [one.text.partition(";")[0] for one in loaded(**keys).cautions]

    assert causes == [f"the nodes of a, b do not get your variables {names}"] * bool(names)


def test_inherit_env_defaults_to_false_and_is_refused_for_remote_hosts(user):
    assert loaded(inherit_env=False).loaded.shape == loaded().loaded.shape
    assert "use -e or --secret" in user("run --inherit-env --hosts far true", 2)
