"""A user gives up the hopeless trials of a sweep."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from cluster_reconciler import AsyncCluster, Cluster, JobsFailed, connect
from tests.kits.control.jobs import starts
from tests.kits.waiting import until

pytestmark = pytest.mark.process

SWEEP = """
name = "sweep"
notify = [{ command = "cat >> HERE/notified" }]

[groups.trial]
matrix = { lr = [1e-3, 1e-6, 1e-9] }
parallel = 2
command = '''
echo "{\\"loss\\": 7}" > m.json; echo step >> saved; echo $lr >> HERE/witness
until [ -e HERE/go ]; do sleep 0.1; done; test ! -e HERE/fail$lr'''
restart = "never"
outputs = ["saved"]
summary = "m.json"

[groups.best]
after = ["trial"]
command = "ls outputs > got"
restart = "never"
outputs = ["got"]
"""


@pytest.fixture(autouse=True)
def sweep(user):
    Path("cluster.toml").write_text(SWEEP.replace("HERE", str(user.folder)))


def begin(user):
    user("up -d")
    until(lambda: len(starts()) == 2)


def table():
    return [(row["state"], row["loss"], row["note"]) for row in connect().results().rows]


def inputs_of_best():
    return Path("outputs/best-0/got").read_text().split()


def test_cancelled_trials_keep_their_numbers_and_run_again_only_when_that_is_undone(user):
    # given a sweep with two running trials and a queued one
    begin(user)
    assert "`cancel trial-2` goes on without it" in user("stop trial-2")

    # when two are cancelled, then the run succeeds without them
    assert "cancelled: trial-1, trial-2; `start lr=" in user("cancel lr=0.000001 lr=1e-9")
    Path("go").touch()
    assert "2 of 4 jobs succeeded, 2 cancelled" in user("wait")
    assert inputs_of_best() == ["trial-0"]
    expected = [("succeeded", 7, None), ("cancelled", 7, None), ("cancelled", None, None)]
    assert table() == expected
    assert "1 of 3" in user("results --mean-over lr")
    notified = json.loads(Path("notified").read_text())
    assert notified["cancelled"] == 2 and "cancelled: trial-1, trial-2" in notified["message"]

    # and no way of resuming runs them
    for flag in "--resume", "--failed", "--stale":
        assert "this start leaves out 2 cancelled jobs" in user(f"up {flag}")
    assert len(starts()) == 2 and table() == expected

    # until the user undoes that, and then the trial continues from its files
    assert "--resume` runs the jobs that are left" in user("start lr=1e-6")
    assert "3 of 4 jobs succeeded, 1 cancelled" in user("up --resume")
    assert Path("outputs/trial-1/saved").read_text() == "step\nstep\n"
    assert inputs_of_best() == ["trial-0", "trial-1"]


def test_cancelling_a_failed_trial_after_the_end_lets_a_resumed_run_succeed(user):
    Path("go").touch()
    Path("fail1e-6").touch()
    user("up", code=5)
    shutil.rmtree(connect().status().run.folder)

    assert "already succeeded, so not cancelled: trial-0, trial-2" in user("cancel trial")

    assert "3 of 4 jobs succeeded, 1 cancelled" in user("up --resume")
    assert len(starts()) == 3 and inputs_of_best() == ["trial-0", "trial-2"]


@pytest.mark.parametrize("then", ["takeover", "down", "lost store"])
def test_a_cancellation_outlasts_a_kill_right_after_it(user, then):
    begin(user)
    folder = connect().cancel("trial-1", "trial-2", wait=False).run.folder

    user.kill()
    assert "nothing was cancelled: no reconciler" in user("cancel trial-0", code=1)
    if then == "down":
        user("down")
        assert [state for state, *_ in table()] == ["stopped", "cancelled", "cancelled"]
    elif then == "lost store":
        Path(folder, "store.json").unlink()
    Path("go").touch()

    assert "2 of 4 jobs succeeded, 2 cancelled" in user("up --resume")
    assert starts().count("1e-6") == 1 and inputs_of_best() == ["trial-0"]
    assert then == "lost store" or table()[1] == ("cancelled", 7, None)


def test_the_run_fails_if_a_step_has_no_trial_left(user):
    begin(user)

    user("cancel trial")

    assert "1 of 4 jobs could not run: all jobs of trial were cancelled" in user("wait", code=5)
    user("cancel best")
    assert "all jobs were cancelled" in user("up --resume", code=5)
    assert "undoes a cancellation" in user("wait", code=5)


def test_waiting_in_a_program_fails_if_every_job_is_cancelled():
    with Cluster.from_file("cluster.toml") as cluster:
        cluster.cancel(["trial", "best"])

        with pytest.raises(JobsFailed, match="all jobs were cancelled"):
            cluster.wait_finished()


def test_a_program_cancels_jobs_and_waits_for_the_rest():
    async def run():
        async with AsyncCluster.from_file("cluster.toml") as cluster:
            await cluster.cancel(["lr=1e-6", "lr=1e-9"])
            await cluster.start_nodes("lr=1e-9")
            await asyncio.to_thread(Path("go").touch)
            return await cluster.wait_finished()

    results = [node.result for node in asyncio.run(run()).nodes]

    assert results == ["succeeded", "succeeded", "cancelled", "succeeded"]


@pytest.mark.parametrize("has_state", [True, False])
def test_an_ended_runs_status_follows_a_cancellation_and_its_undoing(user, has_state):
    Path("go").touch()
    Path("fail1e-6").touch()
    user("up", code=5)
    if not has_state:
        shutil.rmtree(connect().status().run.folder)
    run = connect()

    assert run.cancel("trial-1").run.cancelled == 1
    assert not has_state or "2/4 succeeded, 1 cancelled" in user("ps --all")
    assert run.start("trial-1").run.failed == 1
    run.cancel("trial-1")
    assert "--resume` runs the jobs that are left" in user("start trial-1")


def test_removing_cancelled_rows_from_the_file_leaves_the_later_step_done(user):
    begin(user)
    user("cancel trial-1 trial-2")
    Path("go").touch()
    user("wait")

    file = Path("cluster.toml")
    file.write_text(file.read_text().replace(", 1e-6, 1e-9", ""))

    assert [job["state"] for job in user.json("plan --stale")["jobs"]] == ["done", "done"]


def test_cancelling_a_member_of_a_gang_names_all_members(user):
    gang = '[groups.g]\ncount = 2\ntogether = true\ncommand = "sleep 300"\nrestart = "never"'
    Path("cluster.toml").write_text(gang)
    user("up -d --keep")

    assert "cancelled: g-0, g-1;" in user("cancel g-0")
    user("down")
