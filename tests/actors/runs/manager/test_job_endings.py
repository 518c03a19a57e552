"""Runs that end, or cannot end, while their jobs have no result yet."""

from pathlib import Path

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.runs.control.client.run import Run
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.errors import RequestRefused, RunFailed
from tests.kits.control.jobs import SERVICE, noted_exits, spawn, starts, write_jobs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.process


UNTIL_GO = "until [ -e {here}/go ]; do sleep 0.01; done; echo 1 > out; "
NEVER = 'restart = "never"\n'
GANG = NEVER + "together = true\n"


def end_unseen(user, command, more, *, count, ends):
    """So many commands end while no reconciler runs, and then comes `down`."""
    write_jobs(user, UNTIL_GO + command, more + 'outputs = "out"', count)
    user("up -d")
    until(lambda: len(starts()) == count)
    user.kill()
    Path("go").touch()
    until(lambda: noted_exits() == ends)
    return user("down")


def test_down_command_collects_results_of_jobs_that_ended_without_a_reconciler(user):
    # given a task that succeeds, one that fails and one that goes on, when `down` finds them
    command = "[ $CLUSTER_RECONCILER_INDEX = 2 ] && exec sleep 300; exit $CLUSTER_RECONCILER_INDEX"
    said = end_unseen(user, command, NEVER, count=3, ends=2)

    # then each has its own result
    status = user.json("status")
    good, bad, cut = status["nodes"]
    assert (good["state"], good["exit_code"]) == ("succeeded", 0) and good["duration"] > 0
    assert good["outputs"] == str(user.folder / "outputs/task-0")
    assert (bad["state"], bad["exit_code"], cut["state"]) == ("failed", 1, "stopped")
    assert status["failure"].startswith("task-1: exited with code 1")
    assert "task-0 stopped" not in said and "task-2 stopped" in said


def test_up_with_the_failed_flag_does_not_rerun_a_job_that_succeeded_while_no_reconciler_ran(user):
    # given a success that no reconciler saw before `down`
    end_unseen(user, "true", NEVER, count=1, ends=1)

    # when the failed jobs run again, then it is not among them
    assert "1 of 1 job succeeded" in user("up --failed")
    assert starts() == ["task-0"]


@pytest.mark.parametrize(
    ("command", "more", "ends", "state"),
    [
        ("true", GANG, 2, "succeeded"),
        ("[ $RANK = 0 ] || exec sleep 300", GANG, 1, "stopped"),
        ("exit $RANK", GANG, 2, "failed"),
        ("exit $RANK", 'restart = "on-failure"\ntogether = true\n', 2, "stopped"),
    ],
)
def test_after_the_down_command_all_nodes_of_a_gang_scheduled_job_show_the_same_state_even_if_one_exited_0(
    user, command, more, ends, state
):
    # given a gang whose first member has exited with 0, when `down` finds it
    end_unseen(user, command, more, count=2, ends=ends)

    # then the other member and the tries that are left decide
    assert [node["state"] for node in user.json("status")["nodes"]] == [state] * 2


def test_wait_command_keeps_waiting_for_a_stopped_job_and_suggests_the_start_command(user):
    # given a sweep with a step after it
    step = '[groups.then]\ncommand = "true"\nrestart = "never"\nafter = "task"'
    write_jobs(user, "[ $CLUSTER_RECONCILER_INDEX = 0 ] || exec sleep 300", NEVER + step, count=2)
    with spawn("up") as up:
        user.commands(1)
        until(lambda: connect().status(details=False).run.succeeded)

        # when one task is stopped, then it still counts, and a wait names the ways out
        said = user("stop task-1")
        assert "1 of 3 jobs succeeded" in said and "1 stopped" in said
        late = user("wait --timeout 0", 4)
        assert "waiting for task-1, then-0" in late and "`start task-1`" in late
        told = []

        def end_the_run(event):
            if "`start task-1`" in event.text:
                told.append(event.text)
                user("down")

        with pytest.raises(RunFailed, match="before 2 of its 3 jobs had finished"):
            Run(find_run(None), end_the_run).wait(DEADLINE_S)
        assert len(told) == 1 and "`down`" in told[0]
        assert up.wait(DEADLINE_S) == 5


@pytest.mark.parametrize("verb", ["up", "up -d"])
def test_a_run_whose_jobs_have_count_zero_ends_at_once(user, verb):
    # given a job group without nodes
    write_jobs(user, "true", NEVER, count=0)

    # when it is brought up, then it says why it ends
    assert "there is no job to run" in user(verb)
    assert "there is no job to run" in user("wait")
    assert user.json("ps")["runs"] == []


def test_a_run_ends_when_all_its_groups_are_scaled_to_zero_nodes(user):
    # given a run that goes on for its service after its job is taken away
    write_jobs(user, "exec sleep 300", NEVER + SERVICE)
    user("up -d")
    assert "1 of 1 nodes are running" in user("scale task=0")

    # when the service goes too, then the run ends
    assert "ended; there is no job to run" in user("scale web=0")
    assert user.json("ps")["runs"] == []


def test_applying_with_the_keep_flag_prevents_a_run_from_ending_when_it_is_scaled_to_zero(
    user,
):
    # given a run that is kept from now on
    write_jobs(user, "exec sleep 300", NEVER)
    user("up -d")
    assert "--keep: from now on" in user("apply --keep")

    # when its job is taken away, then it stays
    assert "0 of 0 nodes are running" in user("scale task=0")
    assert "has ended: nothing is left" in user("down")


def test_the_rerun_failed_method_refuses_an_ended_run_and_names_the_command_to_use_instead(user):
    # given a run that has failed, when Python asks it for a rerun, then it learns the command
    write_jobs(user, "false", NEVER)
    user("up", 5)
    with pytest.raises(RequestRefused, match="has ended; `up --resume` runs"):
        connect().rerun_failed()
