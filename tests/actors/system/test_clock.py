"""The two clocks: neither goes back, and neither raises at the end of time."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from cluster_reconciler.actors.system.clock import END_OF_TIME, ManualClock, SystemClock

START = datetime(2026, 1, 1, 12, tzinfo=UTC)
NAIVE = START.replace(tzinfo=None)


def test_the_system_clock_reads_wall_clock_time_once_and_then_follows_the_monotonic_clock():
    ticks, walls = [1000.0], [START.astimezone(timezone(timedelta(hours=5)))]
    clock = SystemClock(wall=walls.pop, monotonic=lambda: ticks[-1])
    assert (clock.now(), clock.now().tzinfo) == (START, UTC)
    ticks.append(1002.5)
    assert clock.now() == START + timedelta(seconds=2.5)
    ticks.append(1e13)
    assert clock.now() == END_OF_TIME


def test_the_manual_clock_moves_only_by_advance_or_set():
    clock = ManualClock(START)
    assert clock.advance(timedelta(seconds=3)) == START + timedelta(seconds=3)
    assert clock.set(START + timedelta(seconds=4)) == clock.now()
    assert clock.advance(timedelta(0)) == START + timedelta(seconds=4)
    assert (clock.advance(timedelta.max), clock.now()) == (END_OF_TIME, END_OF_TIME)


def test_the_manual_clock_refuses_to_go_back():
    clock = ManualClock(START)
    with pytest.raises(ValueError, match="cannot advance the clock by a negative duration"):
        clock.advance(timedelta(seconds=-1))
    with pytest.raises(ValueError, match=r"back from 2026-01-01T12:00:00\+00:00 to 2025"):
        clock.set(START - timedelta(days=1))
    assert clock.now() == START


@pytest.mark.parametrize(
    "use",
    [ManualClock, lambda naive: SystemClock(wall=lambda: naive), ManualClock(START).set],
    ids=["manual", "system", "set"],
)
def test_clocks_refuse_a_datetime_without_a_time_zone(use):
    with pytest.raises(ValueError, match="needs a timezone-aware datetime"):
        use(NAIVE)
