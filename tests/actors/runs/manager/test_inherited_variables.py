"""The user's variables: local nodes can inherit all, and else the well-known ones are named."""

import json
import os
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.shape_files.checks import variables
from cluster_reconciler.actors.runs.shape_files.shape_file import load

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
@pytest.mark.parametrize(
    ("option", "value"), [("", "/big/disk"), ("--no-inherit-env --allow wrong-value", "")]
)
def test_run_inherits_the_environment_unless_told_otherwise(user, option, value):
    said = user(f"run {option} -- sh -c 'echo [$HF_HOME]'")

    assert f"job-0 | [{value}]" in said and "do not get" not in said


@pytest.mark.process
def test_a_shape_file_inherits_nothing_even_with_the_name_of_a_generated_one(user):
    group = {"command": "echo [${HF_HOME:-}]", "restart": "never"}
    Path("job.json").write_text(json.dumps({"groups": {"job": group}}))

    assert "job-0 | []" in user("up --logs job.json")


@pytest.mark.process
def test_apply_refuses_a_variable_by_the_applying_shell_and_not_by_the_reconcilers(
    user, monkeypatch
):
    def write(name):
        Path("cluster.toml").write_text(f'[groups.w]\ncommand = "echo ${name}; exec sleep 600"')

    # given a reconciler that has HF_HOME, and a later shell that has EPOCHS in its place
    write("HOME")
    user("up -d")
    monkeypatch.delenv("HF_HOME")
    monkeypatch.setenv("EPOCHS", "3")

    # when the command is edited to use each, then only the shell's variable is refused
    write("EPOCHS")
    assert 'add EPOCHS = "plain-env:EPOCHS"' in user("apply --yes", code=2)
    write("HF_HOME")
    user("apply --yes")


@pytest.mark.process
def test_the_variables_of_a_node_override_inherited_ones(user, monkeypatch):
    for name in "RANK", "WORLD_SIZE", "CLUSTER_RECONCILER_NODE":
        monkeypatch.setenv(name, "outer")

    said = user("run -n 2 --together -- sh -c 'echo $RANK $WORLD_SIZE $CLUSTER_RECONCILER_NODE'")

    assert "job-1 | 1 2 job-1" in said


@pytest.mark.process
def test_a_detached_run_and_its_next_reconciler_inherit_the_environment(user):
    script = "until test -e go; do sleep 0.05; done; echo $n $HF_HOME >> seen"
    user(f"run -d --name far --parallel 1 --matrix n=1,2 -- sh -c '{script}'")

    user("restart --reconciler far")
    Path("go").touch()
    user("wait far")

    assert Path("seen").read_text() == "1 /big/disk\n2 /big/disk\n"


@pytest.mark.process
def test_a_detached_run_can_be_ended_after_its_reconciler_has_died(user):
    Path("code").mkdir()
    user("run -d --name far --copy code -- sleep 1000")
    user.commands(1)
    user.kill(name="far")

    user("down far")

    assert not user.processes("sleep")


@pytest.mark.process
def test_a_result_of_run_is_stale_once_a_variable_that_its_code_names_has_changed(
    user, monkeypatch
):
    Path("conf.py").write_text("import os\nLR = os.environ.get('LR', 'default')")
    Path("train.py").write_text("import conf\nprint(conf.LR)")
    command = "run --name tune {} -- python3 -B train.py".format
    monkeypatch.setenv("LR", "0.5")
    assert "job-0 | 0.5" in user(command(""))
    said = user(command("--stale"))
    assert "job-0 |" not in said and "inherited variables" not in said

    monkeypatch.setenv("WINDOW_OF_A_TERMINAL", "2")
    said = user(command("--stale"))
    assert "job-0 |" not in said and "not checked for changes: inherited variables" in said

    monkeypatch.setenv("LR", "0.1")
    said = user(command("--resume"))
    assert "job-0 |" not in said and "$LR has changed" in said
    assert "job-0 | 0.1" in user(command("--stale"))
    monkeypatch.delenv("LR")
    assert "job-0 | default" in user(command("--stale"))


@pytest.mark.process
def test_an_inherited_secret_in_a_summary_stays_out_of_the_records(user):
    Path("job.sh").write_text("""echo '{"loss": 1, "key": "'$WANDB_API_KEY'"}' > result.json""")

    user("run --summary result.json -- sh job.sh")

    files = [*Path("outputs").rglob("*"), *Path(os.environ["XDG_STATE_HOME"]).rglob("*")]
    holding = {f.name for f in files if f.is_file() and SECRET.encode() in f.read_bytes()}
    assert holding == {"result.json"}


@pytest.mark.process
def test_inherited_variables_reach_the_node_and_are_never_written_to_disk(user, monkeypatch):
    monkeypatch.setenv("UNPRINTED", "never-on-a-disk\udcff")
    monkeypatch.setenv("MINE", "shell")
    monkeypatch.setenv("CLUSTER_RECONCILER_SLOT", "7")
    script = "echo $HF_HOME $MINE $WANDB_API_KEY ${#WANDB_API_KEY} [$CLUSTER_RECONCILER_SLOT]"
    script += '; ! grep -rlF -e "$WANDB_API_KEY" -e "${UNPRINTED%-disk*}" "$XDG_STATE_HOME"'

    said = user(f"run -e MINE=own -- sh -c '{script}'")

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
