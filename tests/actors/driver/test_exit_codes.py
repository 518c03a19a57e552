"""The driver takes the exit code from the report that fails the attempt."""

import msgspec
import pytest

from cluster_reconciler import EventKind
from cluster_reconciler import messages as m
from cluster_reconciler.actors.testing.words import SESSION
from tests.kits.driver.driver_kit import Stepped


def codes(cluster):
    return [event.exit_code for event in cluster.events if event.kind is EventKind.FAILED]


@pytest.mark.parametrize(("given", "shown"), [(0, 0), (3, 3), (-15, 143), (None, None)])
def test_a_nodes_exit_code_is_not_parsed_from_the_failure_text_or_overwritten_by_a_later_failure(
    given, shown
):
    cluster = Stepped()
    cluster.bootstrapping()

    cluster.seen(m.BootstrapFailed(SESSION, "exited with code 9", given))
    cluster.seen(m.NodeLost("later", 1))

    assert codes(cluster) == [shown]


def test_a_node_failure_keeps_its_exit_code_when_reported_before_the_start_call_returns():
    cluster = Stepped()
    start = cluster.leased()
    cluster.seen(m.BootstrapFailed(SESSION + 1, "over", 1))
    cluster.seen(m.BootstrapFailed(SESSION, "over", 3))

    cluster.answer(start, m.BootstrapStarted(SESSION))

    assert codes(cluster) == [3]


@pytest.mark.parametrize(
    "old",
    [
        b'{"type":"HostEndpoint","host":"a"}',
        b'{"type":"BootstrapFailed","session_id":1,"reason":"r"}',
        b'{"type":"NodeLost","reason":"r"}',
    ],
)
def test_decoding_and_reencoding_a_message_from_an_older_trace_gives_the_original_bytes(old):
    value = msgspec.json.decode(old, type=m.Endpoint | m.NodeObservation)

    assert msgspec.json.encode(value) == old
