"""The real driver, stepped: it neither spins nor stops, whatever the clock and the executor do."""

from datetime import timedelta

import pytest

import cluster_reconciler.messages as m
from cluster_reconciler.actors.testing.words import JOINED, LEASED, SESSION, group, op, shape
from cluster_reconciler.decider import END_OF_TIME
from tests.kits.driver.driver_kit import Stepped, Submitting, brief


def test_scheduling_retries_does_not_overflow_when_the_clock_is_near_the_largest_datetime():
    c = Stepped(start=END_OF_TIME - timedelta(seconds=20))
    dispatched = c.drive()
    while len(dispatched) < 8:
        c.fail(dispatched[-1], "sold out")
        more = [*c.drive(), *c.advance(10)]
        assert more
        dispatched += more
    assert [effect.operation.sequence for effect in dispatched[:8]] == list(range(1, 9))


def test_the_drivers_next_wake_up_time_is_in_the_future_after_it_has_handled_all_messages():
    c = Stepped(shape(group(count=3)))
    for seconds in (0, 1, 119, 1, 1, 3, 120, 600):
        c.advance(seconds)
        c.drive()
        assert c.requeue_at is None or c.requeue_at > c.now


def test_the_driver_accepts_results_that_an_executor_returns_synchronously_from_submit():
    class Returning:
        def submit(self, effect):
            outcome = LEASED if isinstance(effect.command, m.CreateLease) else None
            error = None if outcome else m.EffectError("no such image")
            return m.ExecutorResult(effect.node, effect.operation, outcome, error)

    c = Stepped(executor=Returning())
    assert brief(c.drive()) == [
        (op(1, 1), m.CreateLease), (op(1, 2), m.StartBootstrap), (op(1, 3), m.DestroyLease),
    ]  # fmt: skip
    assert c.node().record.failed_reason == "no such image"


def test_a_node_becomes_ready_even_if_every_provider_call_completes_synchronously():
    def at_once(effect):
        match effect.command:
            case m.CreateLease():
                c.succeed(effect, LEASED)
            case m.StartBootstrap():
                c.succeed(effect, m.BootstrapStarted(SESSION))
                c.observe("g-0", 1, JOINED)
            case m.BootstrapConvergenceObserved():
                c.succeed(effect, m.BootstrapConvergenceAccepted())
            case _:
                pytest.fail(str(effect))

    c = Stepped(executor=Submitting(at_once))
    assert [effect.operation for effect in c.drive()] == [op(1, 1), op(1, 2), op(1, 3)]
    assert c.converged
