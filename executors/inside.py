"""Defines exec sessions, which run a command in a node, connect to one of its ports, or copy files.

A provider with `OpensNodes` answers a request with a socket that carries the frames of
`node/frames.py`.  That socket may be passed on or relayed unread.  The final client wraps it in a
`Visit`:

    with Visit(provider.open_node(identity, Run((b"nvidia-smi",)))) as visit:
        visit.end_input()
        for is_error, data in visit.output():
            ...
        print(visit.code)

Arguments and paths are bytes, as for the kernel: JSON cannot carry a name that is not UTF-8.
"""

import os
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Protocol, Self, runtime_checkable

from msgspec import Struct

from cluster_reconciler.executors.node.frames import SIZE, FrameKind, encode_frames, read_frames
from cluster_reconciler.executors.picklable import PicklableError
from cluster_reconciler.messages import AttemptIdentity
lazy from cluster_reconciler.executors.node import copies

BROKEN = "the connection to the node has ended; see `status`"


class Terminal(Struct, frozen=True):
    """The size and type of the user's terminal, for an interactive command in a node."""

    rows: int = 24
    columns: int = 80
    name: str = "xterm"
    """The terminal's type, as in the variable TERM."""


class Run(Struct, frozen=True, tag="run"):
    """A request to run an extra program on a node, in its working directory and environment.

    If the client disconnects, the program's process group is sent SIGHUP.  Any process that ignores
    that signal keeps running until the node is stopped or removed.
    """

    words: tuple[bytes, ...] = ()
    """The program and its arguments, without shell expansion.  If empty, a shell is started."""
    terminal: Terminal | None = None
    """The terminal to allocate, if any.  With one, standard error is part of standard output."""


class Connect(Struct, frozen=True, tag="connect"):
    """A request to connect to a TCP port on a node's loopback interface."""

    port: int


class Read(Struct, frozen=True, tag="read"):
    """A request to download a file or folder from a node; see `Visit.receive_files`.

    A relative path begins in the node's folder, and `~/` in its user's home.
    """

    path: bytes


class Write(Struct, frozen=True, tag="write"):
    """A request to upload a file or folder to a node; see `Visit.send_files`.

    If `path` is an existing folder, the upload is saved inside it.  Otherwise the upload is saved
    as `path`.
    """

    path: bytes


Request = Run | Connect | Read | Write


class Sync(Struct, frozen=True, tag="sync"):
    """A request to upload or download only the files that the receiver lacks (`node/sync.py`)."""

    path: bytes
    name: bytes = b""
    """The name of the file or folder that the client uploads, or empty for a download."""
    is_lenient: bool = False
    """Whether a file that changes during the download is sent anyway, up to its listed size."""
    is_large: bool = False
    """Whether the transfer is so large that it should not share a connection with heartbeats."""


@runtime_checkable
class OpensNodes(Protocol):
    """Optional: a provider whose nodes `exec`, `cp` and `port-forward` can reach."""

    def open_node(self, identity: AttemptIdentity, request: Request) -> socket.socket:
        """Open a session to run a command on a node, copy files, or forward a port.

        Return a blocking Unix socket that carries the session.  The caller will close it.

        An implementation must:

        - accept calls whenever the node's machine exists, even during other provider calls;
        - return without waiting for the machine;
        - raise ProviderError for an error that it knows at once, and send later errors over the
          socket;
        - never let a slow client make the node fail, or delay the node's stop.
        """


@runtime_checkable
class SyncsNodes(Protocol):
    """An optional interface for built-in providers that can skip unchanged files when they copy to
    or from a node.
    """

    def sync_node(self, identity: AttemptIdentity, request: Sync) -> socket.socket:
        """Open a session that copies only changed files to or from the node, and return its socket.

        As with `OpensNodes.open_node`, an implementation must return without waiting for the
        machine, and the caller closes the socket.  That method's other requirements apply too.
        """


class VisitFailed(PicklableError):
    """An exec, copy or port-forward session has failed.  The text gives the cause and advice."""


class VisitBroken(VisitFailed):
    """Raised if the connection to a node breaks during an exec, copy or port-forward session."""


class Visit:
    """The client's end of an exec, copy or port-forward session with a node.

    One thread reads, and any thread may send or close.  Sending blocks until the node accepts the
    data.  Sending never raises, because all failures are raised in the reading thread.
    """

    def __init__(self, connection: socket.socket) -> None:
        self.code: int | None = None
        """The remote command's exit code, set once all its output is read.  Signal N gives 128 + N.
        """
        self._connection, self._sending = connection, threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def send(self, data: bytes) -> bool:
        """Send input to the node, and return False if the session is over."""
        return self._send(FrameKind.DATA, data)

    def end_input(self) -> None:
        """Tell the node that no more input follows."""
        self._send(FrameKind.END)

    def resize(self, rows: int, columns: int) -> None:
        """Tell the node the new size of the client's terminal."""
        self._send(FrameKind.RESIZE, SIZE.pack(rows, columns))

    def signal(self, name: str) -> None:
        """Send a signal, such as "INT", to the remote command.  It is delivered only after the
        input that was sent before it.
        """
        self._send(FrameKind.SIGNAL, name.encode())

    def output(self) -> Iterator[tuple[bool, bytes]]:
        """Yield (is standard error, data) until the session ends, or raise VisitFailed."""
        for kind, data in read_frames(self._connection):
            if kind in {FrameKind.DATA, FrameKind.STDERR}:
                yield kind == FrameKind.STDERR, data
            elif kind == FrameKind.EXIT and data:
                self.code = data[0]
                return
            elif kind == FrameKind.FAILED:
                raise VisitFailed(data.decode("utf-8", "replace"))
        raise VisitBroken(BROKEN)

    def receive_files(
        self, source: bytes, path: str | os.PathLike[str], progress: Callable[[int], object] = int
    ) -> tuple[int, int]:
        """Receive the file or folder `source` from the node, and save it locally as `path`.

        The session must have been opened with the request `Read(source)`.  If `path` is an existing
        folder, the copy is put inside it.  `progress` is called with the number of bytes received
        so far.

        Return `(number of files, number of bytes)`.  Raises VisitFailed on failure.
        """
        pieces, name = (data for _, data in self.output()), copies.copy_name(os.fsdecode(source))
        try:
            return copies.unpack(pieces, os.fspath(path), name, progress)
        except OSError as error:
            raise VisitFailed(copies.describe_os_error(error)) from error

    def send_files(
        self, path: str | os.PathLike[str], progress: Callable[[int], object] = int
    ) -> tuple[int, int]:
        """Send a file or folder for a `Write` request.  `FOLDER/.` sends the folder's content.

        Return the number of files and of bytes.  `progress` is called with the bytes so far.  A
        failure raises VisitFailed.
        """
        try:
            packed = copies.Packed(os.fspath(path), progress)
            if all(map(self.send, packed)):
                self.end_input()
        except OSError as error:
            raise VisitFailed(copies.describe_os_error(error)) from error
        for _ in self.output():
            pass
        return packed.files, packed.size

    def close(self) -> None:
        """Close the session's connection.  This may be called more than once."""
        with suppress(OSError):
            # Shut the socket down first, to wake the threads that are blocked on it.
            self._connection.shutdown(socket.SHUT_RDWR)
        self._connection.close()

    def _send(self, kind: FrameKind, data: bytes = b"") -> bool:
        """Send one message of this kind to the node.  Return False if the connection fails."""
        with self._sending, suppress(OSError):
            self._connection.sendall(encode_frames(kind, data), getattr(socket, "MSG_NOSIGNAL", 0))
            return True
        return False
