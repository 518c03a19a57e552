"""Serves requests on a run's socket, with a thread for each client so that none blocks another.

An exec session is handed to its client as a descriptor.  It then needs no thread here, and does
not count as a client.
"""

import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.protocol import Answer, Failed, Request
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.executors.support.background import BackgroundRunner, no_thread_text
from cluster_reconciler.messages import ShapeRefused

CLIENTS_MAX = 64
"""The maximum number of clients on a run's control socket.  At the limit, a new client evicts the
oldest one, preferring those that have not sent a request.
"""
TIMEOUT_S = 10.0
ACCEPT_S = 2.0
"""The longest wait for a client in one round, after which an earlier fault's warning ends."""

_SERVING = "the serving of commands such as `status`"
_THREAD = "a thread for commands such as `status`"


class Server:
    """Serves requests on a run's socket.  Only the holder of the run's lock may create one."""

    def __init__(
        self,
        folder: Path,
        handle: Callable[[Request], Answer | socket.socket],
        background: BackgroundRunner,
    ) -> None:
        """Listen on the Unix socket in the run's `folder`, and answer each request with `handle`.

        Raises OSError.
        """
        self._handle, self._background = handle, background
        self._clients: dict[socket.socket, bool] = {}
        """Maps each connected client, oldest first, to whether it has sent its request."""
        self._is_closed = False
        self._socket = socket.socket(socket.AF_UNIX)
        try:
            with protocol.socket_path(folder) as path:
                Path(path).unlink(missing_ok=True)
                self._socket.bind(path)
                os.chmod(path, 0o600)
            self._socket.listen(1024)
            self._socket.settimeout(ACCEPT_S)
        except BaseException:
            self._socket.close()
            raise
        self._loop = background.repeat(_SERVING, self._accept_client, thread="control", after=None)
        self._loop.start()

    def close(self) -> None:
        """Stop accepting clients."""
        self._is_closed = True
        self._loop.stop()
        protocol.disconnect(self._socket)
        self._socket.close()

    def _accept_client(self) -> float:
        """Accept the next client, if one comes, and return the pause until the next round."""
        self._loop.renew(ACCEPT_S)
        try:
            client, _ = self._socket.accept()
        except TimeoutError, ConnectionError:
            self._background.warn(_THREAD, None)
            self._background.report(_SERVING, None)
            return 0.0
        except OSError as error:
            # The process may be out of file descriptors.  Do not back off, since `down` may wait.
            self._background.report(_SERVING, None if self._is_closed else error)
            return 0.1
        if len(clients := self._clients.copy()) >= CLIENTS_MAX:
            protocol.disconnect(oldest := min(clients, key=clients.__getitem__))
            self._clients.pop(oldest, None)
        self._clients[client] = False
        try:
            threading.Thread(target=self._serve_client, args=[client], daemon=True).start()
        except RuntimeError:
            # Answer on this thread, so that `status` can show the warning and `down` still works.
            self._background.warn(_THREAD, no_thread_text(_THREAD))
            self._serve_client(client)
        else:
            self._background.warn(_THREAD, None)
        self._background.report(_SERVING, None)
        return 0.0

    def _serve_client(self, client: socket.socket) -> None:
        """Answer one request if the client runs as the same user, and close the connection."""
        with client, suppress(OSError, UnicodeError):
            if protocol.is_same_user(client):
                protocol.send(client, protocol.ServerHello(protocol.VERSION), TIMEOUT_S)
                line = protocol.receive(client, TIMEOUT_S, protocol.REQUEST_MAX)
                self._clients[client] = True
                if isinstance(answer := self._answer_request(line), socket.socket):
                    _send_session_socket(client, answer)
                else:
                    protocol.send(client, answer, TIMEOUT_S)
        self._clients.pop(client, None)

    def _answer_request(self, line: bytearray) -> Answer | socket.socket:
        """Decode and handle one JSON request, and turn any error into a `Failed` answer."""
        try:
            request = msgspec.json.decode(line, type=Request)
        except (ValueError, msgspec.DecodeError, RecursionError) as error:
            return Failed(f"{protocol.NOT_UNDERSTOOD}: {error}")
        try:
            return self._handle(request)
        except (RequestRefused, ShapeRefused) as error:
            return Failed(str(error))
        except Exception as error:  # noqa: BLE001 - the client reports it, and the run goes on
            return Failed(str(error) or repr(error), refused=False)


def _send_session_socket(client: socket.socket, session: socket.socket) -> None:
    """Pass the client a socket that is connected to a node, and close this process's copy."""
    with session:
        client.settimeout(TIMEOUT_S)
        socket.send_fds(client, [msgspec.json.encode(protocol.Done()) + b"\n"], [session.fileno()])
        # Keep `session` open until the client responds. macOS may discard a passed socket if the
        # sender closes it before the client has received it.
        client.recv(1)
