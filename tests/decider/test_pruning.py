"""The rule of `prune`, and what its order does to a run."""

from datetime import timedelta
from math import inf, nan

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider.lives.overtaken import without_pruning
from cluster_reconciler.decider.orders import shapes
from cluster_reconciler.decider.plan import expand_shape
from cluster_reconciler.decider.pruning import rung_values, trains_beyond_rung, trials_to_prune
from cluster_reconciler.messages import NEXT_GENERATION, OrderNodes
from cluster_reconciler.messages.freshness import (
    FreshnessAssessment,
    WantedTasks,
    assess_task_freshness,
    tasks_to_rerun,
    tasks_to_run,
)
from cluster_reconciler.messages.lifecycle import Prune, Pruned
from cluster_reconciler.messages.records import JobRecord, MadeFrom, hash_earlier_step
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import (
    AfterStep,
    Cancelled,
    CommandChanged,
    Stale,
    is_stale,
)
from tests.kits.decider.lives_kit import World, grid, job, shape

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


@pytest.mark.parametrize(("since", "expected"), [(10, {10: 5, 20: 4}), (15, {20: 4}), (21, {})])
def test_a_later_try_has_values_only_from_its_own_first_step_on(since, expected):
    assert rung_values(LOWEST, [5, 10, 15, 21], [1, 5, 4, 6], {}, since) == expected


def test_rungs_may_be_fractions_and_whole_ones_are_integers():
    values = rung_values(Prune(minimize="loss", after=0.25), [0.25, 0.5, 1.0], [3, 2, 1], {})

    assert repr(values) == "{0.25: 3, 0.5: 2, 1: 1}"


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
        (LOWEST, [None, 1], []),
        (LOWEST, [None, 1, None, 2, None], [0, 2, 4]),
    ],
)
def test_a_trial_is_pruned_if_half_of_at_least_three_are_strictly_better(prune, values, pruned):
    trials = {n: {10: value} for n, value in enumerate(values)}

    assert [*trials_to_prune(prune, trials, trials, going_on=trials)] == pruned


def test_only_a_running_trial_is_judged_and_only_at_its_latest_rung():
    trials = {"a": {10: 1}, "b": {10: 2}, "late": {10: 9, 20: 8}, "ended": {10: 7}, "new": {}}
    trials |= {"c": {10: 3}, "poor": {10: 6}}

    pruned = trials_to_prune(LOWEST, trials, ["late", "new", "poor"], going_on=trials)

    assert pruned == {"poor": Pruned("loss", 10, 6, rank=4, among=6)}


@pytest.mark.parametrize(
    ("best", "going_on", "pruned"),
    [({10: 1}, (), []), ({10: 1}, {"poor"}, ["poor"]), ({10: 1, 20: 1}, (), ["poor"])],
)
def test_a_trial_is_pruned_only_once_it_or_another_has_gone_beyond_the_rung(best, going_on, pruned):
    trials = {"best": best, "good": {10: 2}, "poor": {10: 3}}

    assert [*trials_to_prune(LOWEST, trials, ["poor"], going_on)] == pruned


@pytest.mark.parametrize(
    ("values", "steps", "latest_step", "expected"),
    [
        ({}, [5], 6, False),
        ({10: 1}, [5, 12], 12, False),
        ({10: 1}, [5, 12], 13, True),
        ({10: 1}, [10, 15], 15, True),
        ({10: 1, 20: 1}, [10, 15, 20], 20, False),
        ({10: 1}, [5], 13, False),
    ],
)
def test_a_trial_goes_on_once_its_step_is_beyond_its_report(values, steps, latest_step, expected):
    assert trains_beyond_rung(LOWEST, values, steps, latest_step) == expected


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
    assessment = FreshnessAssessment({"t": WantedTasks(tuple(verdicts))}, verdicts)

    assert [*tasks_to_run(assessment, Mode.RESUME)] == []
    assert [*tasks_to_run(assessment, Mode.STALE)] == [stale]
    assert [*tasks_to_rerun(assessment, verdicts)] == [current, stale]


def pruned_sweep(*groups):
    """A run whose trials t-0 and t-1 have succeeded, and whose t-2 is pruned."""
    world = World(*(groups or [trials()]))
    if groups:
        world.exit(*world.running)
    send(world, order_for(world))
    world.run(60)
    world.exit("t-0", "t-1")
    return world


def spare(world, *groups):
    send(world, OrderNodes("spare", (), shape=shape(*groups, generation=NEXT_GENERATION)))


@pytest.mark.parametrize("is_killed", [False, True])
def test_an_edit_that_repeats_the_successes_repeats_a_pruned_trial_from_scratch(is_killed):
    world = pruned_sweep()
    if is_killed:
        world.take_over()

    world.change(trials(command="other"))
    world.run(60)

    assert sorted(world.running) == ["t-0", "t-1", "t-2"]
    assert world.commands("t-2")[-1][1] == "other"
    assert world.node("t-2").life.resumes == ""
    send(world, order_for(world))
    assert world.status("t-2").pruned == CAUSE


@pytest.mark.parametrize("word", ["t-2", "t"])
def test_no_edit_repeats_a_pruned_trial_that_the_user_has_cancelled(word):
    world = pruned_sweep()

    world.order("cancel", word)
    world.take_over()
    world.change(trials(command="other"))
    world.run(60)

    assert sorted(world.running) == ["t-0", "t-1"]
    assert world.status("t-2").result == "cancelled"
    assert world.status("t-2").pruned == replace(CAUSE, cancelled=True)


def test_a_pruned_trial_that_is_still_stopping_runs_again_after_an_edit():
    world = World(trials())
    world.cluster.tell(order_for(world))

    world.change(trials(command="other"))
    world.run(60)

    assert world.states["t-2"] == "running" and world.commands("t-2")[-1][1] == "other"
    assert world.node("t-2").life.resumes == ""


def test_edits_that_keep_the_successes_keep_a_trial_pruned():
    world = pruned_sweep()

    world.change(trials(time_limit=timedelta(hours=1)))
    spare(world, trials(command="other"))
    world.change(trials(HIGHEST, command="other"))
    world.change(trials())
    world.run(60)

    assert [len(world.commands(f"t-{n}")) for n in range(3)] == [1, 1, 1]
    assert world.status("t-2").pruned == CAUSE


@pytest.mark.parametrize(("command", "starts"), [({}, 1), ({"command": "other"}, 2)])
def test_a_pruned_row_that_returns_runs_again_if_it_has_missed_an_edit(command, starts):
    world = pruned_sweep()
    whole = trials(**command)

    world.change(replace(whole, count=2, matrix=whole.matrix[:2]))
    world.change(whole)
    world.run(60)

    assert len(world.commands("t-2")) == starts


def test_a_pruned_trial_runs_again_with_its_sweep_after_a_changed_matrix():
    world = pruned_sweep(grid("a", name="data"), trials(after=("data",)))

    world.change(grid("a", "b", name="data"), trials(after=("data",)))
    world.exit("data-1")
    world.run(60)

    assert sorted(world.running) == ["t-0", "t-1", "t-2"]


def test_a_step_is_stale_after_a_stale_pruned_trial():
    old, new = MadeFrom(command="old"), MadeFrom(command="new")
    good, poor, step = ("t", (("x", "1"),)), ("t", (("x", "2"),)), ("best", "best-0")
    done = JobRecord(id="1", start="s", run="r", group="t", node="t-0", outcome="succeeded")
    records = {
        good: replace(done, made_from=new),
        poor: replace(done, outcome="cancelled", pruned=CAUSE, made_from=old),
    }
    got = {"t": hash_earlier_step((good, poor), records)}
    records[step] = replace(done, made_from=MadeFrom(after=got))
    wanted = {"t": WantedTasks((good, poor)), "best": WantedTasks((step,), ("t",))}

    verdicts = assess_task_freshness(wanted, {"t": new}, records).verdicts

    assert [is_stale(verdicts[task]) for task in (good, poor)] == [False, True]
    assert verdicts[step] == Stale((AfterStep("t", "stale"),))


def test_a_pruned_trial_known_only_from_the_records_runs_again_after_an_edit():
    world = World(trials())
    old = expand_shape(replace(world.cluster.desired, cancelled=("t-2",), pruned={"t-2": CAUSE}))
    situation = world.cluster._driver._situation_for_rules()
    situation = situation._replace(desired=old, state=replace(situation.state, nodes={}))
    edited = shape(trials(command="other"), generation=NEXT_GENERATION)

    new = shapes.adjust_for_started_jobs(
        situation, shapes.propose_shape(situation, edited, None, {}).offer
    )

    assert "t-2" in new.nodes and (new.shape.pruned, new.shape.exempt) == ({}, ())
    assert shapes.switch_shape(situation, new, ()).nodes == []


def test_a_trial_that_runs_from_scratch_loses_its_exemption():
    exempt = replace(shape(trials()), exempt=("t-1", "t-2"))

    assert without_pruning(exempt, frozenset({"t-0"})) is exempt
    assert without_pruning(exempt, frozenset({"t-2"})).exempt == ("t-1",)
