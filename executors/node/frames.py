"""What passes between a client and its exec session in a node: a kind, a length, and so many bytes.

Each session ends with one EXIT or FAILED.  A client that closes the connection earlier hangs up.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from enum import IntEnum
from typing import Iterator

HEADER = struct.Struct("!BI")
SIZE = struct.Struct("!HH")
"""Of a terminal: rows and columns."""
DATA_BYTES_MAX = 256 * 1024
HOLD = "to look around after a failure, add `|| { sleep 3600; exit 1; }` to its command"
NODE_ENDED = f"the node's command has ended or restarts, and this with it; see `status`; {HOLD}"
LOOK_S = 0.2
"""How often somebody who waits for something else looks whether the client is still there."""


class Kind(IntEnum):
    """Unknown ones are ignored."""

    DATA = 0
    """Both ways: standard input or output, the bytes of a port, or files."""
    END = 1
    """To the node: no more DATA follows.  In a `Sync` it ends only a turn."""
    RESIZE = 2
    """To the node: a `SIZE`."""
    SIGNAL = 3
    """To the node: a name such as INT, because numbers differ between systems."""
    STDERR = 4
    EXIT = 5
    """One byte: the exit code, as a shell gives it."""
    FAILED = 6
    """The cause, and what to do."""


def framed(kind: Kind, data: bytes = b"") -> bytes:
    """One frame, or several if the data is long."""
    pieces = (data[at : at + DATA_BYTES_MAX] for at in range(0, len(data) or 1, DATA_BYTES_MAX))
    return b"".join(HEADER.pack(kind, len(piece)) + piece for piece in pieces)


def failed(reason: str) -> bytes:
    """The frame with this reason, which may name a file that is not UTF-8."""
    return framed(Kind.FAILED, reason.encode("utf-8", "backslashreplace"))


def frames_of(connection: socket.socket) -> Iterator[tuple[int, bytes]]:
    """Each frame, until the connection ends, breaks or carries something else.  Nothing is read
    ahead, so the socket is readable whenever a frame waits."""
    while header := _exactly(connection, HEADER.size):
        kind, size = HEADER.unpack(header)
        if size > DATA_BYTES_MAX or (data := _exactly(connection, size)) is None:
            return
        yield kind, data


def has_left(connection: socket.socket) -> bool:
    """Whether the other side has closed it, also if some of its data is still unread."""
    try:
        connection.send(b"", socket.MSG_DONTWAIT | getattr(socket, "MSG_NOSIGNAL", 0))
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return False


def _exactly(connection: socket.socket, size: int) -> bytes | None:
    data = b""
    with suppress(OSError):
        while len(data) < size and (more := connection.recv(size - len(data), socket.MSG_WAITALL)):
            data += more
    return data if len(data) == size else None
