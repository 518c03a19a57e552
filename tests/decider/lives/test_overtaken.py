"""A step's result stands only for the tasks that it came after."""

import pytest

from tests.kits.decider.lives_kit import World, gang, grid, job, service

pytestmark = pytest.mark.usefixtures("quiet_log")

BEST = job("best", after=("g",), outputs=("all",))


def rows(values, **keys):
    return grid(*values, outputs=("score",), **keys)


def finish(world):
    while world.running:
        world.exit(*world.running)


@pytest.mark.slow
@pytest.mark.parametrize("has_succeeded", [False, True])
@pytest.mark.parametrize(
    ("first", "then", "due", "inputs"),
    [
        (rows("a"), rows("ab"), "g-1", "01"),
        (rows("a"), rows("b"), "g-1", "1"),
        (rows("a"), rows("a", command="other"), "g-0", "0"),
        (rows("a"), None, "g-0", "0"),
    ],
)
def test_a_dependent_job_reruns_after_a_matrix_task_is_added_changed_or_restarted(
    first, then, due, inputs, has_succeeded
):
    world = World(first, BEST)
    world.exit("g-0")
    if has_succeeded:
        world.exit("best-0")

    world.change(then, BEST) if then else world.order("restart", "g-0")

    assert set(world.running) == {due} and world.states["best-0"] == "queued"
    world.exit(due)
    assert world.running["best-0"].life.inputs == tuple(f"/results/g-{n}" for n in inputs)
    world.exit("best-0")
    assert world.status().finished and len(world.commands("best-0")) == 2


def test_a_dependent_job_reruns_when_a_task_is_removed_from_the_matrix_and_again_when_it_is_added_back():
    world = World(rows("ab"), BEST)
    finish(world)

    for values, inputs in (("a", 1), ("ab", 2)):
        world.change(rows(values), BEST)
        assert len(world.running["best-0"].life.inputs) == inputs
        finish(world)


def test_adding_a_matrix_task_reruns_dependent_jobs_in_order_without_restarting_services():
    later = gang("last", 2, after=("best",)), service("web", after=("best",)), BEST, job("other")
    world = World(rows("a"), *later)
    for nodes in (("g-0", "other-0"), ("best-0",), ("last-0", "last-1")):
        world.exit(*nodes)

    world.change(rows("ab"), *later)

    for nodes in (("g-1",), ("best-0",), ("last-0", "last-1")):
        assert set(world.running) == {*nodes, "web-0"}
        world.exit(*nodes)
    assert len(world.commands("web-0")) == 1


def test_a_job_is_skipped_until_a_newly_added_upstream_task_succeeds():
    world = World(rows("a", restart="never"), BEST)
    finish(world)
    world.change(rows("ab", restart="never"), BEST)

    world.exit("g-1", code=1)
    assert world.states["best-0"] == "skipped"

    # when the step has gone on without the task, which is then wanted after all
    world.order("stop", "g-1")
    world.exit("best-0")
    world.order("start", "g-1")
    world.order("rerun", "g")
    world.exit("g-1")
    assert len(world.running["best-0"].life.inputs) == 2


def test_stopping_a_job_does_not_cancel_a_rerun_caused_by_new_inputs():
    world = World(rows("a"), BEST)
    finish(world)
    world.order("stop", "best")
    world.change(rows("ab"), BEST)
    finish(world)

    world.order("start", "best")

    assert set(world.running) == {"best-0"}


def test_adding_a_dependency_stops_a_running_job_until_that_dependency_finishes():
    world = World(rows("a"), job("early"), job("best", after=("early",), outputs=("all",)))
    world.exit("early-0")

    world.change(rows("a"), job("early"), job("best", after=("early", "g"), outputs=("all",)))

    assert set(world.running) == {"g-0"}


def test_restarting_a_job_without_a_matrix_does_not_interrupt_its_running_dependents():
    world = World(job(), BEST)
    world.exit("g-0")

    world.order("restart", "g-0")

    assert set(world.running) == {"g-0", "best-0"} and len(world.commands("best-0")) == 1


def test_a_finished_job_is_not_rerun_when_its_dependencies_are_edited_but_do_not_run_again():
    world = World(rows("abc"), BEST)
    finish(world)

    world.order("stop", "g")
    world.order("start", "g")
    world.change(rows("abc", parallel=1), BEST, job("other"))
    world.change(job("best", outputs=("all",)))

    assert world.states == {"best-0": "succeeded"} and len(world.commands("best-0")) == 1
