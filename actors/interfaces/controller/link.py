"""Multiplexes message streams over one connection.  An unread stream does not block the others."""

import os
import select
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from queue import SimpleQueue
from typing import Self

from cluster_reconciler.actors.system.descriptors import write_bytes

BEAT_S, SILENCE_S = 5.0, 30.0
WINDOW_BYTES, PIECE_BYTES, MESSAGE_BYTES_MAX = 4 * 2**20, 2**16, 2**28
_HEAD = struct.Struct("!BII")
_OPEN, _DATA, _READ, _CLOSE, _BEAT = range(5)


class Broken(Exception):
    """The connection or the stream has closed.

    This is not an OSError, because callers would report that as a disk failure.
    """


def run_on_daemon_thread(work: Callable[..., object], *arguments: object) -> threading.Thread:
    """Run `work` on a daemon thread that exits silently if the connection breaks."""

    def run() -> None:
        with suppress(Broken):
            work(*arguments)

    thread = threading.Thread(target=run, name="controller", daemon=True)
    thread.start()
    return thread


class LinkStream:
    """One of the two-way message streams that share a connection to or from a controller host.

    One thread may read, and any number may write.  Methods raise Broken once the stream is closed.
    """

    def __init__(self, link: ControllerLink, number: int) -> None:
        self._link, self._number = link, number
        self._arrived = SimpleQueue[bytes | None]()
        self._send_window, self._unconfirmed, self._is_closed = WINDOW_BYTES, 0, False
        self._changed = threading.Condition()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        """Close the stream.  The other side can still read what was already written."""
        self._link.streams.pop(self._number, None)
        self.receive_frame(_CLOSE)
        with suppress(Broken):
            self._link.send(_CLOSE, self._number)

    def write(self, data: bytes) -> None:
        """Send one message, blocking while the other side has too much unread data."""
        with self._changed:
            self._changed.wait_for(lambda: self._send_window > 0 or self._is_closed)
            if self._is_closed:
                raise Broken
            self._send_window -= len(data)
        if data:
            self._link.send(_DATA, self._number, data)

    def read(self, seconds: float | None = None) -> bytes:
        """Return the next message.  Raises queue.Empty if none arrives within `seconds`."""
        if (data := self._arrived.get(timeout=seconds)) is None:
            self._arrived.put(None)
            raise Broken
        self._unconfirmed += len(data)
        if self._unconfirmed > WINDOW_BYTES // 8:
            self._link.send(_READ, self._number, self._unconfirmed.to_bytes(4))
            self._unconfirmed = 0
        return data

    def incoming_messages(self) -> Iterator[bytes]:
        """Return an iterator over the incoming messages."""
        return iter(self.read, b"")

    def receive_frame(self, kind: int, data: bytes = b"") -> None:
        """Deliver a frame from the underlying connection to this stream.

        Depending on `kind`, the frame carries a message, permits this side to write more data, or
        closes the stream.
        """
        if kind != _READ:
            self._arrived.put(None if kind == _CLOSE else data)
        if kind in {_READ, _CLOSE}:
            with self._changed:
                self._send_window += int.from_bytes(data)
                self._is_closed |= kind == _CLOSE
                self._changed.notify_all()

    def relay_socket(self, peer: socket.socket) -> None:
        """Relay data both ways between this stream and the socket, and close both when
        either ends.
        """

        def forward_to_peer() -> None:
            with suppress(OSError):
                with suppress(Broken):
                    for piece in self.incoming_messages():
                        peer.sendall(piece)
                peer.shutdown(socket.SHUT_RDWR)

        with peer, self, suppress(OSError):
            writer = run_on_daemon_thread(forward_to_peer)
            try:
                while piece := peer.recv(PIECE_BYTES):
                    self.write(piece)
            except Broken:
                writer.join()  # Let `writer` pass the remaining incoming data to `peer`.


class ControllerLink:
    """A single connection between the user's machine and a controller host, which multiplexes many
    streams.

    Only the user's machine opens streams.  Both sides send heartbeats, so that each can detect a
    lost connection.
    """

    def __init__(
        self, source: int, sink: int, *, is_host: bool, broken: Callable[[], object]
    ) -> None:
        """Start the connection's threads, which read from the file descriptor `source` and write
        heartbeats to `sink`.

        `is_host` is true on the controller's side.  If the connection is lost, `broken()` is called
        once.  That callback must make any blocked write to `sink` fail.
        """
        self.streams: dict[int, LinkStream] = {}
        self.accepted = SimpleQueue[LinkStream]()
        self.is_broken = threading.Event()
        self.host_id = ""
        """The random id that the controller sent on connecting, which identifies its state
        directory.
        """
        self._source, self._sink, self._is_host, self._broken = source, sink, is_host, broken
        self._numbers, self._writing = count(1), threading.Lock()
        self.reader = run_on_daemon_thread(self._read_frames)
        run_on_daemon_thread(self._send_heartbeats)

    def open(self) -> LinkStream:
        """Open a new stream.  Raises Broken if the connection is lost."""
        number = next(self._numbers)
        stream = self.streams[number] = LinkStream(self, number)
        self.send(_OPEN, number)
        return stream

    def close_streams(self) -> None:
        """Close all streams on this side, which wakes their blocked readers and writers."""
        for stream in self.streams.copy().values():
            stream.receive_frame(_CLOSE)

    def send(self, kind: int, number: int, data: bytes = b"") -> None:
        """Send one frame for the stream with this number.  Raises Broken if that fails."""
        with self._writing, suppress(OSError):
            if not self.is_broken.is_set():
                return write_bytes(self._sink, _HEAD.pack(kind, number, len(data)) + data)
        raise Broken

    def _send_heartbeats(self) -> None:
        while not self.is_broken.wait(BEAT_S):
            self.send(_BEAT, 0)

    def _read_frames(self) -> None:
        try:
            while True:
                kind, number, size = _HEAD.unpack(self._read_exactly(_HEAD.size))
                if kind > _BEAT or size > MESSAGE_BYTES_MAX:
                    return
                data = self._read_exactly(size)
                if kind == _OPEN and self._is_host:
                    self.streams[number] = LinkStream(self, number)
                    self.accepted.put(self.streams[number])
                elif stream := self.streams.get(number):
                    stream.receive_frame(kind, data)
        finally:
            self.is_broken.set()
            self.close_streams()
            self._broken()

    def _read_exactly(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            piece = b""
            with suppress(OSError):
                if select.select([self._source], [], [], SILENCE_S)[0]:
                    piece = os.read(self._source, size - len(data))
            if not piece:
                raise Broken
            data += piece
        return bytes(data)
