"""An ended run gives the same account of its jobs here and in a copy of the project."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.kits.control.jobs import noted_exits, spawn, starts, write_jobs
from tests.kits.waiting import until

pytestmark = pytest.mark.process

AFTER_GO = "until [ -e {here}/go ]; do sleep 0.02; done"
FIELDS = ("node", "state", "result", "error", "exit_code", "duration", "missing_outputs")


def account(user):
    status = user.json("status")
    nodes = sorted(status["nodes"], key=lambda node: node["node"])
    jobs = [{key: node[key] for key in FIELDS} for node in nodes if node["is_job"]]
    folders = [node["outputs"] and os.path.relpath(node["outputs"]) for node in nodes]
    return jobs, [*filter(None, folders)], status["finished"], status["failure"], user("results")


@pytest.fixture
def agreed_jobs(user, tmp_path_factory, monkeypatch):
    """Return a function that gives the jobs' states and causes, on which a copy must agree."""

    def compare():
        here = account(user)
        copy = tmp_path_factory.mktemp("copy")
        subprocess.run(["cp", "-r", "cluster.toml", "outputs", copy], check=True)
        with monkeypatch.context() as elsewhere:
            elsewhere.setenv("XDG_STATE_HOME", str(copy / "state"))
            elsewhere.chdir(copy)
            assert account(user) == here
        return [(job["state"], job["error"]) for job in here[0]]

    return compare


def test_a_job_that_fails_while_no_reconciler_runs_has_failed_after_down(user, agreed_jobs):
    write_jobs(user, f"echo 1 > out; {AFTER_GO}; exit 1", 'restart = "never"\noutputs = "out"')
    user("up -d")
    until(starts)
    user.kill()
    Path("go").touch()
    until(noted_exits)

    user("down")

    [(state, cause)] = agreed_jobs()
    assert state == "failed" and "exited with code 1" in cause


@pytest.mark.parametrize(("code", "state"), [(0, "succeeded"), (1, "failed")])
def test_a_gang_that_ends_while_no_reconciler_runs_has_one_result_after_down(
    user, agreed_jobs, code, state
):
    more = 'restart = "never"\ntogether = true\noutputs = "out"'
    write_jobs(user, f"echo 1 > out; {AFTER_GO}; exit $((RANK * {code}))", more, count=2)
    user("up -d")
    until(lambda: len(starts()) == 2)
    user.kill()
    Path("go").touch()
    until(lambda: noted_exits() == 2)

    user("down")

    assert [shown for shown, _ in agreed_jobs()] == [state] * 2


@pytest.mark.parametrize("code", [0, 1])
def test_an_edited_job_that_waits_for_its_rerun_is_stopped_after_a_killed_drain(
    user, agreed_jobs, code
):
    # given an ended job whose rerun waits for a service that is slow to stop
    slow = f"trap 'touch {user.folder}/draining' TERM; until [ -e {user.folder}/go ]; do sleep 0.02; done"
    more = f'restart = "never"\noutputs = "out"\n[groups.web]\ncommand = "{slow}"'
    write_jobs(user, f"echo 1 > out; exit {code}", more)
    user("up -d --keep")
    user("wait", 5 * code)
    user("stop task-0")
    write_jobs(user, "echo 2 > out", more)
    user("apply --yes")

    # when the reconciler is killed in the drain, and another one completes it
    with spawn("down") as down:
        until(Path("draining").exists)
        down.kill()
        user.kill()
    Path("go").touch()
    user("down")

    assert agreed_jobs() == [("stopped", None)]
    assert user.json("status")["outdated"] == ["task-0"]


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_success_whose_outputs_are_abandoned_has_failed(user, agreed_jobs, is_killed):
    # given a success whose folder is taken, by files that cannot be moved aside
    Path("outputs/task-0").mkdir(parents=True)
    Path("outputs/task-0/other").touch()
    Path("outputs/earlier").touch()
    write_jobs(user, "echo 1 > out", 'restart = "never"\noutputs = "out"')
    user("up -d")
    until(lambda: "cannot be fetched" in user("events"))
    if is_killed:
        user.kill()

    report = user.json("down --abandon-outputs")

    [(state, cause)] = agreed_jobs()
    assert state == "failed" and report["unfetched"] == [f"task-0: {cause}"]


def test_a_success_whose_outputs_were_deleted_is_shown_alike_in_a_copy(user, agreed_jobs):
    write_jobs(user, "echo 1 > out", 'restart = "never"\noutputs = "out"')
    user("up")

    shutil.rmtree("outputs/task-0")

    assert agreed_jobs() == [("succeeded", None)]


def test_the_step_after_a_failed_job_is_skipped_even_if_down_finds_no_reconciler(user, agreed_jobs):
    last = '[groups.last]\ncommand = "true"\nrestart = "never"\nafter = "task"'
    write_jobs(user, "echo 1 > out; exit 1", f'restart = "never"\noutputs = "out"\n{last}')
    user("up -d --keep")
    user("wait", 5)
    user.kill()

    user("down")

    assert ("skipped", "task has failed") in agreed_jobs()


def test_a_later_step_is_current_in_the_live_run_while_deleted_outputs_are_made_again(user):
    # given a step after a job whose outputs are gone
    keys = 'restart = "never"\noutputs = "out"'
    last = f'[groups.last]\ncommand = "echo 2 > out"\nafter = "task"\n{keys}'
    write_jobs(user, f"{AFTER_GO}; echo 1 > out", f"{keys}\n{last}")
    Path("go").touch()
    user("up")
    Path("go").unlink()
    shutil.rmtree("outputs/task-0")

    user("up -d --stale")
    until(lambda: len(starts()) == 2)

    stale = {node["node"]: node["stale"] for node in user.json("status")["nodes"]}
    assert stale == {"last-0": [], "task-0": None}
