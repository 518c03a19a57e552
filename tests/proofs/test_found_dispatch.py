"""Defects that the enumeration of dispatch points has found, each as one small test."""

from datetime import timedelta

import pytest

from cluster_reconciler.actors.system import actor
from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, brief, op, shape
from cluster_reconciler.messages import CreateLease, RunPass, SafetyTick

TICK = timedelta(seconds=30)


@pytest.fixture
def broken_booking(monkeypatch):
    """A defect where the driver's first cycle is booked: the message is contained before it is
    handled, and so it is lost."""
    lost, deliver = [], actor.Delivery

    def delivery(message, *rest):
        if type(message) is RunPass and not lost:
            lost.append(message)
            raise OSError("a defect")
        return deliver(message, *rest)

    monkeypatch.setattr(actor, "Delivery", delivery)


@pytest.mark.usefixtures("broken_booking")
def test_a_periodic_timer_triggers_reconciliation_if_the_message_that_requested_it_was_lost():
    # given a cluster whose first cycle got lost: it is queued for ever, and nothing queues another
    c = SteppingCluster(shape(), retry=NO_JITTER, start=T0, safety_tick=TICK)
    assert (c.drive(), c.queued, c.passes) == ([], True, 0)

    # then at the second tick it is known to be lost: no message waits for so long
    assert brief(c.advance(2 * TICK)) == [(op(1, 1), CreateLease)]
    assert not c.queued


def test_two_simultaneous_periodic_checks_cause_only_one_planning_cycle():
    c = SteppingCluster(shape(), retry=NO_JITTER, start=T0)
    c.drive()
    before = c.passes
    c.tell(SafetyTick())
    c.tell(SafetyTick())
    c.drive()
    assert c.passes == before + 1
