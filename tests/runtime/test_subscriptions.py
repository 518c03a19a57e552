"""A flood of output pushes out nothing but output."""

from datetime import UTC, datetime

import pytest

from cluster_reconciler import ClusterEvent, EventKind
from cluster_reconciler.actors.runtime.subscriptions import Subscriptions, is_about_output


def publish(subscriptions, kind, *texts):
    for text in texts:
        subscriptions.publish(ClusterEvent(datetime.now(UTC), kind, "g-0", 1, str(text)))


@pytest.mark.parametrize("is_late", [False, True])
def test_failures_outlast_a_flood_and_keep_their_place(is_late):
    subscriptions = Subscriptions(2, 2)
    slow = subscriptions.subscribe()

    publish(subscriptions, EventKind.FAILED, "first")
    publish(subscriptions, EventKind.OUTPUT, *range(100), "a")
    publish(subscriptions, EventKind.FAILED, "second")
    publish(subscriptions, EventKind.OUTPUT, "b")
    subscriptions.close()

    events = list(subscriptions.subscribe(past=True) if is_late else slow)
    assert [event.text.split()[0] for event in events] == ["first", "100", "a", "second", "b"]
    assert list(map(is_about_output, events)) == [False, True, True, False, True]


def test_a_slow_reader_comes_to_a_failure_while_the_flood_goes_on():
    subscriptions = Subscriptions(2)
    events, read = subscriptions.subscribe(), []

    for turn in range(3):
        publish(subscriptions, EventKind.OUTPUT, *range(10))
        publish(subscriptions, EventKind.FAILED, *["once"] * (turn == 0))
        read.append(next(events).kind)

    assert read == [EventKind.DROPPED, EventKind.OUTPUT, EventKind.FAILED]
