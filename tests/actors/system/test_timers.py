"""Timers without a thread and with one: replaced, cancelled, far away, and with callbacks that fail."""

import threading
from datetime import UTC, datetime, timedelta

import pytest

from cluster_reconciler.actors.system.clock import END_OF_TIME, ManualClock, SystemClock
from cluster_reconciler.actors.system.timers import ManualTimers, ThreadTimers
from tests.kits.waiting import DEADLINE, DEADLINE_S, until

START = datetime(2026, 1, 1, tzinfo=UTC)
SECOND = timedelta(seconds=1)


class Timers(ManualTimers):
    """Timers on a clock at `START`, and the names whose time has come."""

    def __init__(self):
        self.clock, self.fired = ManualClock(START), []
        super().__init__(self.clock)

    def set(self, key, seconds, name=None):
        self.schedule(key, START + seconds * SECOND, lambda: self.fired.append(name or key))

    def after(self, seconds):
        self.clock.advance(seconds * SECOND)
        return self.fire_due()


@pytest.fixture
def timers():
    return Timers()


@pytest.fixture
def threaded():
    timers = ThreadTimers(SystemClock())
    yield timers
    assert timers.close(DEADLINE)


def nothing():
    pass


def soon():
    return datetime.now(UTC) + timedelta(milliseconds=10)


def test_timers_fire_by_due_time_and_then_in_scheduling_order(timers):
    for key, seconds in (("late", 2), ("b", 1), ("a", 1), ("never", 9)):
        timers.set(key, seconds)
    assert (timers.next_due(), timers.fire_due()) == (START + SECOND, 0)
    assert (timers.after(2), timers.fired) == (3, ["b", "a", "late"])
    assert timers.next_due() == START + 9 * SECOND


def test_rescheduling_replaces_a_timer_and_a_cancelled_timer_never_fires(timers):
    timers.set("key", 1, "first")
    timers.set("key", 2, "second")
    timers.set("gone", 0)
    timers.cancel("gone")
    timers.cancel("gone")
    assert [timers.after(1), timers.after(1)] == [0, 1]
    assert (timers.fired, timers.next_due()) == (["second"], None)


def test_an_overdue_timer_added_by_a_timer_callback_waits_until_timers_are_next_checked(timers):
    def again():
        timers.fired.append("again")
        timers.schedule("key", START - SECOND, again)

    timers.schedule("key", START, again)
    timers.set("other", 0)
    assert (timers.fire_due(), timers.fired) == (2, ["again", "other"])
    assert (timers.fire_due(), timers.fired) == (1, ["again", "other", "again"])


def test_a_timer_callback_that_raises_does_not_stop_other_timers(timers):
    timers.schedule("bad", START, lambda: [].remove(1))
    timers.set("good", 0)
    assert (timers.fire_due(), timers.fired) == (2, ["good"])


def test_rescheduling_a_timer_many_times_leaves_one_pending_timer(timers):
    for number in range(20_000):
        timers.schedule("key", START + number * SECOND, nothing)
    assert len(timers.current) == 1
    assert timers.next_due() == START + 19_999 * SECOND


def test_timers_refuse_a_datetime_without_a_time_zone(timers):
    with pytest.raises(ValueError, match="timer 'key' needs a timezone-aware datetime"):
        timers.schedule("key", START.replace(tzinfo=None), nothing)


def test_the_timer_thread_survives_callback_errors_and_wakes_for_earlier_timers(threaded):
    done, now = threading.Event(), datetime.now(UTC)

    def leave():
        raise SystemExit(1)

    threaded.schedule("end of time", END_OF_TIME, nothing)
    threaded.schedule("later", now + timedelta(days=1), nothing)
    threaded.schedule("bad", now, lambda: [].remove(1))
    threaded.schedule("exit", now, leave)
    threaded.schedule("good", soon(), done.set)
    assert done.wait(DEADLINE_S)
    again = threading.Event()  # The thread now waits for a day.
    threaded.schedule("sooner", soon(), again.set)
    assert again.wait(DEADLINE_S)


def test_the_timer_thread_is_woken_only_for_an_earlier_deadline(threaded, monkeypatch):
    tomorrow, done, woken = datetime.now(UTC) + timedelta(days=1), threading.Event(), []
    monkeypatch.setattr("cluster_reconciler.actors.system.timers.FIRST_WAIT", timedelta(hours=1))
    threaded.schedule("key", tomorrow, nothing)
    until(lambda: threaded._sleeps_until, "the thread sleeps")
    notify = threaded._changed.notify
    monkeypatch.setattr(threaded._changed, "notify", lambda *n: woken.append(notify(*n)))

    threaded.cancel("key")
    threaded.schedule("key", tomorrow + SECOND, nothing)
    assert not woken
    threaded.schedule("key", soon(), done.set)
    assert done.wait(DEADLINE_S)


def test_closing_the_timer_thread_times_out_on_a_stuck_callback_and_a_closed_thread_never_restarts():
    timers = ThreadTimers(SystemClock(), name="timers-of-this-test")
    entered, release = threading.Event(), threading.Event()

    def stuck():
        entered.set()
        release.wait(DEADLINE_S)

    timers.schedule("end of time", END_OF_TIME, nothing)
    timers.schedule("key", datetime.now(UTC), stuck)
    assert entered.wait(DEADLINE_S)
    assert not timers.close(timedelta(milliseconds=10))
    release.set()
    assert timers.close(DEADLINE)
    timers.schedule("key", datetime.now(UTC), nothing)
    assert "timers-of-this-test" not in [thread.name for thread in threading.enumerate()]
    assert timers.close(timedelta(0))
