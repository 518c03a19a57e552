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
    DATA_BYTES_MAX,
    LOOK_S,
    SIZE,
    FrameKind,
    framed,
    has_left,
)
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.disk import Disk
from cluster_reconciler.executors.providers.docker.engine.api import Engine, Frames, start_exec
from cluster_reconciler.executors.providers.docker.engine.connection import (
    ANSWER_S,
    EngineConnection,
    is_ready,
)
from cluster_reconciler.executors.providers.docker.scripts import exec as exec_scripts
from cluster_reconciler.executors.providers.docker.scripts import node as node_scripts
from cluster_reconciler.executors.providers.docker.supervisor.shell import ContainerShell

ASK_S = 0.5
"""The seconds between checks whether an `exec` command in a container is still running."""
STDERR_BYTES_MAX = 4096
REST_BYTES_MAX = 16 * 1024 * 1024
"""The maximum bytes of a finished `exec` command's output that are buffered for a slow client.

The engine drops output that is not read soon after the exit.  This size is enough for all output
that can still be in transit.
"""
_LATER = BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError


class Exec:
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
            with suppress(*_LATER):
                self._early = response.fp.read1(DATA_BYTES_MAX)  # It came with the headers.

    def output(self) -> Iterator[tuple[FrameKind, bytes]]:
        """Yield the program's output in chunks, each marked as stdout (DATA) or STDERR.

        While the program is silent, empty chunks are yielded so that the caller can do periodic
        work.
        """
        frames = Frames()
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
            except _LATER:
                is_ready(self._socket, selectors.EVENT_WRITE, LOOK_S)

    def end_input(self) -> None:
        """Close the program's standard input, or send Ctrl-D if it has a terminal."""
        if self.has_terminal:
            self.write(b"\x04")
        else:
            # The TLS socket's own `shutdown` would also stop reading.
            socket.socket.shutdown(self._socket, socket.SHUT_WR)

    def resize(self, rows: int, columns: int) -> None:
        """Set the size of the program's terminal."""
        self._engine.call(f"POST {self._url}/resize?h={rows}&w={columns}", seconds=ANSWER_S)

    def code(self) -> int:
        """Return the program's exit code.  Call this after its output has ended."""
        end = monotonic() + ANSWER_S
        while (state := self._engine.call(f"GET {self._url}/json", seconds=ANSWER_S))["Running"]:
            if monotonic() > end:
                raise ConnectionError("the engine has closed it")
            sleep(0.01)
        return int(state["ExitCode"] or 0) & 0xFF

    def _receive(self) -> bytes | None:
        for is_last in (False, True):
            try:
                with self._turn:
                    return self._socket.recv(DATA_BYTES_MAX)
            except _LATER:
                if not is_last:
                    is_ready(self._socket, selectors.EVENT_READ, LOOK_S)
            except ConnectionResetError:  # It has left some input unread.
                return b""
        return None


class Reaper:
    """Runs one `exec` command in a container.  A separate shell there cleans up the command's
    processes afterwards.

    Methods raise Ended, ProviderError, OSError or HTTPException.
    """

    def __init__(self, disk: Disk, client: Client, stack: ExitStack) -> None:
        """Start the shell in the container that cleans up after the `exec` command.  Closing
        `stack` ends that shell, which then signals the command to stop.
        """
        self.has_sent = False
        """Whether the `exec` command has produced any output for the client."""
        self._disk, self._client, self._stack = disk, client, stack
        self._key, self._asking = secrets.token_hex(8), threading.Lock()
        self._has_left = False
        self._asked_at, self._unsent, self._room = monotonic(), bytearray(), 0
        # It runs last, when a slow client holds up nothing else.
        stack.callback(client.connection.sendall, self._unsent)
        exec_id = disk.engine.new_exec(disk.container["Id"])
        connection = stack.enter_context(disk.engine.connection())
        try:
            self._shell = ContainerShell(connection, exec_id, str, math.inf)
            self.ask(exec_scripts.guard(self._key))
        except (ConnectionError, Ended):
            raise ProviderError("its command is just being stopped", advice="try again") from None

    def ask(self, code: str) -> str:
        """Run shell code in the container, and return its answer.  Thread-safe.

        The code runs in the helper shell that later cleans up after the `exec` command.  Raises
        Ended if that shell has exited.
        """
        with self._asking:
            with suppress(ConnectionError):
                if not self._has_left and (answer := self._shell.ask(code)) != exec_scripts.LEAVES:
                    return answer
            self._has_left = True
        raise Ended

    def owner(self) -> tuple[int, int]:
        """Return the uid and gid of the container's user."""
        uid, gid, *_ = self.ask(node_scripts.USER).split()
        return int(uid), int(gid)

    def run(self, code: str, terminal: Terminal | None) -> int:
        """Run the script `code` in the container, relaying the user's input and the script's
        output.  Return its exit code.
        """
        job = self._start(code, exec_scripts.OUTLIVE_CLIENT, has_terminal=bool(terminal))
        if terminal:
            with suppress(ProviderError):  # It may have ended already.
                job.resize(terminal.rows, terminal.columns)
        return self._attend(job, lambda: self._pass_on_frames(job), None)

    def run_quietly(self, code: str, pieces: Iterator[bytes] | None = None) -> tuple[int, str]:
        """Run the shell script `code` in the container, capturing its standard error instead of
        showing it to the client.  Return the exit code and the first part of that text.

        Standard input comes from `pieces`, or from the client if that is None.
        """
        job, stderr = self._start(code, has_terminal=False), bytearray()

        def feed() -> None:
            with suppress(OSError, Ended):
                for piece in self._client.input() if pieces is None else pieces:
                    job.write(piece)
                job.end_input()

        return self._attend(job, feed, stderr), stderr.decode("utf-8", "surrogateescape")

    def _start(self, code: str, *settings: str, has_terminal: bool) -> Exec:
        engine = self._disk.engine
        self.ask("\n".join([*settings, exec_scripts.give(self._key, code)]))
        words = ["/bin/sh", "-c", f". {exec_scripts.job_file(self._key)}"]
        exec_id = engine.new_exec(self._disk.container["Id"], words, has_terminal=has_terminal)
        connection = self._stack.enter_context(engine.connection())
        return Exec(engine, connection, exec_id, has_terminal=has_terminal)

    def _attend(self, job: Exec, feed: Callable[[], None], stderr: bytearray | None) -> int:
        threading.Thread(target=feed, name="exec-input", daemon=True).start()
        unsent, client = self._unsent, self._client.connection
        for kind, data in job.output():
            if kind == FrameKind.STDERR and stderr is not None:
                stderr += data[: STDERR_BYTES_MAX - len(stderr)]
            elif data:
                unsent += framed(kind, data)
                self.has_sent = True
            self._look()
            while unsent:
                with suppress(BlockingIOError):
                    del unsent[: client.send(unsent, socket.MSG_DONTWAIT)]
                if len(unsent) <= self._room:
                    break
                is_ready(client, selectors.EVENT_WRITE, LOOK_S)
                self._look()
        code = job.code()
        try:
            self.ask(exec_scripts.HANG_UP)
        except Ended:
            if code > 128:
                raise
        return code

    def _look(self) -> None:
        if has_left(self._client.connection):
            raise Ended
        if monotonic() > self._asked_at + ASK_S:
            try:
                if self.ask(exec_scripts.HAS_ENDED):
                    self._room = REST_BYTES_MAX
                    self.ask(exec_scripts.HANG_UP)
            except TimeoutError:  # The network stalls, or the engine waits for us to read.
                self._room = REST_BYTES_MAX
            self._asked_at = monotonic()

    def _pass_on_frames(self, job: Exec) -> None:
        for kind, data in self._client.frames:
            with suppress(OSError, ProviderError, Ended, struct.error):  # A command need not read.
                if kind == FrameKind.DATA:
                    job.write(data)
                elif kind == FrameKind.END:
                    job.end_input()
                elif kind == FrameKind.RESIZE and job.has_terminal:
                    job.resize(*SIZE.unpack(data))
                elif kind == FrameKind.SIGNAL and data.isalnum():
                    self.ask(exec_scripts.signal(data.decode()))
