"""Failures that repeat are logged at the 1st, 2nd, 4th, 8th, ... time, and then hourly."""

from datetime import UTC, datetime, timedelta

import pytest

from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.system.log import (
    DeduplicatingLog,
    RepeatedFailureFilter,
    log_mailbox_record,
)
from cluster_reconciler.actors.system.mailbox import MailboxRecord
from tests.kits.log_kit import logged

START = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.fixture
def log():
    with logged("TRACE", "{level} {message} {extra}") as lines:
        yield lines


@pytest.mark.parametrize(
    ("times", "apart", "written"),
    [
        (100, timedelta(0), [1, 2, 4, 8, 16, 32, 64]),
        (400, timedelta(minutes=1), [1, 2, 4, 8, 16, 32, 64, 124, 128, 188, 248, 256, 316, 376]),
    ],
    ids=["fast", "slow"],
)
def test_a_repeating_failure_is_logged_whenever_its_count_doubles_and_at_least_once_an_hour(
    times, apart, written
):
    repeats = RepeatedFailureFilter()
    counts = [repeats.count("key", START + number * apart) for number in range(times)]
    assert [(n, count) for n, count in enumerate(counts, 1) if count] == [(n, n) for n in written]


def test_the_log_filter_for_repeated_failures_counts_each_failure_separately_and_can_reset_a_count():
    repeats = RepeatedFailureFilter()
    assert [repeats.count(key, START) for key in "aab"] == [1, 2, 1]
    repeats.forget("a")
    repeats.forget("never seen")
    assert [repeats.count(key, START) for key in "ab"] == [1, 2]


def test_the_log_filter_for_repeated_failures_forgets_the_least_recently_seen_failure_when_full():
    repeats = RepeatedFailureFilter(keys_max=2)
    assert [repeats.count(key, START) for key in "abacab"] == [1, 1, 2, 1, None, 1]
    with pytest.raises(ValueError, match="keys_max=0"):
        RepeatedFailureFilter(0)


def test_a_repeated_log_line_shows_its_occurrence_count(log):
    folded = DeduplicatingLog(ManualClock(START))
    counts = [folded.write("WARNING", "key", "no {capacity}", node="w-0") for _ in range(3)]
    assert counts == [1, 2, None]
    assert log == [
        "WARNING no {capacity} {'repeats': 1, 'node': 'w-0'}",
        "WARNING no {capacity} (occurrence 2) {'repeats': 2, 'node': 'w-0'}",
    ]


def test_a_message_handled_by_an_actor_is_logged_at_trace_level_with_its_delivery_details(log):
    record = MailboxRecord(5, START, "driver", "Trigger", "", None, None, None, 0, 0.0)
    log_mailbox_record(record)
    assert log == [f"TRACE driver handles Trigger #5 {{'mailbox': {record!r}}}"]
