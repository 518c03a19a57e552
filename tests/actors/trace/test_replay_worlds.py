"""Lives with every kind of fault, traced and replayed: equal at each message.

The worlds and their faults are those of the simulation (`tests.proofs.simulation`).
"""

import random
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import UpdateRetry
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.actors.trace.format import ExecutorCall, OpaqueMessage
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.actors.trace.replay import Replay
from cluster_reconciler.decider import RetryPolicy, reconcile
from cluster_reconciler.messages import (
    ClusterShape,
    DeadlineDue,
    Disposition,
    Drain,
    ExecutorResult,
    LeaseDestroyed,
    MachineGone,
    NodeLost,
    NodeObserved,
    OperationId,
    RunPass,
    SafetyTick,
    Trigger,
    UpdateDesired,
)
from tests.kits.driver.planning_kit import plan_by
from tests.kits.seeds import SEED
from tests.kits.trace.replay_kit import lines_of, proved, replayed, trace_world
from tests.kits.trace.trace_kit import POLICY, Recording
from tests.proofs.simulation.acts import act
from tests.proofs.simulation.schedule import draw
from tests.proofs.simulation.world import SimulatedWorld

pytestmark = pytest.mark.usefixtures("quiet_log")

NODE = "g-0"
OPERATION = OperationId(1, 1)


@pytest.fixture
def run(tmp_path):
    return Recording(tmp_path / "life.jsonl", shape())


@pytest.mark.slow
@pytest.mark.parametrize("seed", sorted({2, 5, SEED}))
def test_the_trace_of_a_simulated_run_replays_identically(tmp_path, seed):
    life, path = draw(seed), tmp_path / "life.jsonl"
    world = SimulatedWorld(life)
    writer = trace_world(world, path, life.retry)
    try:
        world.settle()
        for move in life.moves:
            due = (life.start - world.now) + timedelta(seconds=move.at)
            world.run(max(0.0, due.total_seconds()))
            act(world, move)
            world.settle()
        world.run(600)
    finally:
        world.close()
        writer.close()

    # A random life may have few cycles.
    full, (quick, _) = proved(path), replayed(path, quick=True)
    assert full.plans_compared > (0 if seed is None else 5)
    assert (quick.difference, quick.state) == (None, full.state)


def test_a_trace_containing_every_message_type_replays_identically(tmp_path):
    path, dice, policy = tmp_path / "life.jsonl", random.Random(4), RetryPolicy(jitter=0.5, seed=9)
    world = SteppingWorld(shape(group(count=4)), retry=policy)
    writer = trace_world(world, path, policy)
    generation = 1
    for _ in range(150):
        generation += dice.random() < 0.1
        world.cluster.tell(dice.choice(every_message(generation, dice)))
        world.run(dice.choice((0, 0.3, 2, 40)))
    world.cluster.tell(Drain())
    world.cluster.tell(UpdateDesired(shape(group(count=9), generation=999)))
    world.run(300)
    world.close()
    writer.close()

    assert proved(path).state.nodes == {}
    messages = [line.message for line in lines_of(path)]
    assert {type(message) for message in messages} >= {
        UpdateDesired, UpdateRetry, NodeObserved, ExecutorResult, RunPass, Drain, OpaqueMessage,
    }  # fmt: skip
    opaque = {message.message_type for message in messages if isinstance(message, OpaqueMessage)}
    assert opaque >= {"str", "NodeObserved", "ExecutorResult", "UpdateRetry", "UpdateDesired"}


def every_message(generation, dice):
    """Valid, stale, refused and meaningless ones."""
    lost = NodeLost("its power failed")
    attempt = dice.randint(1, 9)
    return [
        Trigger(),
        SafetyTick(),
        DeadlineDue(),
        DeadlineDue(judged=True),
        NodeObserved(NODE, attempt, lost),
        NodeObserved(NODE, attempt, MachineGone()),
        NodeObserved("nobody-9", attempt, lost),
        ExecutorResult(NODE, OPERATION, LeaseDestroyed()),
        ExecutorResult(NODE, OPERATION),
        UpdateRetry(RetryPolicy(jitter=dice.random(), seed=dice.randint(1, 99))),
        UpdateDesired(shape(group(count=dice.randint(1, 5)), generation=generation)),
        UpdateDesired(shape(group(count=2), generation=0)),
        UpdateDesired(ClusterShape(999, 99, ())),
        # These are against the types.
        "a word",
        None,
        NodeObserved(NODE, attempt, "gone"),
        NodeObserved(NODE, attempt, NodeLost(b"bytes")),
        NodeObserved(NODE, attempt, NodeLost("\ud800")),
        NodeObserved(5, attempt, lost),
        ExecutorResult(NODE, "op(1,1)", LeaseDestroyed()),
        ExecutorResult(NODE, OPERATION, LeaseDestroyed(float("nan"))),
        UpdateRetry(None),
        UpdateRetry("soon"),
        UpdateDesired({"run_id": 7}),
        UpdateDesired(ClusterShape(7, "1", ())),
    ]


def test_replay_in_quick_mode_still_detects_node_state_or_executor_calls_that_differ_from_the_trace(
    run,
):
    [create] = run.begin()
    run.fail(create, "no reply", Disposition.AMBIGUOUS)
    run.tell(Drain())
    run.settle(run.wait(2))  # The driver looks for a lease, and there is none.
    path = run.close()
    slower, _ = replayed(path, quick=True, policy=replace(POLICY, initial_delay=timedelta(9)))
    header, *lines = read_trace(path)
    unanswered = Replay(header, quick=True)
    for line in lines:
        unanswered.feed(replace(line, answers=()))
    found = slower.difference.field, unanswered.difference.field
    assert found == ("retry.next_effect_at", "calls")


def raises(operation):
    raise OSError(f"no way to {operation}")


@pytest.mark.parametrize("answer", [lambda _: True, lambda _: False, raises])
def test_a_trace_with_refused_timed_out_and_cancelled_provider_calls_replays_identically(
    run, answer
):
    run.effects.refuses = "the queue is full"
    run.begin()
    run.effects.refuses = None
    run.effects.withdraw = run.effects.expire = answer
    run.wait(200)
    run.tell(UpdateDesired(shape(group(count=0), generation=2)))
    path = run.close()
    proved(path)
    answers = [answer for line in lines_of(path) for answer in line.answers]
    assert answers[0].raised == "the queue is full"
    asked = [one for one in answers if one.call is not ExecutorCall.SUBMIT]
    assert {one.call for one in asked} == {ExecutorCall.EXPIRE, ExecutorCall.WITHDRAW}
    for one in asked:
        raised = f"no way to {one.operation}" if answer is raises else None
        assert (one.raised, one.withdrawn) == (raised, raised is None and answer(None))


# -- defects --------------------------------------------------------------------------------------


def test_replay_reports_an_exception_that_only_the_original_run_raised(run):
    plan_and_apply = run.driver._plan_and_apply

    def raises_once():
        run.driver._plan_and_apply = plan_and_apply
        raise ZeroDivisionError("a defect")

    run.driver._plan_and_apply = raises_once
    run.tell(SafetyTick())
    run.tell(SafetyTick())
    difference = replayed(run.close())[0].difference
    assert (difference.line, difference.reason) == (
        3, "in the run the driver raised ZeroDivisionError: a defect, in the replay it returned"
    )  # fmt: skip


def test_replay_accepts_an_exception_raised_in_both_the_run_and_the_replay(run, monkeypatch):
    def fails_after_a_loss(state, desired, now):
        if any(node.record.failed_at is not None for node in state.nodes.values()):
            raise ZeroDivisionError("a defect")
        return reconcile(state, desired, now)

    plan_by(monkeypatch, fails_after_a_loss)
    [create] = run.begin()
    run.settle([create])
    run.lose(create, "its power failed")
    run.tell(Trigger())
    path = run.close()

    assert [line.raised for line in lines_of(path)].count("ZeroDivisionError: a defect") == 2
    proved(path)
