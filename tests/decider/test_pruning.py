"""The rule of `prune`, and what its order does to a run."""

from math import inf, nan

import pytest

from cluster_reconciler.actors.store.file import version_of
from cluster_reconciler.decider.pruning import rung_values, to_prune
from cluster_reconciler.messages import OrderNodes
from cluster_reconciler.messages.freshness import Assessment, Wanted, to_rerun, to_run
from cluster_reconciler.messages.lifecycle import Prune, Pruned
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import Cancelled, CommandChanged
from tests.kits.decider.lives_kit import World, grid, job

pytestmark = pytest.mark.usefixtures("quiet_log")

LOWEST = Prune(minimize="loss", after=10)
HIGHEST = Prune(maximize="loss", after=10)
CAUSE = Pruned("loss", 10, 0.5, rank=3, among=3)
SCALARS = {"step": "step {}", "loss": "loss {}"}


@pytest.mark.parametrize(
    ("prune", "points", "expected"),
    [
        (LOWEST, {}, {}),
        (LOWEST, {9: 1}, {}),
        (LOWEST, {5: 2, 12: 3, 15: 1, 20: 4, 39: 0}, {10: 2, 20: 1}),
        (HIGHEST, {5: 2, 12: 3, 15: 5, 20: 4}, {10: 3, 20: 5}),
        (LOWEST, {5: 2, 10: nan, 20: 3, 40: -inf}, {10: None, 20: 2, 40: None}),
        (LOWEST, {5: 2, 45: 1}, {40: 1}),
    ],
)
def test_a_value_at_a_rung_is_the_best_up_to_the_first_report_there(prune, points, expected):
    assert rung_values(prune, [*points], [*points.values()], {}) == expected


def test_values_that_were_read_from_lost_lines_still_count():
    assert rung_values(LOWEST, [15, 20], [7, 8], {10: 1}) == {10: 1, 20: 1}


@pytest.mark.parametrize(
    ("prune", "values", "pruned"),
    [
        (LOWEST, [1, 2], []),
        (LOWEST, [1, 2, 3], [2]),
        (LOWEST, [1, 2, 3, 4], [2, 3]),
        (HIGHEST, [1, 2, 3, 4], [0, 1]),
        (LOWEST, [1, 1, 1, 1], []),
        (HIGHEST, [None, -5, -9], [0]),
        (LOWEST, [None, None, None], []),
    ],
)
def test_a_trial_is_pruned_if_half_of_at_least_three_are_strictly_better(prune, values, pruned):
    trials = {n: {10: value} for n, value in enumerate(values)}

    assert [*to_prune(prune, trials, trials)] == pruned


def test_only_a_running_trial_is_judged_and_only_at_its_latest_rung():
    trials = {"a": {10: 1}, "b": {10: 2}, "late": {10: 9, 20: 8}, "ended": {10: 7}, "new": {}}
    trials |= {"c": {10: 3}, "poor": {10: 6}}

    pruned = to_prune(LOWEST, trials, ["late", "new", "poor"])

    assert pruned == {"poor": Pruned("loss", 10, 6, rank=4, among=6)}


def trials(prune=LOWEST, **keys):
    return grid(*"123", name="t", outputs=("score",), scalars=SCALARS, prune=prune, **keys)


def order_for(world, name="t-2"):
    node = world.node(name)
    return OrderNodes("cancel", (name,), attempt=node.attempt, pruned=CAUSE, life=node.life.number)


def send(world, order):
    world.cluster.tell(order)
    world.settle()


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_run_succeeds_without_a_pruned_trial_which_keeps_its_outputs(is_killed):
    world = World(trials(), job("best", after=("t",)))

    send(world, order_for(world))
    if is_killed:
        world.take_over()
    world.run(60)
    world.exit("t-0", "t-1")

    assert world.running["best-0"].life.inputs == ("/results/t-0", "/results/t-1")
    world.exit("best-0")
    pruned = world.status("t-2")
    assert (pruned.result, pruned.pruned, pruned.outputs) == ("cancelled", CAUSE, "/results/t-2")
    assert pruned.verdict == "pruned at step 10: loss 0.5, rank 3 of 3"
    assert world.status().finished and world.status().failure is None
    assert version_of(world.stored()) == 9


@pytest.mark.parametrize(
    "meanwhile",
    [
        lambda world: world.exit("t-2"),
        lambda world: world.exit("t-2", code=1),
        lambda world: (world.exit("t-2", code=1), world.run(60)),
        lambda world: world.order("restart", "t-2"),
        lambda world: world.order("stop", "t-2"),
        lambda world: world.change(trials(prune=None)),
        lambda world: world.change(trials(command="other")),
    ],
    ids=["success", "failure", "retry", "restart", "stop", "no prune", "edit"],
)
def test_an_order_to_prune_hits_only_the_running_try_that_was_judged(meanwhile):
    world = World(trials())
    order = order_for(world)
    meanwhile(world)

    send(world, order)

    assert world.cluster.desired.cancelled == ()


def test_a_pruned_trial_that_is_started_again_is_exempt_and_the_user_can_still_cancel_it():
    world = World(trials())
    send(world, order_for(world))

    world.order("start", "t-2")
    world.take_over()
    world.run(60)
    send(world, order_for(world))

    assert world.states["t-2"] == "running"
    world.order("cancel", "t-2")
    assert (world.status("t-2").result, world.status("t-2").pruned) == ("cancelled", None)


def test_an_edit_of_prune_restarts_nothing():
    world = World(trials())
    world.exit("t-0")
    before = [world.commands(f"t-{n}") for n in range(3)]

    for prune in HIGHEST, None:
        world.change(trials(prune))

    assert [world.commands(f"t-{n}") for n in range(3)] == before


def test_a_pruned_trial_is_repeated_like_a_success_and_a_cancelled_one_never():
    edited = (CommandChanged(),)
    current, stale, cancelled = (("t", (("x", x),)) for x in "123")
    verdicts = {
        current: Cancelled(is_pruned=True),
        stale: Cancelled(edited, is_pruned=True),
        cancelled: Cancelled(edited),
    }
    assessment = Assessment({"t": Wanted(tuple(verdicts))}, verdicts)

    assert [*to_run(assessment, Mode.RESUME)] == []
    assert [*to_run(assessment, Mode.STALE)] == [stale]
    assert [*to_rerun(assessment, verdicts)] == [current, stale]
