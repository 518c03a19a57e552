"""Listens on this machine's loopback, and passes each connection on to a port of a node."""

import errno
import selectors
import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Self

from cluster_reconciler.actors.runs.control.api.protocol import disconnect
from cluster_reconciler.actors.runs.control.client.exec import (
    PIECE_BYTES,
    ClientSessions,
    RequestChannel,
    error_with_node_name,
    feed_stdin,
    start_daemon_thread,
)
from cluster_reconciler.actors.runs.control.errors import ControlError, RequestRefused
from cluster_reconciler.executors.inside import Connect

LOOPBACK = "127.0.0.1"
_POLL_INTERVAL_S = 0.1


class PortRefused(RequestRefused):
    """The local port is in use, or may not be used."""


class Forward:
    """Forwards a local port to a node until `close`, or the end of its `with` block.

    Create it with `Run.port_forward`.  Each connection looks the node up again, so forwarding
    survives restarts of the node and the reconciler.
    """

    def __init__(
        self,
        run: RequestChannel,
        node: str,
        port: int,
        local_port: int,
        on_error: Callable[[str], None],
    ) -> None:
        """Start forwarding connections from `local_port` to the node's `port`.

        Raises RequestRefused if a port is invalid or unavailable.
        """
        for number, least in (port, 1), (local_port, 0):
            if type(number) is not int or not least <= number <= 65535:
                raise RequestRefused(
                    f"cannot forward the port: expected a port from {least} to 65535, "
                    f"found {number!r}"
                )
        self._listener = _listen_on_local_port(local_port)
        self.node, self.port = node, port
        self.local_host, self.local_port = LOOPBACK, int(self._listener.getsockname()[1])
        self.last_error: str | None = None
        """The reason why the latest connection failed, or None if it did not fail."""
        self._exec_sessions, self._on_error = ClientSessions(run), on_error
        self._clients: set[socket.socket] = set()
        self._closed, self._error_lock = threading.Event(), threading.Lock()
        self._thread = start_daemon_thread(self._accept_connections)

    @property
    def address(self) -> tuple[str, int]:
        """Return the local host and port, in the form that `socket.create_connection` takes."""
        return self.local_host, self.local_port

    @property
    def url(self) -> str:
        """Return the HTTP URL of the local port."""
        return f"http://{self.local_host}:{self.local_port}"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Free the port and end all connections.  May be called again."""
        self._closed.set()
        disconnect(self._listener)
        self._thread.join()
        self._exec_sessions.close()
        for client in self._clients.copy():
            disconnect(client)

    def _accept_connections(self) -> None:
        with self._listener, selectors.PollSelector() as selector:
            selector.register(self._listener, selectors.EVENT_READ)
            while not self._closed.is_set():
                # Poll with a timeout, because on macOS shutting a listener down does not wake this
                # thread.
                if selector.select(_POLL_INTERVAL_S):
                    self._accept_connection()

    def _accept_connection(self) -> None:
        """Accept one connection to the local port, and forward it on a new thread."""
        client = None
        try:
            client, _ = self._listener.accept()
            client.setblocking(True)
            self._clients.add(client)
            start_daemon_thread(self._serve_connection, client)
        except BlockingIOError, ConnectionError:
            # The client disconnected before it was accepted.
            pass
        except (OSError, RuntimeError) as error:
            if client is not None:
                self._clients.discard(client)
                client.close()
            self._report_error(
                f"the forwarded port cannot accept more connections: {error}; "
                "close some, or raise `ulimit`"
            )
            self._closed.wait(_POLL_INTERVAL_S)

    def _serve_connection(self, client: socket.socket) -> None:
        with client:
            try:
                self._relay(client)
            except (ControlError, OSError, RuntimeError) as error:
                if isinstance(error, ControlError):
                    self._report_error(error_with_node_name(self.node, error))
                # Reset the TCP connection, so that the client sees that the data is incomplete.
                with suppress(OSError):
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    client.shutdown(socket.SHUT_RD)
        self._clients.discard(client)

    def _relay(self, client: socket.socket) -> None:
        """Pass data in both directions between a local connection and the node's port."""
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        faults: list[Exception] = []
        try:
            with self._exec_sessions.open(self.node, Connect(self.port)) as session:
                source = iter(partial(client.recv, PIECE_BYTES), b"")
                upward = start_daemon_thread(feed_stdin, session, source, faults)
                for _, data in session.output():
                    self.last_error = None
                    client.sendall(data)
                client.shutdown(socket.SHUT_WR)
                upward.join()
        except ControlError:
            # An entry in `faults` means that the local client aborted the connection.  The
            # ControlError is then expected, so ignore it.
            if not faults:
                raise

    def _report_error(self, text: str) -> None:
        """Pass the error message to the error callback, unless it is the same as the previous
        message.

        A browser may retry a forwarded port every second, which would flood the user with copies.
        """
        with self._error_lock:
            is_news, self.last_error = text != self.last_error, text
        if is_news and not self._closed.is_set():
            self._on_error(text)


def _listen_on_local_port(port: int) -> socket.socket:
    try:
        listener = socket.create_server((LOOPBACK, port), backlog=1024)
    except OSError as error:
        causes = {errno.EADDRINUSE: "is in use", errno.EACCES: "is reserved for root"}
        cause = causes.get(error.errno or 0, f"cannot be opened ({error.strerror})")
        raise PortRefused(
            f"port {port} of this machine {cause}; choose another local port, or 0 for a free one"
        ) from None
    listener.setblocking(False)
    return listener
