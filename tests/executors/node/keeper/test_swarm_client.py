"""The node's side of the swarm protocol, against a server that the test plays byte by byte."""

import contextlib
import json
import math
import socket
import struct
import time

import pytest

from cluster_reconciler.executors.node.keeper.swarm_client import SwarmClient
from tests.kits.clocks import SteppedClock
from tests.kits.waiting import DEADLINE_S, NEVER_S

SHORT_S = 0.02
IDENTITY = {"run_id": 7, "node": "wörker-0", "attempt": 3, "session_id": 41}
OWN = {**IDENTITY, "swactor_id": "wörker-0/3", "token": "t0ken"}
HELLO = {"type": "hello", "version": 1, **OWN}
WELCOME = {"type": "welcome", "version": 1, "heartbeat_s": SHORT_S}
HEARTBEAT = {"type": "heartbeat"}


class Wire:
    """A client, and the listener that it connects to."""

    def __init__(self, loop):
        self.loop = loop
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setblocking(False)
        self.notes = []
        self.peers = []
        self.received = b""
        address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        swarm = {"address": address, "heartbeat_s": SHORT_S, "hello": OWN}
        self.client = SwarmClient(loop, swarm, self.notes.append)

    def run_until(self, holds):
        """Run the keeper's loop, with a deadline."""
        deadline = time.monotonic() + DEADLINE_S
        while not (found := holds()):
            assert time.monotonic() < deadline, f"never; notes {self.notes}, got {self.received!r}"
            self.loop.run_until(lambda: False, 0.002)
        return found

    def silent_for(self, seconds):
        """Whether the client sends nothing meanwhile."""
        until = time.monotonic() + seconds
        self.run_until(lambda: time.monotonic() > until)
        with pytest.raises(BlockingIOError):
            self.peers[-1].recv(1)
        return True

    def accept(self):
        """Accept the client's next connection and read its hello."""

        def accepted():
            with contextlib.suppress(BlockingIOError):
                return self.listener.accept()[0]

        self.peers.append(self.run_until(accepted))
        self.peers[-1].setblocking(False)
        self.received = b""
        assert self.frame() == HELLO

    def frame(self):
        """The next frame that the client sent on its latest connection."""

        def whole():
            with contextlib.suppress(BlockingIOError):
                self.received += self.peers[-1].recv(65536)
            length = struct.unpack("!I", self.received[:4])[0] if len(self.received) >= 4 else None
            return length is not None and len(self.received) >= 4 + length and 4 + length

        end = self.run_until(whole)
        frame, self.received = self.received[4:end], self.received[end:]
        return json.loads(frame)

    def send(self, message):
        self.peers[-1].sendall(framed(message))

    def join(self, **changes):
        self.accept()
        self.send({**WELCOME, **changes})

    def close(self):
        self.client.leave("the test ends")
        for peer in (*self.peers, self.listener):
            peer.close()


def framed(message):
    body = message if isinstance(message, bytes) else json.dumps(message).encode()
    return struct.pack("!I", len(body)) + body


@pytest.fixture
def wire(loop):
    wire = Wire(loop)
    yield wire
    wire.close()


def test_swarm_client_sends_heartbeats_only_between_the_welcome_and_leave_messages(wire):
    wire.accept()
    assert wire.silent_for(5 * SHORT_S)  # No heartbeat before the welcome.

    for byte in framed(WELCOME):
        wire.peers[-1].sendall(bytes([byte]))
        wire.loop.run_until(lambda: False, 0.001)
    wire.send({"type": "compliment", "text": "an unknown type is ignored"})
    assert [wire.frame() for _ in range(3)] == [HEARTBEAT] * 3
    wire.client.leave("exit code 3")

    assert wire.client._socket is None
    while (left := wire.frame()) == HEARTBEAT:
        pass
    assert left == {"type": "leave", "reason": "exit code 3"}
    assert wire.notes == []


def test_a_node_sends_heartbeats_at_the_interval_that_the_server_asks_for(wire):
    wire.join(heartbeat_s=1000.0)

    assert wire.silent_for(5 * SHORT_S)
    assert wire.client._beat.at - time.monotonic() > 900


def test_a_nodes_reason_for_leaving_the_cluster_is_truncated_if_too_long(wire):
    wire.join(heartbeat_s=1000.0)
    wire.run_until(lambda: wire.client._beat is not None)  # It has read the welcome.

    wire.client.leave("\U0001f40d" * 200_000)

    left = wire.frame()
    assert (left["type"], set(left["reason"])) == ("leave", {"\U0001f40d"})
    assert len(left["reason"]) < 200_000


def test_a_node_that_ends_between_its_hello_and_the_welcome_still_says_why(wire):
    wire.accept()

    wire.client.leave("exit code 3")

    assert wire.frame() == {"type": "leave", "reason": "exit code 3"}


def test_swarm_client_reconnect_backoff_grows_up_to_two_seconds(wire, monkeypatch):
    clock = SteppedClock()
    clock.pause()
    clock.advance(NEVER_S)  # The loop reads the real time, and must find nothing due.
    monkeypatch.setattr("cluster_reconciler.executors.node.keeper.swarm_client.time", clock)
    wire.listener.close()
    pauses = []
    for known in range(8):
        wire.client.tick(clock.monotonic() + 1000)  # Everything is due now.
        wire.run_until(lambda known=known: len(wire.notes) > known)
        pauses.append(round(wire.client.tick(clock.monotonic()), 3))
    assert pauses[0] <= 0.1
    assert 1.0 < pauses[-1] <= max(pauses) <= 2.0
    assert "t0ken" not in "".join(wire.notes)


@pytest.mark.parametrize(
    ("sent", "note"),
    [
        (b"", ""),  # The connection is closed.
        # The swarm also refuses when it is full, so no refusal is final.
        (framed({"type": "refused", "reason": "it is full"}), "refused this node: it is full"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "invalid length"),
        *((framed(body), "") for body in (b"\xff\xfe", b"[" * 60_000, b"[]", b"null", b"")),
        (framed(b'{"type":"welcome","version":1}'), "heartbeat_s"),
        *((framed({**WELCOME, "heartbeat_s": wrong}), "") for wrong in (None, 0, -1, math.nan)),
        (struct.pack("!I", 64 * 1024 + 1), "invalid length"),
        (struct.pack("!I", 0xFFFFFFFF), "invalid length"),
    ],
    ids=lambda value: repr(value[:60]),
)
def test_a_node_rejoins_the_cluster_after_a_refusal_a_malformed_frame_or_a_disconnect(
    wire, sent, note
):
    wire.join()
    wire.peers[-1].sendall(sent)
    if not sent:
        wire.peers[-1].close()
    wire.run_until(lambda: wire.notes)
    assert note in wire.notes[0]
    assert wire.notes[0].endswith("; trying again")
    assert wire.client._socket is None
    wire.join()
    assert wire.frame() == HEARTBEAT
