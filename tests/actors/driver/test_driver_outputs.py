"""What the driver returns for a message, as a list, and how `execute_driver_outputs` goes through it."""

from concurrent.futures import Future

import pytest

import cluster_reconciler.messages as m
from cluster_reconciler.actors.driver.carry_out import execute_driver_outputs
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.interfaces import Asked
from cluster_reconciler.actors.driver.outputs import (
    Answered,
    CycleDone,
    Defect,
    Expire,
    Reply,
    Retire,
    Submit,
    Tell,
    WakeAt,
    Withdraw,
)
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, at, group, op, shape
from tests.kits.driver.planning_kit import plan_by

CREATE = m.PlannedEffect("g-0", op(1, 1), m.CreateLease(shape().expand()["g-0"]))
NOBODY = shape(group(count=0), generation=2)


def event(kind, text, seconds=0, **fields):
    return ClusterEvent(at(seconds), kind, "g-0", 1, text, provider="memory", **fields)


def creating():
    """A driver whose node waits for its machine."""
    driver = Driver(shape(), NO_JITTER)
    for _ in range(2):
        driver.handle(m.RunPass(), T0)
    return driver


def test_a_planning_cycle_returns_its_events_the_provider_calls_to_make_and_the_next_wake_up_time():
    driver = Driver(shape(), NO_JITTER)
    assert driver.handle(m.Trigger(), T0) == [Tell(m.RunPass())]
    assert driver.handle(m.Trigger(), T0) == []  # One cycle is queued already.
    assert driver.handle(m.RunPass(), T0) == [
        event(EventKind.INSERTED, "starting"),
        Tell(m.RunPass()),
        WakeAt(None),
        CycleDone(1, converged=False),
    ]
    assert driver.handle(m.RunPass(), T0) == [
        event(EventKind.STAGE, "its machine is requested"),
        Submit(CREATE),
        WakeAt(at(120)),
        CycleDone(1, converged=False),
    ]


def test_a_provider_call_that_cannot_be_submitted_to_the_executor_is_scheduled_for_retry():
    driver = creating()
    refused = Answered(Submit(CREATE), error=RuntimeError("no thread"))
    assert driver.handle(refused, T0) == [
        event(EventKind.RETRY, "no thread, next try in 1 s", cause="no thread"),
        Tell(m.RunPass()),
    ]


@pytest.mark.parametrize("never_runs", [False, True])
def test_the_driver_asks_whether_a_timed_out_provider_call_ever_started_before_scheduling_a_retry(
    never_runs,
):
    driver, late = creating(), at(120)
    assert driver.handle(m.DeadlineDue(), late) == [Tell(m.DeadlineDue(judged=True))]
    expire = Expire("g-0", op(1, 1))
    assert driver.handle(m.DeadlineDue(judged=True), late) == [expire]
    assert driver.state.nodes["g-0"].pending is not None
    retry, queued = driver.handle(Answered(expire, never_runs=never_runs), late)
    assert (retry.kind, queued) == (EventKind.RETRY, Tell(m.RunPass()))
    assert driver.touched == {"g-0"}
    ambiguous = driver.state.nodes["g-0"].retry.ambiguous_operation
    assert ambiguous == (None if never_runs else op(1, 1))


def test_deleting_a_node_withdraws_its_queued_machine_request_before_declaring_the_node_destroyed():
    driver, reply = creating(), Future()
    [wanted, queued, answer] = driver.handle(Asked(m.UpdateDesired(NOBODY), reply), T0)
    assert (wanted.kind, queued) == (EventKind.GENERATION, Tell(m.RunPass()))
    assert answer == Reply(reply)
    withdraw = Withdraw("g-0", op(1, 1))
    assert driver.handle(m.RunPass(), T0) == [
        event(EventKind.DELETING, "stopping"),
        Tell(m.RunPass()),
        withdraw,
        WakeAt(None),
        CycleDone(2, converged=False),
    ]
    driver.handle(Answered(withdraw, never_runs=True), T0)
    assert driver.handle(m.RunPass(), T0) == [
        event(EventKind.DESTROYED, "nothing of it is left"),
        Tell(m.RunPass()),
        Retire(m.AttemptIdentity(7, "g-0", 1)),
        WakeAt(None),
        CycleDone(2, converged=False),
    ]


def test_the_driver_returns_a_warning_event_and_the_exception_when_a_planning_cycle_raises(
    monkeypatch,
):
    error = ZeroDivisionError("a defect")

    def fail(*_):
        raise error

    plan_by(monkeypatch, fail)
    [warning, defect] = Driver(shape(), NO_JITTER).handle(m.RunPass(), T0)
    assert (warning.kind, defect) == (EventKind.WARNING, Defect(error))


class Host:
    """Notes what is to be done; its log is broken."""

    def __init__(self):
        self.done = []
        self.submit = self.tell_driver = self.wake_at = self.done.append

    def happened(self, _event):
        raise OSError("the disk is full")

    def cycle_done(self, generation, converged):
        self.done.append((generation, converged))


def test_one_failing_side_effect_of_a_planning_cycle_does_not_cancel_the_others():
    driver, host = Driver(shape(), NO_JITTER), Host()
    driver.handle(m.RunPass(), T0)
    with pytest.raises(OSError, match="disk is full"):
        execute_driver_outputs(driver.handle(m.RunPass(), T0), driver, T0, host)
    assert host.done == [CREATE, at(120), (1, False)]
