"""Runs the `ready.http` check for a container, by sending the request through an exec session."""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

from cluster_reconciler.executors.inside import Connect, Visit, VisitFailed
from cluster_reconciler.executors.node.exec.main import not_listening_message
from cluster_reconciler.executors.node.frames import DATA_BYTES_MAX
from cluster_reconciler.executors.node.keeper.http_check import check_url, timeout_message
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.supervisor.shell import ContainerShell

POLL_S = 0.02


class HttpReadyProbe:
    """Runs one HTTP readiness check in a thread, so that heartbeats to the container can
    continue."""

    def __init__(self, url: str, open_exec: Callable[[Connect], socket.socket]) -> None:
        self._url, self._open_exec = url, open_exec
        self._exec_sessions: list[Visit] = []
        self._is_over, self._has_answer = False, threading.Event()
        self._fault: str | None = "the check has failed"
        self._broken: str | None = None
        """The error of the exec session that carries the HTTP request into the container, if any.
        It says more than the HTTP client's error, which is only a closed connection.
        """

    def run_check(self, shell: ContainerShell, seconds: float) -> str | None:
        """Send an HTTP request to test whether the node is ready.  Return None if it is, and
        otherwise the reason.

        Meanwhile, heartbeats through `shell` keep the container from stopping itself.  Raises
        OSError if that shell exits.
        """
        end = monotonic() + seconds
        try:
            _start_thread(self._send_request)
            while not self._has_answer.is_set():
                if monotonic() >= end:
                    return timeout_message(seconds)
                shell.wait(POLL_S)
                shell.keep_alive()
            return self._fault and (self._broken or self._fault)
        finally:
            self._is_over = True
            for session in self._exec_sessions.copy():
                session.close()

    def _send_request(self) -> None:
        """Request the readiness URL, store any failure, and signal that the check is done."""
        try:
            self._fault = check_url(self._url, self._connect)
        except ProviderError as error:
            self._fault = str(error)
        finally:
            self._has_answer.set()

    def _connect(self, _host: str, port: int) -> socket.socket:
        """Return a local socket whose traffic is relayed to `port` inside the container."""
        session = Visit(self._open_exec(Connect(port)))
        self._exec_sessions.append(session)
        if self._is_over:
            session.close()
        ours, theirs = socket.socketpair()
        _start_thread(lambda: self._forward_response(session, theirs, port))
        return ours

    def _forward_response(self, session: Visit, to: socket.socket, port: int) -> None:
        """Copy the HTTP response from the container's `port` to the local socket `to`.

        A second thread copies the request in the other direction.  `session` is the connection to
        that port.
        """

        def forward_request() -> None:
            """Copy the HTTP request from the local socket to the port in the container."""
            with suppress(OSError):
                while data := to.recv(DATA_BYTES_MAX):
                    session.send(data)

        with to, suppress(OSError):
            _start_thread(forward_request)
            try:
                for _, data in session.output():
                    to.sendall(data)
            except VisitFailed as error:
                is_refused = str(error) == not_listening_message(port)
                self._broken = "connection refused" if is_refused else str(error)
            finally:
                # Shut down the socket to end the thread that forwards the request.
                to.shutdown(socket.SHUT_RDWR)


def _start_thread(work: Callable[[], None]) -> None:
    threading.Thread(target=work, name="ready-http", daemon=True).start()
