"""The request that an exec process gets, and its connection to the client that sent it."""

from __future__ import annotations

import select
import signal
import socket
from contextlib import suppress
from typing import Iterator, Literal, TypedDict

from cluster_reconciler.executors.node.frames import (
    CLIENT_POLL_S,
    FrameKind,
    encode_frames,
    failure_frame,
    is_peer_closed,
    read_frames,
)

FINISH_FRAME_S = 0.5
"""The seconds for which this process delays its exit after SIGTERM, to finish sending the current
frame to the client.
"""


class ExecRequest(TypedDict, total=False):
    """A request to run a command, copy files or connect to a port on a node.  It contains secrets,
    so it is never written to disk.
    """

    t: Literal["run", "connect", "read", "write", "sync"]
    folder: str
    work: str
    """The working folder in which commands start."""
    port: int
    path: bytes
    name: str
    """The hex-encoded name of the file or folder that is copied to the node.  See `inside.Sync`."""
    is_lenient: bool
    words: list[bytes]
    terminal: bytes | None
    """The terminal's size, packed as `frames.SIZE`, or None to run without a terminal."""
    env: dict[str, str]
    is_remote: bool
    """Whether the command runs on a remote machine.  If so, it inherits the environment of the
    login session there, and `env` overrides that.
    """
    open_files: int | None
    keeper: int | None
    """The pid of the node's supervisor (keeper), if the command should join its Linux namespaces.
    """
    note: str
    """A message to print on the client's standard error before the command starts."""


class Ended(BaseException):
    """Aborts an `exec`, `cp` or `port-forward` session when its node ends or its client
    disconnects.
    """


class Client:
    """The connection from a node back to the user's `exec`, `cp` or `port-forward` command.

    Only one thread may read incoming messages from `frames`, and only the main thread may send.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.connection, self.frames = connection, read_frames(connection)
        self._is_between_frames, self._is_ending = True, False

    def read_input(self) -> Iterator[bytes]:
        """Yield the bytes that the client sends, up to its next end marker.  Raises Ended if the
        client disconnects.
        """
        for kind, data in self.frames:
            if kind == FrameKind.END:
                return
            if kind == FrameKind.DATA:
                yield data
        raise Ended

    def send(self, kind: FrameKind, data: bytes) -> None:
        """Send a message to the client, blocking while the socket is full.  Raises Ended if the
        client is gone or this process was told to stop.
        """
        self._is_between_frames = False
        try:
            self.connection.sendall(encode_frames(kind, data))
        except OSError:
            raise Ended from None
        self._is_between_frames = True
        if self._is_ending:
            signal.setitimer(signal.ITIMER_REAL, 0)
            raise Ended

    def abort_on_signal(self, number: int, _frame: object) -> None:
        """Abort the session by raising `Ended`.  This is the SIGTERM handler.

        If a message to the client is half sent, it first gets up to `FINISH_FRAME_S` seconds to
        finish.
        """
        # Ignore further SIGTERMs, which would interrupt the clean-up.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        if self._is_between_frames or number == signal.SIGALRM:
            raise Ended
        self._is_ending = True
        signal.signal(signal.SIGALRM, self.abort_on_signal)
        signal.setitimer(signal.ITIMER_REAL, FINISH_FRAME_S)

    def wait_readable(self, descriptors: list[int]) -> list[int]:
        """Wait until some descriptors are readable, and return those.  Raises Ended if the client
        disconnects.
        """
        while not (ready := select.select(descriptors, [], [], CLIENT_POLL_S)[0]):
            if is_peer_closed(self.connection):
                raise Ended
        return ready

    def fail(self, reason: str, *, waits: bool = True) -> None:
        """Send the client a final FAILED frame with `reason`, if that is still possible."""
        with suppress(OSError):
            if self._is_between_frames:
                self.connection.sendall(failure_frame(reason), 0 if waits else socket.MSG_DONTWAIT)
