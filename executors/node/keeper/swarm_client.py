"""The node's connection to the swarm: a hello with a token, then heartbeats.

A frame is a four-byte big-endian length and a JSON object.  Nothing here blocks.  A lost
connection is made again, after growing pauses.
"""

from __future__ import annotations

import json
import select
import socket
import struct
import time

from cluster_reconciler.executors.node.loop import NEVER, Loop, PeriodicHeartbeat

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable

VERSION = 1
FRAME_BYTES_MAX = 64 * 1024
RETRY_FIRST_S = 0.1
RETRY_MAX_S = 2.0
CONNECT_S = 5.0
LEAVE_REASON_MAX = 5_000
"""The maximum length of the explanation that a node sends when it leaves the cluster.  The message
must fit into one frame, and a character may take twelve bytes in JSON.
"""
HEARTBEAT_MIN_S, HEARTBEAT_MAX_S = 0.001, 86_400.0

_FAULTS = OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError
"""The errors that a broken connection or invalid reply can cause.  They end only the connection,
not the node.
"""


class SwarmClient:
    """Sends one node's heartbeats to the server that tracks which nodes are alive (the swarm), and
    reconnects if necessary.
    """

    def __init__(self, loop: Loop, swarm: dict[str, Any], note: Callable[[str], None]) -> None:
        """Prepare to connect to the heartbeat server.  `swarm` has its address and the handshake
        message, and `note` receives log messages.
        """
        host, _, port = swarm["address"].rpartition(":")
        self._address = (host.strip("[]"), int(port))
        self._hello = {"type": "hello", "version": VERSION, **swarm["hello"]}
        self._loop, self._note = loop, note
        self._socket: socket.socket | None = None
        self._beat: PeriodicHeartbeat | None = None
        """The heartbeat to send, or None until the server has accepted the node."""
        self._outgoing = self._incoming = b""
        self._next_at = 0.0
        """The time of the next connection attempt or, while connecting, the deadline of the
        handshake.
        """
        self._retry_s = RETRY_FIRST_S
        loop.ticks.append(self.tick)
        loop.beats.append(lambda: None if self._outgoing else self._beat)

    def tick(self, now: float) -> float:
        """Reconnect to the heartbeat server, or give up on a handshake, if it is time to.  Return
        the seconds until the next call is due.
        """
        if now >= self._next_at:
            if self._socket is None:
                self._connect(now)
            else:
                self._disconnect_and_retry("no answer to the hello")
        return max(0.0, self._next_at - now)

    def leave(self, reason: str) -> None:
        """Tell the heartbeat server why the node ends, and disconnect for good."""
        # Send "leave" even if the server has not replied with "welcome" yet.  The server counts the
        # node as a member as soon as it receives the "hello".
        has_said_hello = self._socket is not None and not self._outgoing
        if self._beat is not None or has_said_hello:
            self._send(
                _encode_with_length_prefix({"type": "leave", "reason": reason[:LEAVE_REASON_MAX]})
            )
        self._close()

    def _close(self) -> None:
        if self._socket is not None:
            for events in (select.POLLIN, select.POLLOUT):
                self._loop.forget(self._socket.fileno(), events)
            self._socket.close()
        self._socket, self._beat, self._next_at = None, None, NEVER

    def _connect(self, now: float) -> None:
        """Start connecting to the heartbeat server without blocking, and queue the greeting."""
        family = socket.AF_INET6 if ":" in self._address[0] else socket.AF_INET
        self._socket = connection = socket.socket(family, socket.SOCK_STREAM)
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._incoming, self._outgoing, self._next_at = (
            b"",
            _encode_with_length_prefix(self._hello),
            now + CONNECT_S,
        )
        # Send the hello when the socket becomes writable.  That write also reports a failure to
        # connect.
        self._loop.watch(connection.fileno(), self._send, select.POLLOUT)
        self._loop.watch(connection.fileno(), lambda: self._receive(connection))
        try:
            connection.connect_ex(self._address)
        except OSError as error:
            self._disconnect_and_retry(str(error))

    def _send(self, frame: bytes = b"") -> None:
        """Queue the message `frame` for the heartbeat server, and send as much as possible now."""
        assert self._socket is not None, "there is no connection"
        self._outgoing += frame
        try:
            while self._outgoing:
                self._outgoing = self._outgoing[self._socket.send(self._outgoing) :]
            self._loop.forget(self._socket.fileno(), select.POLLOUT)
        except BlockingIOError:
            self._loop.watch(self._socket.fileno(), self._send, select.POLLOUT)
        except OSError as error:
            self._disconnect_and_retry(str(error))

    def _receive(self, connection: socket.socket) -> None:
        """Read and handle the heartbeat server's messages.  After an error, reconnect later."""
        try:
            if not (data := connection.recv(65536)):
                raise ConnectionError("the reconciler closed the heartbeat connection")
            self._incoming += data
            while len(self._incoming) >= 4:
                length = struct.unpack("!I", self._incoming[:4])[0]
                if length > FRAME_BYTES_MAX:
                    raise ValueError(
                        f"the reconciler sent a message with an invalid length of {length} bytes"
                    )
                if len(self._incoming) < 4 + length:
                    break
                body, self._incoming = self._incoming[4 : 4 + length], self._incoming[4 + length :]
                self._handle_server_message(connection, json.loads(body))
        except BlockingIOError:
            return
        except _FAULTS as error:
            self._disconnect_and_retry(str(error) or type(error).__name__)

    def _handle_server_message(self, connection: socket.socket, message: dict[str, Any]) -> None:
        if message.get("type") == "welcome":
            heartbeat_s = float(message["heartbeat_s"])
            # Reject an unreasonable interval.  With 0 or NaN, the keeper would loop without
            # pausing.
            if not HEARTBEAT_MIN_S <= heartbeat_s <= HEARTBEAT_MAX_S:
                raise ValueError(
                    f"the reconciler asked for an invalid heartbeat interval of {heartbeat_s:g} s"
                )
            self._retry_s, self._next_at = RETRY_FIRST_S, NEVER
            heartbeat = _encode_with_length_prefix({"type": "heartbeat"})
            self._beat = PeriodicHeartbeat(connection.fileno(), heartbeat, heartbeat_s, self._send)
            self._beat.at = time.monotonic() + heartbeat_s
        elif message.get("type") == "refused":
            raise ConnectionError(f"the swarm refused this node: {message.get('reason')}")

    def _disconnect_and_retry(self, why: str) -> None:
        self._close()
        self._note(
            f"cannot send heartbeats to the reconciler at {self._address[0]}:{self._address[1]}: "
            f"{why}; trying again"
        )
        self._next_at = time.monotonic() + self._retry_s
        self._retry_s = min(RETRY_MAX_S, self._retry_s * 2)


def _encode_with_length_prefix(message: dict[str, Any]) -> bytes:
    body = json.dumps(message).encode()
    return struct.pack("!I", len(body)) + body
