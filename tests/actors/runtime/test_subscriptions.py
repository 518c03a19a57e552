"""A flood of output pushes out nothing but output."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime

import pytest

from cluster_reconciler import ClusterEvent, EventKind
from cluster_reconciler.actors.runtime import subscriptions as subscriptions_module
from cluster_reconciler.actors.runtime.subscriptions import Subscriptions, is_about_output
from tests.kits.waiting import DEADLINE_S


def publish(subscriptions, kind, *texts):
    for text in texts:
        subscriptions.publish(ClusterEvent(datetime.now(UTC), kind, "g-0", 1, str(text)))


@pytest.mark.parametrize("is_late", [False, True])
def test_failure_events_survive_an_output_flood_in_their_original_order(is_late):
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


def test_a_slow_event_reader_still_receives_a_failure_event_during_a_flood_of_node_output():
    subscriptions = Subscriptions(2)
    events, read = subscriptions.subscribe(), []

    for turn in range(3):
        publish(subscriptions, EventKind.OUTPUT, *range(10))
        publish(subscriptions, EventKind.FAILED, *["once"] * (turn == 0))
        read.append(next(events).kind)

    assert read == [EventKind.DROPPED, EventKind.OUTPUT, EventKind.FAILED]


def test_batched_and_unbatched_event_readers_get_the_same_events_even_when_some_are_dropped():
    subscriptions = Subscriptions(events_max=3)
    single, gathering = subscriptions.subscribe(), subscriptions.subscribe_batched()
    publish(subscriptions, EventKind.FAILED, "first")
    publish(subscriptions, EventKind.OUTPUT, *"abcde")
    publish(subscriptions, EventKind.FAILED, "last")
    subscriptions.close()

    gathered = list(gathering)

    assert gathered == list(single)
    assert [event.text[0] for event in gathered] == [*"f2cdel"]


def test_event_batching_does_not_delay_the_first_event_or_full_batches_or_closing(
    monkeypatch,
):
    monkeypatch.setattr(subscriptions_module, "GATHER_S", 3600)
    subscriptions = Subscriptions()
    events = subscriptions.subscribe_batched()
    with ThreadPoolExecutor(1) as pool, closing(subscriptions):
        publish(subscriptions, EventKind.READY, "first")
        assert pool.submit(next, events).result(DEADLINE_S).text == "first"

        flood = pool.submit(next, events)
        publish(subscriptions, EventKind.OUTPUT, *["line"] * subscriptions_module.GATHER_MAX)
        assert flood.result(DEADLINE_S).text == "line"

        rest = pool.submit(list, events)
        publish(subscriptions, EventKind.READY, "last")
    assert rest.result()[-1].text == "last"


def test_an_output_listener_may_publish_a_warning():
    subscriptions = Subscriptions()
    line = ClusterEvent(datetime.now(UTC), EventKind.OUTPUT, "g-0", 1, "a line")
    warning = ClusterEvent(
        datetime.now(UTC), EventKind.WARNING, None, None, "the log has no thread"
    )
    subscriptions.publish(line)

    subscriptions.add_output_listener(lambda _line: subscriptions.publish(warning))
    subscriptions.publish(line)
    subscriptions.close()

    assert [*subscriptions.subscribe(past=True)] == [line, warning, warning, line]
