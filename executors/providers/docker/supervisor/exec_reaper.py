"""Runs the command of an exec session in a container, and cleans up after it with a reaper
shell."""

import math
import secrets
import selectors
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from time import monotonic, sleep

from cluster_reconciler.executors.inside import Terminal
from cluster_reconciler.executors.node.exec.client import Client, Ended
from cluster_reconciler.executors.node.frames import (
    CLIENT_POLL_S,
    DATA_BYTES_MAX,
    SIZE,
    FrameKind,
    encode_frames,
    is_peer_closed,
)
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.disk import ContainerDisk
from cluster_reconciler.executors.providers.docker.engine.api import Engine, FrameParser, start_exec
from cluster_reconciler.executors.providers.docker.engine.connection import (
    ANSWER_S,
    EngineConnection,
    is_socket_ready,
)
from cluster_reconciler.executors.providers.docker.scripts import exec as exec_scripts
from cluster_reconciler.executors.providers.docker.scripts import node as node_scripts
from cluster_reconciler.executors.providers.docker.supervisor.shell import ContainerShell

EXIT_POLL_S = 0.5
"""The seconds between checks whether an `exec` command in a container is still running."""
STDERR_BYTES_MAX = 4096
REST_BYTES_MAX = 16 * 1024 * 1024
"""The maximum bytes of a finished `exec` command's output that are buffered for a slow client.

The engine drops output that is not read soon after the exit.  This size is enough for all output
that can still be in transit.
"""
_WOULD_BLOCK = BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError


class ExecStreams:
    """The streams of a program that runs in a container through the engine's exec API.

    One thread may read while another writes; a lock serializes them, as TLS requires.  Methods
    raise OSError and the engine's errors.
    """

    def __init__(
        self, engine: Engine, connection: EngineConnection, exec_id: str, *, has_terminal: bool
    ) -> None:
        """Start the exec instance `exec_id` on this connection."""
        self.has_terminal = has_terminal
        self._engine, self._url, self._socket = engine, f"/exec/{exec_id}", connection.socket
        self._turn, self._early = threading.Lock(), b""
        with start_exec(connection, exec_id, has_terminal=has_terminal) as response:
            self._socket.setblocking(False)
            with suppress(*_WOULD_BLOCK):
                # Keep any output that was buffered together with the HTTP headers.
                self._early = response.fp.read1(DATA_BYTES_MAX)

    def output(self) -> Iterator[tuple[FrameKind, bytes]]:
        """Yield the program's output in chunks, each marked as stdout (DATA) or STDERR.

        While the program is silent, empty chunks are yielded so that the caller can do periodic
        work.
        """
        frames = FrameParser()
        data = self._early or self._receive()
        while data != b"":
            if data is None or self.has_terminal:
                yield FrameKind.DATA, data or b""
            else:
                for stream, piece in frames.feed(data):
                    yield FrameKind.DATA if stream == 1 else FrameKind.STDERR, piece
            data = self._receive()

    def write(self, data: bytes) -> None:
        """Write to the program's input, blocking until all data is sent or the connection
        closes."""
        rest = memoryview(data)
        while rest:
            try:
                with self._turn:
                    rest = rest[self._socket.send(rest) :]
            except _WOULD_BLOCK:
                is_socket_ready(self._socket, selectors.EVENT_WRITE, CLIENT_POLL_S)

    def end_input(self) -> None:
        """Close the program's standard input, or send Ctrl-D if it has a terminal."""
        if self.has_terminal:
            self.write(b"\x04")
        else:
            # Bypass `SSLSocket.shutdown`, which would end TLS in both directions.  We still need to
            # read the program's output.
            socket.socket.shutdown(self._socket, socket.SHUT_WR)

    def resize(self, rows: int, columns: int) -> None:
        """Set the size of the program's terminal."""
        self._engine.call(f"POST {self._url}/resize?h={rows}&w={columns}", seconds=ANSWER_S)

    def exit_code(self) -> int:
        """Return the program's exit code.  Call this after its output has ended."""
        end = monotonic() + ANSWER_S
        while (state := self._engine.call(f"GET {self._url}/json", seconds=ANSWER_S))["Running"]:
            if monotonic() > end:
                raise ConnectionError(
                    "the Docker engine closed the connection while the command was still running"
                )
            sleep(0.01)
        return int(state["ExitCode"] or 0) & 0xFF

    def _receive(self) -> bytes | None:
        """Read the program's next output.  Return b"" at its end, or None if none arrives soon."""
        for is_last in (False, True):
            try:
                with self._turn:
                    return self._socket.recv(DATA_BYTES_MAX)
            except _WOULD_BLOCK:
                if not is_last:
                    is_socket_ready(self._socket, selectors.EVENT_READ, CLIENT_POLL_S)
            except ConnectionResetError:
                # A reset means that the program exited without reading all of its input.
                return b""
        return None


class ExecCommandRunner:
    """Runs one `exec` command in a container.  A separate shell there cleans up the command's
    processes afterwards.

    Methods raise Ended, ProviderError, OSError or HTTPException.
    """

    def __init__(self, disk: ContainerDisk, client: Client, stack: ExitStack) -> None:
        """Start the shell in the container that cleans up after the `exec` command.  Closing
        `stack` ends that shell, which then signals the command to stop.
        """
        self.has_sent = False
        """Whether the `exec` command has produced any output for the client."""
        self._disk, self._client, self._stack = disk, client, stack
        self._key, self._asking = secrets.token_hex(8), threading.Lock()
        self._has_left = False
        self._asked_at, self._unsent, self._room = monotonic(), bytearray(), 0
        # Send the leftover output last, so that a slow client cannot delay the container's cleanup.
        # The callback is registered first because the stack runs its callbacks in reverse order.
        stack.callback(client.connection.sendall, self._unsent)
        exec_id = disk.engine.new_exec(disk.container["Id"])
        connection = stack.enter_context(disk.engine.connection())
        try:
            self._shell = ContainerShell(connection, exec_id, str, math.inf)
            self.ask(exec_scripts.install_cleanup_script(self._key))
        except ConnectionError, Ended:
            raise ProviderError(
                "cannot connect to the node, because the node's command is being stopped",
                advice="try again",
            ) from None

    def ask(self, code: str) -> str:
        """Run shell code in the container, and return its answer.  Thread-safe.

        The code runs in the helper shell that later cleans up after the `exec` command.  Raises
        Ended if that shell has exited.
        """
        with self._asking:
            with suppress(ConnectionError):
                if (
                    not self._has_left
                    and (answer := self._shell.ask(code)) != exec_scripts.REAPER_EXIT_WORD
                ):
                    return answer
            self._has_left = True
        raise Ended

    def uid_and_gid(self) -> tuple[int, int]:
        """Return the uid and gid of the container's user."""
        uid, gid, *_ = self.ask(node_scripts.USER).split()
        return int(uid), int(gid)

    def run(self, code: str, terminal: Terminal | None) -> int:
        """Run the script `code` in the container, relaying the user's input and the script's
        output.  Return its exit code.
        """
        job = self._start_script(code, exec_scripts.OUTLIVE_CLIENT, has_terminal=bool(terminal))
        if terminal:
            # Ignore a failed resize, because the command may already have exited.
            with suppress(ProviderError):
                job.resize(terminal.rows, terminal.columns)
        return self._relay_until_exit(job, lambda: self._forward_client_frames(job), None)

    def run_capturing_stderr(
        self, code: str, pieces: Iterator[bytes] | None = None
    ) -> tuple[int, str]:
        """Run the shell script `code` in the container, capturing its standard error instead of
        showing it to the client.  Return the exit code and the first part of that text.

        Standard input comes from `pieces`, or from the client if that is None.
        """
        job, stderr = self._start_script(code, has_terminal=False), bytearray()

        def feed_stdin() -> None:
            with suppress(OSError, Ended):
                for piece in self._client.read_input() if pieces is None else pieces:
                    job.write(piece)
                job.end_input()

        return self._relay_until_exit(job, feed_stdin, stderr), stderr.decode(
            "utf-8", "surrogateescape"
        )

    def _start_script(self, code: str, *settings: str, has_terminal: bool) -> ExecStreams:
        """Start the shell script `code` in the container, and return its input and output.

        `settings` are lines of shell code that run first, in the separate shell that cleans up
        after the script.
        """
        engine = self._disk.engine
        self.ask("\n".join([*settings, exec_scripts.save_session_script(self._key, code)]))
        words = ["/bin/sh", "-c", f". {exec_scripts.session_script_path(self._key)}"]
        exec_id = engine.new_exec(self._disk.container["Id"], words, has_terminal=has_terminal)
        connection = self._stack.enter_context(engine.connection())
        return ExecStreams(engine, connection, exec_id, has_terminal=has_terminal)

    def _relay_until_exit(
        self, job: ExecStreams, feed: Callable[[], None], stderr: bytearray | None
    ) -> int:
        """Send the program's output to the `exec` client until it ends, and return the exit code.

        `feed` runs in a thread, and supplies the program's input.  If `stderr` is given, it
        collects the start of the standard error, which the client then does not get.
        """
        threading.Thread(target=feed, name="exec-input", daemon=True).start()
        unsent, client = self._unsent, self._client.connection
        for kind, data in job.output():
            if kind == FrameKind.STDERR and stderr is not None:
                stderr += data[: STDERR_BYTES_MAX - len(stderr)]
            elif data:
                unsent += encode_frames(kind, data)
                self.has_sent = True
            self._check_client_and_command()
            while unsent:
                with suppress(BlockingIOError):
                    del unsent[: client.send(unsent, socket.MSG_DONTWAIT)]
                if len(unsent) <= self._room:
                    break
                is_socket_ready(client, selectors.EVENT_WRITE, CLIENT_POLL_S)
                self._check_client_and_command()
        code = job.exit_code()
        try:
            self.ask(exec_scripts.HANG_UP)
        except Ended:
            if code > 128:
                raise
        return code

    def _check_client_and_command(self) -> None:
        """Raise Ended if the client has left, and periodically check whether the command has
        exited.
        """
        if is_peer_closed(self._client.connection):
            raise Ended
        if monotonic() > self._asked_at + EXIT_POLL_S:
            try:
                if self.ask(exec_scripts.HAS_ENDED):
                    self._room = REST_BYTES_MAX
                    self.ask(exec_scripts.HANG_UP)
            except TimeoutError:
                # Docker may be unable to answer until we read more of the command's output.
                # Enlarge the output buffer (`_room`), so that we can keep reading even if the
                # client is slow.
                self._room = REST_BYTES_MAX
            self._asked_at = monotonic()

    def _forward_client_frames(self, job: ExecStreams) -> None:
        """Pass the `exec` client's input, terminal resizes and signals on to the program."""
        for kind, data in self._client.frames:
            # Ignore errors, because the command may exit without reading its input.
            with suppress(OSError, ProviderError, Ended, struct.error):
                if kind == FrameKind.DATA:
                    job.write(data)
                elif kind == FrameKind.END:
                    job.end_input()
                elif kind == FrameKind.RESIZE and job.has_terminal:
                    job.resize(*SIZE.unpack(data))
                elif kind == FrameKind.SIGNAL and data.isalnum():
                    self.ask(exec_scripts.send_signal_script(data.decode()))
