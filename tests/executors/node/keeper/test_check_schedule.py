"""When a ready node is checked again, and when its failed checks end it."""

import math

import pytest

from cluster_reconciler.executors.node.keeper.readiness import CheckSchedule


def simulate(fails, **settings):
    """Return the schedule, the time of each check, and why the node has ended within two hours."""
    schedule = CheckSchedule({"every": None, "failures": 3, "timeout": 300.0, **settings})
    schedule.start(now := 0.0)
    times = []
    while (now := now + schedule.pause(now)) <= 7200:
        times.append(now)
        if reason := schedule.record("status 500" if fails(now) else None, now, now):
            return schedule, times, reason
    return schedule, times, None


@pytest.mark.parametrize(("every", "expected"), [(None, [5]), (3600, [5, 3600, 7200])])
def test_a_trial_adds_one_check_whatever_the_interval(every, expected):
    schedule, times, reason = simulate(lambda _: False, trial_time=5.0, every=every)

    assert (times, reason, schedule.due_after) == (expected, None, None)


def test_a_node_without_a_trial_or_an_interval_is_never_checked_again():
    assert simulate(lambda _: True)[1:] == ([], None)


def test_a_check_that_began_too_early_does_not_end_the_trial():
    schedule = CheckSchedule({"every": 4.0, "failures": 3, "timeout": 300.0, "trial_time": 5.0})
    schedule.start(0.0)

    schedule.record(None, 4.0, 6.0)

    assert (schedule.due_after, schedule.pause(6.0)) == (5.0, 0.0)


@pytest.mark.parametrize("every", [None, 3600])
def test_a_failing_trial_check_is_repeated_until_the_timeout(every):
    _, times, reason = simulate(lambda _: True, trial_time=5.0, every=every)

    assert reason == "its check failed for 300 s: status 500"
    assert 305 <= times[-1] <= 307


def test_only_regular_checks_count_towards_failures():
    _, times, reason = simulate(lambda _: True, trial_time=5.0, every=10.0)

    assert (times[-1], reason) == (pytest.approx(30), "its check failed 3 times: status 500")


def test_a_trial_check_that_passes_late_ends_the_trial_and_the_checks():
    schedule, times, reason = simulate(lambda now: now < 100, trial_time=5.0)

    assert (reason, schedule.fault, schedule.due_after) == (None, None, None)
    assert 100 <= times[-1] <= 102 and schedule.pause(200.0) == math.inf
