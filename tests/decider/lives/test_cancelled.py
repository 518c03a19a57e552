"""Jobs that the user gives up."""

import pytest

from cluster_reconciler.messages import OrderNodes
from tests.kits.decider.lives_kit import World, gang, grid, job, service

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]
BEST = job("best", after=("t",))


def trials(*values, **keys):
    return grid(*(values or "12"), name="t", outputs=("score",), **keys)


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize(
    ("state", "keys", "prepare"),
    [
        ("running", {}, lambda world: None),
        ("running", {"reuse": True, "parallel": 2}, lambda world: world.exit(*world.running)),
        ("queued", {"parallel": 1}, lambda world: None),
        ("starting", {}, lambda world: world.exit("t-1", code=1)),
        ("failed", {"restart": "never"}, lambda world: world.exit("t-1", code=1)),
        ("stopped", {}, lambda world: world.order("stop", "t-1")),
    ],
)
def test_the_run_finishes_without_a_job_that_is_cancelled(state, keys, prepare, is_killed):
    world = World(trials(**keys), BEST)
    prepare(world)
    assert world.states["t-1"].endswith(state)

    world.order("cancel", "t-1")
    if is_killed:
        world.take_over()
    world.run(60)
    world.exit("t-0")

    assert world.running["best-0"].life.inputs == ("/results/t-0",)
    world.exit("best-0")
    assert world.states == {"t-0": "succeeded", "t-1": "cancelled", "best-0": "succeeded"}
    assert world.status("t-1").outputs == (None if state == "queued" else "/results/t-1")
    assert world.status().finished and world.status().failure is None and not world.live


def test_a_reused_machine_takes_the_next_task_after_a_cancelled_one():
    world = World(trials(reuse=True, parallel=1))
    world.exit(*world.running)  # Its setup ends.
    machine = world.status("t-0").runs_on
    attempt = world.node(machine).attempt

    world.order("cancel", "t-0")

    assert world.states["t-1"] == "running" and world.node(machine).attempt == attempt


def test_cancelling_a_member_cancels_its_whole_gang_even_a_member_that_has_exited():
    world = World(gang())
    world.exit("g-0")

    world.order("cancel", "g-1")

    assert {*world.states.values()} == {"cancelled"} and world.status().finished
    world.order("start", "g-2")
    assert {*world.states.values()} == {"running"}


def test_cancelling_a_group_keeps_its_successes():
    world = World(trials(), BEST)
    world.exit("t-0")

    world.order("cancel", "t")

    assert world.states == {"t-0": "succeeded", "t-1": "cancelled", "best-0": "running"}


def test_a_job_that_succeeds_while_being_cancelled_counts_as_a_success_only_after_start():
    world = World(trials())
    world.cluster.tell(OrderNodes("cancel", ("t-0",)))
    world.exit("t-0")
    assert world.states["t-0"] == "cancelled" and world.status("t-0").outputs

    world.order("start", "t-0")

    assert world.states["t-0"] == "succeeded" and len(world.commands("t-0")) == 1


def test_a_job_that_was_to_run_again_shows_no_old_outputs_when_it_is_cancelled():
    world = World(trials(parallel=1), BEST)
    world.exit("t-0")
    world.order("restart", "t-0")

    world.order("cancel", "t-0")
    world.exit("t-1")

    assert world.states["t-0"] == "cancelled" and world.status("t-0").outputs is None
    assert world.running["best-0"].life.inputs == ("/results/t-1",)
    world.order("start", "t-0")
    assert world.running["best-0"].life.inputs == ("/results/t-0", "/results/t-1")


def test_a_step_is_skipped_and_fails_the_run_if_all_jobs_before_it_are_cancelled():
    world = World(trials(), BEST)

    world.order("cancel", "t")

    assert world.states["best-0"] == "skipped" and world.status().finished
    assert world.status().failure == "all jobs of t were cancelled"
    world.order("restart", "best")
    assert "`start t` undoes that" in world.told("refused")[-1]
    world.order("cancel", "best")
    assert world.status().finished and world.status().failure is None


def test_edits_restarts_and_stopping_and_starting_the_group_leave_a_cancelled_job_alone():
    world = World(trials())
    world.order("cancel", "t-1")

    world.change(trials("1"))
    world.change(trials(command="edited"))
    for verb in "restart", "rerun", "update", "stop", "start":
        world.order(verb, "t")

    assert world.states == {"t-0": "running", "t-1": "cancelled"}
    assert len(world.commands("t-1")) == 1


def test_a_new_matrix_does_not_inherit_the_cancellation_of_a_job_with_the_same_name():
    world = World(job("t", 2))
    world.order("cancel", "t-1")

    world.change(trials())

    assert {*world.states.values()} == {"running"}


def test_naming_a_service_cancels_nothing():
    world = World(trials(), service("web"))

    world.order("cancel", "t", "web")

    assert "web is not a job; use `stop web`" in world.told("refused")[-1]
    assert {*world.states.values()} == {"running"}


def test_removing_and_restoring_a_cancelled_row_does_not_repeat_the_later_step():
    world = World(trials(), BEST)
    world.order("cancel", "t-1")
    world.exit("t-0")

    world.change(trials("1"), BEST)
    world.change(trials(), BEST)

    assert world.states["best-0"] == "running" and len(world.commands("best-0")) == 1
