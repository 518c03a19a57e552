"""Records the reports about a node under test, from its provider and its swarm connection."""

import json
import secrets
import socket
import threading
from contextlib import suppress

from cluster_reconciler.executors.provider import BootstrapContext, Stream, SwarmTicket
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapClosed,
    BootstrapFailed,
    BootstrapSessionId,
    CommandEnded,
    SwactorJoined,
)
from cluster_reconciler.messages.observations import shell_exit_code

FRAME_BYTES_MAX = 64 * 1024
WELCOME = b'{"type": "welcome", "heartbeat_s": 1.0}'

_End = BootstrapClosed | BootstrapFailed | CommandEnded


class NodeRecorder:
    """Records what one test node reports and prints during a provider conformance check.

    It accepts the node's connection, and collects the node's status reports and output in lists.
    Background threads append to those lists, but never remove anything.
    """

    def __init__(
        self, identity: AttemptIdentity, session: BootstrapSessionId, env: dict[str, str], host: str
    ) -> None:
        self.identity, self.session = identity, session
        self.reports: list[object] = []
        self.losses: list[str] = []
        self.lines: list[tuple[Stream, int, str]] = []
        self.has_left = False
        """Whether the node has disconnected from the test's listener, and has not reconnected."""
        family, shown = (socket.AF_INET6, f"[{host}]") if ":" in host else (socket.AF_INET, host)
        self._listener = socket.create_server((host, 0), family=family)
        # Let `accept` time out, because `shutdown` interrupts it only on Linux.
        self._listener.settimeout(0.2)
        self._is_closed = False
        self._connections: list[tuple[socket.socket, threading.Thread]] = []
        self.context = BootstrapContext(
            identity,
            session,
            env,
            SwarmTicket(f"{shown}:{self._listener.getsockname()[1]}", secrets.token_hex(32)),
            report=self.reports.append,
            lost=self.losses.append,
            output=lambda stream, number, line: self.lines.append((stream, number, line)),
        )
        self._accepting = threading.Thread(target=self._accept_connections, daemon=True)
        self._accepting.start()

    def join_reports(self) -> list[SwactorJoined]:
        """Return the reports that the node has joined the cluster, from itself or its provider."""
        return [report for report in self.reports if isinstance(report, SwactorJoined)]

    def end_reports(self) -> list[_End]:
        """Return the reports that the node's startup or command has ended."""
        return [report for report in self.reports if isinstance(report, _End)]

    def exit_codes(self) -> set[int | None]:
        """Return the exit codes reported for the node's command, with None for a report that has
        none.
        """
        return {shell_exit_code(getattr(end, "exit_code", None)) for end in self.end_reports()}

    def is_lost(self) -> bool:
        """Return whether the node has disconnected, or its provider has reported it as lost."""
        return bool(self.losses) or self.has_left

    def printed_lines(self, start: str) -> list[str]:
        """Return the node's output lines that begin with this text."""
        return [line for _, _, line in self.lines if line.startswith(start)]

    def __str__(self) -> str:
        return f"last reports {self.reports[-2:]}, last lines {self.printed_lines('')[-4:]}"

    def close(self) -> None:
        """Close the server socket that the node connects to, and all accepted connections."""
        self._is_closed = True
        _close_socket_and_join_reader(self._listener, self._accepting)
        for connection, thread in self._connections:
            _close_socket_and_join_reader(connection, thread)

    def _accept_connections(self) -> None:
        with suppress(OSError):
            while not self._is_closed:
                try:
                    connection, _ = self._listener.accept()
                except TimeoutError:
                    continue
                thread = threading.Thread(
                    target=self._serve_node_connection, args=(connection,), daemon=True
                )
                self._connections.append((connection, thread))
                thread.start()

    def _serve_node_connection(self, connection: socket.socket) -> None:
        """Check the node's hello message, record that it has joined, and wait until it leaves."""
        expected = {
            "type": "hello",
            "version": 1,
            "run_id": self.identity.run_id,
            "node": self.identity.node,
            "attempt": self.identity.attempt,
            "token": self.context.ticket.token,
        }
        with suppress(OSError, ValueError, TypeError), connection.makefile("rb") as stream:

            def read_json_frame() -> dict[str, object]:
                length = min(int.from_bytes(stream.read(4)), FRAME_BYTES_MAX)
                return dict(json.loads(stream.read(length)))

            hello = read_json_frame()
            session, name = hello.get("session_id"), hello.get("swactor_id")
            wrong = [key for key, value in expected.items() if hello.get(key) != value]
            if wrong or not isinstance(session, int) or not isinstance(name, str):
                fields = ", ".join(wrong) or "session_id or swactor_id"
                self.reports.append(BootstrapFailed(self.session, f"wrong in its hello: {fields}"))
                return
            connection.sendall(len(WELCOME).to_bytes(4) + WELCOME)
            self.has_left = False
            self.reports.append(SwactorJoined(session, name))
            try:
                while read_json_frame().get("type") != "leave":
                    pass
            finally:
                self.has_left = True
                connection.shutdown(socket.SHUT_RDWR)


def _close_socket_and_join_reader(connection: socket.socket, reader: threading.Thread) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
    reader.join(5)
    connection.close()
