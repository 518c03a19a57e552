"""The heartbeats that a keeper's loop sends while it waits."""

import socket
from unittest.mock import Mock

import pytest

from cluster_reconciler.executors.node import loop as loops
from cluster_reconciler.executors.node.keeper.connections import LineConnection
from tests.kits.waiting import DEADLINE_S


@pytest.fixture
def beating(loop):
    """The loop, its connection, and the other end."""
    ours, theirs = socket.socketpair()
    connection = LineConnection(loop, *[ours.detach()] * 2, Mock())
    connection.silence = loops.NEVER
    connection.start_heartbeat(0.01)
    with theirs:
        yield loop, connection, theirs
    connection.close()


def test_a_heartbeat_is_never_written_into_the_middle_of_a_partly_sent_message(beating):
    loop, connection, theirs = beating
    report, heard = b"x" * 2_000_000, bytearray()
    connection.send(report)
    loop.run_until(lambda: False, 0.05)  # Several beats fall due while nobody reads.

    loop.watch(theirs.fileno(), lambda: heard.extend(theirs.recv(4096)))

    assert loop.run_until(lambda: heard.endswith(b"\n\n\n"), DEADLINE_S)
    assert heard.rstrip(b"\n") == report


def test_nodes_started_moments_apart_send_their_heartbeats_at_the_same_instant(loop, monkeypatch):
    ours, theirs = socket.socketpair()
    beats = {
        now: loops.PeriodicHeartbeat(ours.fileno(), b"\n", 2.0, Mock())
        for now in (100.0, 100.1, 100.4)
    }
    loop.watch(theirs.fileno(), lambda: theirs.recv(1))

    with ours, theirs:
        for now, beat in beats.items():
            monkeypatch.setattr(loops, "time", Mock(monotonic=Mock(return_value=now)))
            loop.beats = [Mock(return_value=beat)]
            loop.run_until(lambda beat=beat: beat.at)

    assert {beat.at for beat in beats.values()} == {102.0}


def test_a_node_closes_its_connection_when_sending_a_heartbeat_fails(beating):
    loop, connection, theirs = beating

    theirs.shutdown(socket.SHUT_RD)

    assert loop.run_until(lambda: not connection.is_open, DEADLINE_S)
    assert loop.beats == []
