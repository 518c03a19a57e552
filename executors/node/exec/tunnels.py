"""Carries the bytes of exec processes (see `main.py`) over the agent's connection, unread.

Each request has the tunnel's `key`, and `do`:

    open     start a child that runs the program which is written to it first
    write    answered when the child has taken the `data`
    read     answered when the child has output, or without data at the end of its output
    close    hang up

The provider keeps a fixed number of reads and writes unanswered.  That bounds every buffer, so a
slow client holds up only its own exec process.
"""

from __future__ import annotations

import base64
import os
import select
import signal
import time
from collections import deque
from contextlib import suppress

from cluster_reconciler.executors.node.exec.records import EXIT_WAIT_S
from cluster_reconciler.executors.node.keeper.connections import LineConnection
from cluster_reconciler.executors.node.keeper.main import fork_with_socket
from cluster_reconciler.executors.node.loop import NEVER, Loop
from cluster_reconciler.executors.node.machine import close_inherited_descriptors

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, Dict

    Message = Dict[str, Any]

PIECE_BYTES = 48 * 1024


def _become_exec_process() -> None:
    """Turn this newly forked process into the server for one `exec` session, by running the Python
    program that arrives on standard input.

    The program is not loaded in the parent, because that would add to the memory of every process
    that the parent forks.
    """
    close_inherited_descriptors()
    with open(0, "rb", 0, closefd=False) as stdin:
        exec(eval(stdin.readline()), {})  # noqa: S102, S307 - as `keeper_program.ARGUMENTS`


def wait_for_exits(pids: list[int]) -> None:
    """Wait up to `EXIT_WAIT_S` seconds for the processes to exit.

    Call this from a forked child, so that it does not block the event loop that serves the
    reconciler.
    """
    deadline = time.monotonic() + EXIT_WAIT_S
    for pid in pids:
        with suppress(OSError):
            while time.monotonic() < deadline:
                os.kill(pid, 0)
                time.sleep(0.005)


class Tunnels:
    """Carries the data of `exec`, `cp` and `port-forward` sessions between the reconciler and the
    processes that serve them on this machine.  It never blocks.
    """

    def __init__(
        self, loop: Loop, reconciler: LineConnection, answer: Callable[[Message, Message], None]
    ) -> None:
        self._loop, self._reconciler, self._answer = loop, reconciler, answer
        self._open: dict[str, _Tunnel] = {}
        self._exec_processes: dict[int, str] = {}
        """The node name of each exec process that has not been reaped, by pid."""
        loop.ticks.append(self._update_watches)

    def handle_request(self, request: Message) -> None:
        """Open, read from, write to or close a tunnel, as `request["do"]` says.  A tunnel is the
        byte stream of one `exec`, `cp` or `port-forward` session.

        Reads and writes are queued and answered later.  Raises OSError.
        """
        key, tunnel = request["key"], self._open.get(request["key"])
        if request["do"] == "open":
            pid, descriptor = fork_with_socket(_become_exec_process)
            self._open[key], self._exec_processes[pid] = _Tunnel(descriptor), request["name"]
            self._answer(request, {})
        elif tunnel is None:
            raise OSError("the tunnel to the node is already closed")
        elif request["do"] == "read":
            tunnel.reads.append(request)
        elif request["do"] == "write":
            tunnel.writes.append({**request, "data": base64.b64decode(request["data"])})
        else:
            self._loop.forget(tunnel.descriptor)
            self._loop.forget(tunnel.descriptor, select.POLLOUT)
            os.close(self._open.pop(key).descriptor)
            self._answer(request, {})

    def forget_process(self, pid: int) -> None:
        """Stop tracking the `exec` process `pid`, which has exited and been reaped."""
        self._exec_processes.pop(pid, None)

    def terminate_processes(self, name: str) -> list[int]:
        """Send SIGTERM to the node's exec processes, and return their pids for `wait_for_exits`."""
        pids = [pid for pid, node in self._exec_processes.items() if node == name]
        for pid in pids:
            os.kill(pid, signal.SIGTERM)
        return pids

    def _has_buffer_space(self) -> bool:
        """Return whether the send buffer to the reconciler is empty enough for more tunnel data.
        The nodes' status reports use the same connection, and must not be delayed.
        """
        return len(self._reconciler.unsent) < PIECE_BYTES

    def _update_watches(self, _now: float) -> float:
        """Make the event loop poll only the sockets that have a read or write request to serve.
        Return `NEVER`, because this needs no timer.
        """
        for tunnel in self._open.values():
            self._set_socket_callback(
                tunnel,
                select.POLLIN,
                bool(tunnel.reads) and self._has_buffer_space(),
                self._serve_read_request,
            )
            self._set_socket_callback(
                tunnel, select.POLLOUT, bool(tunnel.writes), self._serve_write_request
            )
        return NEVER

    def _set_socket_callback(
        self, tunnel: _Tunnel, events: int, is_wanted: bool, call: Callable[[_Tunnel], None]
    ) -> None:
        """Make the event loop run `call(tunnel)` when the tunnel's socket is ready for `events`.
        If `is_wanted` is false, cancel that instead.
        """

        def read_or_write_socket() -> None:
            """Read from or write to the tunnel's socket, unless that would block."""
            with suppress(BlockingIOError):
                call(tunnel)

        if is_wanted:
            self._loop.watch(tunnel.descriptor, read_or_write_socket, events)
        else:
            self._loop.forget(tunnel.descriptor, events)

    def _serve_read_request(self, tunnel: _Tunnel) -> None:
        """Answer the reconciler's oldest read request with output from an `exec`, `cp` or
        `port-forward` session, unless the send buffer is too full.
        """
        if self._has_buffer_space():
            data = b""
            with suppress(ConnectionError):
                data = os.read(tunnel.descriptor, PIECE_BYTES)
            request = tunnel.reads.popleft()
            self._answer(request, {"data": base64.b64encode(data).decode()})
            # Move this tunnel to the back, so that the others get their turn.
            self._open[request["key"]] = self._open.pop(request["key"])

    def _serve_write_request(self, tunnel: _Tunnel) -> None:
        """Pass the data of the reconciler's oldest write request to an `exec`, `cp` or
        `port-forward` session.  Acknowledge the request once all its data is written.
        """
        first = tunnel.writes[0]
        try:
            first["data"] = first["data"][os.write(tunnel.descriptor, first["data"]) :]
        # If the process that serves the session has exited, drop the data.  Keep the tunnel open,
        # because that process's output is still unread.
        except ConnectionError:
            first["data"] = b""
        if not first["data"]:
            self._answer(tunnel.writes.popleft(), {})


class _Tunnel:
    """The socket of one `exec`, `cp` or `port-forward` session, with the reconciler's pending
    requests to read from it and write to it.
    """

    def __init__(self, descriptor: int) -> None:
        os.set_blocking(descriptor, False)
        self.descriptor = descriptor
        self.reads: deque[Message] = deque()
        self.writes: deque[Message] = deque()
