"""`ps --all` lists the runs that have ended, and each of them can be named."""

import json
import os
from pathlib import Path

import pytest

from cluster_reconciler import connect, list_runs
from cluster_reconciler.actors.interfaces.dashboard.runs import _find_run_folders

pytestmark = pytest.mark.process


@pytest.fixture
def same_name_runs(user):
    """Run a failing and then a succeeding job under one name, and list them, newest first."""
    for word, code in ("old", 5), ("new", 0):
        script = f"echo {word} && echo {word} >out && [ {code} = 0 ]"
        user(f"run --name a --outputs out -- sh -c '{script}'", code)
    return user.json("ps --all")["runs"]


def test_ps_lists_runs_of_the_same_name_with_their_own_commands_and_outputs(user, same_name_runs):
    new, old = same_name_runs

    head, *lines = user("ps --all").splitlines()

    assert head.split() == ["NAME", "STATE", "NODES", "OUTPUTS", "COMMAND"]
    assert [line.split()[0] for line in lines] == [new["id"], old["id"]]
    assert "0/1 succeeded, 1 failed" in lines[1] and "outputs/earlier/job-0-" in lines[1]
    assert old["commands"] == ["sh -c 'echo old && echo old >out && [ 5 = 0 ]'"]
    assert [Path(*run["outputs"], "out").read_text() for run in (new, old)] == ["new\n", "old\n"]
    assert list_runs() == () and len(list_runs(ended=True)) == 2


def test_commands_can_select_an_older_run_by_its_id_when_a_newer_run_has_the_same_name(
    user, same_name_runs
):
    new, old = same_name_runs

    os.chdir("/")
    assert user(f"logs {old['id']}") == "job-0 | old\n"
    assert user(f"logs -r {new['id']} job-0") == user("logs a job-0") == "new\n"
    assert "exited with code 1" in user(f"events {old['id']}")
    assert connect(old["id"]).status().nodes[0].outputs == old["outputs"][0]
    assert old["outputs"][0].rpartition("/")[2] in user(f"status {old['id']}")
    assert "failed" in user(f"results {old['id']}") and "failed" not in user("results a")
    # `--resume` would continue the later run.
    assert "--resume" not in user(f"status {old['id']}") + user(f"wait {old['id']}", 5)
    assert f"`status -r {old['id']}`" in user(f"down {old['id']}", 2)
    assert [str(one.path) for _, one in _find_run_folders(old["id"])[0].values()] == [old["folder"]]


def test_secrets_are_masked_in_the_listed_command_of_an_ended_run(user, monkeypatch):
    monkeypatch.setenv("KEY", "plainword")
    command = "echo up; exec sleep 300 # plainword --password hunter2"
    user.write(count=1, command=command, more='env.KEY = "env:KEY"')
    user("up --once")

    [run] = user.json("ps --all")["runs"]

    assert run["commands"] == ["echo up; exec sleep 300 # *** --password ***"]


@pytest.fixture
def ended_service(user):
    """Start and stop a service, and return its entry in `ps --all`."""
    user.write(count=1, command="echo up; exec sleep 300")
    user("up --once")
    [run] = user.json("ps --all")["runs"]
    return run


def test_status_command_needs_the_run_id_to_show_an_ended_run_that_had_no_jobs(user, ended_service):
    status = user.json(f"status {ended_service['id']}")

    assert (status["run"]["state"], status["nodes"][0]["state"]) == ("ended", "stopped")
    assert "has ended" in user(f"wait {ended_service['id']}", 2)
    assert "is not up" in user("status", 2)


def test_logs_of_an_ended_run_are_readable_even_if_its_run_json_file_is_damaged_or_in_an_older_format(
    user, ended_service
):
    # Earlier releases stored no commands.
    record = Path(ended_service["folder"], "run.json")
    stored = json.loads(record.read_text())
    del stored["commands"]

    for text in json.dumps(stored), "{":
        record.write_text(text)
        assert user(f"logs {user.json('ps --all')['runs'][0]['id']}") == "w-0 | up\n"
