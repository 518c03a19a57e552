"""The actor of an attempt: how it starts, takes work and ends."""

import pytest

from cluster_reconciler.executors.operations.executor import Worker
from cluster_reconciler.messages import EffectError, ExecutorResult, LeaseDestroyed
from tests.kits.executors_kit import DESTROY, FOUND, Rig, create, effect
from tests.kits.internals import attempt_count, operation_count
from tests.kits.log_kit import logged


class Heard:
    """A runner and an actor handle in one, which notes how it is called."""

    def __init__(self, fails=None):
        self.asked = []
        self._fails = fails

    def run(self, _worker, effect):
        self.asked.append(f"run {effect.operation}")
        if self._fails is not None:
            raise self._fails

    def worker_died(self, _worker, reason):
        self.asked.append(f"died: {reason}")

    def tell(self, message):
        self.asked.append(f"told {message.operation}")

    def stop(self):
        self.asked.append("stop")


def worker_of(heard, actor):
    worker = Worker(heard, None)
    worker.actor = actor
    return worker


def test_an_executor_worker_runs_requested_provider_calls_and_ignores_other_messages():
    heard = Heard()
    worker = worker_of(heard, None)
    worker.handle("a word")
    worker.handle(create(1))
    worker.stop()  # Without an actor there is nothing to stop.
    assert heard.asked == ["run op(1,1)"]


@pytest.mark.parametrize("error", [SystemExit("killed"), RuntimeError("a bug")], ids=repr)
def test_an_executor_reports_its_own_crash_and_then_stops(error):
    heard = Heard(error)
    with pytest.raises(type(error)):
        worker_of(heard, heard).handle(create(1))
    assert heard.asked == ["run op(1,1)", f"died: {type(error).__name__}: {error}", "stop"]


def test_a_provider_call_is_reported_as_not_run_if_its_executor_is_killed_before_making_the_call():
    rig = Rig()
    rig.executors.submit(create(1))
    rig.spawner.kill(0)
    rig.pump()
    why = "actor executor-g-0-1 died: SystemExit('killed') in handling PlannedEffect"
    error = EffectError(f"executor died before it began: {why}", not_run=True)
    assert [answer.error for answer in rig.answers] == [error]
    assert rig.world.story() == []


@pytest.fixture
def by_hand(monkeypatch):
    """Executors whose actors only note what they are told, and the workers of these actors.

    `while_spawning` is called with `died` while an actor starts.
    """
    rig = Rig()
    rig.workers, rig.actor, rig.while_spawning = [], Heard(), lambda _died: None

    def spawn(_name, worker, died):
        rig.workers.append(worker)
        act, rig.while_spawning = rig.while_spawning, lambda _died: None
        act(died)
        return rig.actor

    monkeypatch.setattr(rig.spawner, "spawn", spawn)
    return rig


def withdraw(rig, sequence=1):
    assert rig.executors.withdraw(create(sequence).operation)


def test_an_executor_actor_is_stopped_exactly_once_after_its_last_operation_finishes(by_hand):
    by_hand.executors.submit(create(1))
    by_hand.workers[0].handle(create(1))
    assert (by_hand.actor.asked, by_hand.sequences) == (["told op(1,1)", "stop"], [1])


def test_an_executor_actor_stops_without_a_result_if_its_only_operation_was_cancelled_before_running(
    by_hand,
):
    by_hand.executors.submit(create(1))
    withdraw(by_hand)
    with logged() as lines:
        by_hand.workers[0].handle(create(1))
    assert (by_hand.actor.asked, by_hand.sequences) == (["told op(1,1)", "stop"], [])
    assert lines == []


def test_a_worker_skips_an_operation_that_was_withdrawn_and_runs_the_next_operation(
    by_hand,
):
    by_hand.executors.submit(create(1))
    withdraw(by_hand)
    by_hand.executors.submit(create(2))
    [worker] = by_hand.workers
    worker.handle(create(1))
    assert by_hand.sequences == []
    worker.handle(create(2))
    assert by_hand.sequences == [2]
    assert by_hand.actor.asked == ["told op(1,1)", "told op(1,2)", "stop"]


def test_late_calls_from_a_crashed_executor_do_not_affect_its_replacement(by_hand):
    by_hand.executors.submit(create(1))
    [first] = by_hand.workers
    with logged() as lines:
        by_hand.executors.worker_died(first, "killed")
    assert lines == [
        "ERROR run 7, node g-0, attempt 1: internal error: the node's executor died: killed"
    ]
    by_hand.executors.submit(create(2))
    first.handle(create(2))
    by_hand.executors.worker_died(first, "told a second time")
    assert by_hand.sequences == [1]
    by_hand.workers[1].handle(create(2))
    assert by_hand.sequences == [1, 2]


def test_an_operation_withdrawn_while_its_executor_is_starting_never_runs(by_hand):
    by_hand.while_spawning = lambda _died: withdraw(by_hand)
    by_hand.executors.submit(create(1))
    assert (by_hand.actor.asked, by_hand.sequences) == (["stop"], [])


def test_an_executor_actor_that_dies_during_startup_receives_no_operation(by_hand):
    by_hand.while_spawning = lambda died: died("at once")
    by_hand.executors.submit(create(1))
    assert (by_hand.actor.asked, by_hand.sequences) == ([], [1])


def test_an_operation_submitted_while_its_executor_is_still_starting_does_not_start_a_second_executor(
    by_hand,
):
    def replace(_died):
        withdraw(by_hand)
        by_hand.executors.submit(create(2))

    by_hand.while_spawning = replace
    by_hand.executors.submit(create(1))
    assert (by_hand.actor.asked, len(by_hand.workers)) == (["told op(1,2)"], 1)


class Inline:
    """Handles each message inside `tell`."""

    def __init__(self, behaviour, stopped):
        self.tell, self.stop = behaviour.handle, stopped


def inline_rig(**options):
    rig = Rig(**options)
    rig.stops = []
    rig.spawner.spawn = lambda name, behaviour, _died: Inline(
        behaviour, lambda: rig.stops.append(name)
    )
    return rig


def test_the_next_operation_can_be_submitted_from_the_result_callback():
    answers = []

    def hear(message):
        if isinstance(message, ExecutorResult):
            answers.append(message.outcome)
            if message.operation.sequence == 1:
                rig.executors.submit(effect(2, DESTROY))

    rig = inline_rig(reply=hear)
    rig.executors.submit(create(1))
    assert answers == [FOUND, LeaseDestroyed()]
    assert (rig.stops, rig.executors.running) == (["executor-g-0-1"], ())


def test_executors_leak_no_operation_records_after_creating_and_destroying_500_machines():
    """100 000 attempts: `python -m tests.proofs.checks leaks`."""
    rig = inline_rig()
    most = 0
    for attempt in range(1, 501):
        rig.executors.submit(create(1, attempt))
        rig.executors.submit(effect(2, DESTROY, attempt))
        most = max(most, operation_count(rig.executors))
        rig.executors.retire(attempt)
    assert (len(rig.answers), most) == (1000, 2)
    assert (attempt_count(rig.executors), operation_count(rig.executors)) == (0, 0)
    assert rig.executors._retired.range_count == 1
