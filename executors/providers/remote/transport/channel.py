"""The streams of a program that reaches a machine, and the errors in starting such a program."""

import asyncio
import errno
import os
import re
import signal
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from enum import StrEnum
from typing import IO, Protocol, cast

from msgspec import Struct

from cluster_reconciler.executors.node.trees.listing import PIECE_BYTES
from cluster_reconciler.executors.node.trees.stream import enlarge_pipe
from cluster_reconciler.executors.picklable import PicklableError
from cluster_reconciler.executors.redaction.login_prompts import quote_prompt
from cluster_reconciler.executors.redaction.secret_references import mask
from cluster_reconciler.executors.support import shortages

ERRORS_BYTES_MAX = 64 * 1024
WIDENS_AFTER = 8
"""The number of large writes after which a program's stdin gets a larger pipe.  Linux limits the
total size of a user's pipes, so only transfers get one.
"""
EXIT_WAIT_S = 0.5
"""The seconds that a subprocess such as `ssh` gets to exit after its stdin is closed, before it is
killed.
"""
PING_S, PINGS_MAX = 2.0, 5
"""The seconds between pings, and how many may go unanswered before a connection counts as broken.
"""
PYTHON_START_S = 30.0


class ReachPhase(StrEnum):
    """The steps of reaching a machine, in order."""

    NAME = "name"
    CONNECTION = "connection"
    HOST_KEY = "host key"
    LOGIN = "login"
    PYTHON = "Python"


class Fault(PicklableError):
    """Raised when a machine cannot be reached.  The text gives the cause, and then what to do."""

    def __init__(
        self, phase: ReachPhase, text: str, *, lasts: bool = False, of_jump_host: bool = False
    ) -> None:
        """Create a connection error.  `lasts` means that retrying will not help until someone fixes
        the cause.  `of_jump_host` means that `text` already names the jump host that failed.
        """
        super().__init__(f"{phase}: {text}")
        self.phase, self.text, self.lasts = phase, text, lasts
        self.of_jump_host = of_jump_host


class ShortageFault(Fault, shortages.Shortage):
    """Raised when our side of a connection lacks processes, open files or memory."""


def shortage_fault(cause: str) -> ShortageFault:
    """Build the connection error for a shortage on this computer or its login host."""
    return ShortageFault(ReachPhase.CONNECTION, f"{cause}; raise `ulimit -n` and `ulimit -u`")


class Readable(Protocol):
    """An output stream of a program."""

    async def read(self, n: int, /) -> bytes:
        """Read up to `n` bytes.  Return no bytes at the end of the stream."""


async def _unknown_exit_code() -> None:
    return None


async def shell_exit_code(exited: Awaitable[int | None]) -> int | None:
    """Wait briefly for the exit code `exited`, and return it as a shell does: 128+N for signal N.

    Return None if the program runs on, or if the connection to it has ended.
    """
    with suppress(TimeoutError, Fault):
        async with asyncio.timeout(EXIT_WAIT_S):
            code = await exited
        return 128 - code if code is not None and code < 0 else code
    return None


class Channel(Struct, frozen=True):
    """The standard input, output and error streams of a program."""

    write: Callable[[bytes], None]
    stdout: Readable
    stderr: Readable
    drain: Callable[[], Awaitable[object]]
    """A function that waits until most of the written data has been sent."""
    exit_code: Callable[[], Awaitable[int | None]] = _unknown_exit_code
    """A function to call after `stdout` has ended.  It returns within `EXIT_WAIT_S`, with the exit
    code, 128+N for signal N, or None if the code is unknown.
    """
    connect_timeout: float = 0.0
    """The SSH host's `ConnectTimeout`.  It raises `PYTHON_START_S`, for slow login scripts."""


def environment_without(unset: str) -> dict[str, str]:
    """Return this process's environment without the variables whose names match the regex
    `unset`."""
    return {name: value for name, value in os.environ.items() if not re.fullmatch(unset, name)}


def masked_last_line(output: bytes, secrets: Sequence[str] = ()) -> str:
    """Return the last line of a program's output, shortened and with secrets masked.

    If that line belongs to a login prompt, return the quoted prompt.
    """
    text = mask(output.decode("utf-8", "replace"), secrets)
    return quote_prompt(text, has_ended=True) or text.strip().rpartition("\n")[2][:300]


def program_start_fault(program: str, number: int, host: str = "") -> Fault:
    """Build the connection error for a program that failed to start with errno `number`, on this
    computer or on `host`.
    """
    where = f" on {host}" if host else ""
    cause = f"`{program}` cannot be started{where}: {os.strerror(number)}"
    if number in shortages.ERRNOS:
        return shortage_fault(cause)
    advice = "install it, or give its path"
    if host:
        advice = "add its folder to the PATH that `ssh HOST COMMAND` has, as in ~/.bashrc"
    return Fault(ReachPhase.CONNECTION, f"{cause}; {advice}", lasts=True)


def python_start_fault(
    last_output: str | None, python: str, *, lasts: bool, waited: float
) -> Fault:
    """Build the connection error for a machine on which our Python helper program failed to start
    up.

    `last_output` is the last line that was printed, or None if the program has hung for `waited`
    seconds.  `python` is the interpreter that was tried.  `lasts` means that a retry will not help.
    """
    if last_output is None:
        advice = "see whether a login script waits for input, or needs a longer ConnectTimeout"
        return Fault(ReachPhase.PYTHON, f"no answer within {waited:g} s; {advice}")
    if re.search(f"needs Python|{re.escape(os.path.basename(python))}", last_output):
        advice = "install Python 3.8 or later there, or set `python` to its path"
        return Fault(ReachPhase.PYTHON, f"{last_output}; {advice}", lasts=lasts)
    advice = "check that the machine runs, and that this user can run commands there"
    if last_output.startswith("SyntaxError"):
        advice = "see whether a login script reads input"
    return Fault(
        ReachPhase.LOGIN, f"{last_output or 'it ended without a word'}; {advice}", lasts=lasts
    )


class OutputTail:
    """An output stream that keeps only its latest bytes, so that the writing program never
    blocks."""

    def __init__(self) -> None:
        self.unread, self.has_ended = b"", False
        self._changed = asyncio.Event()

    def feed(self, data: bytes) -> None:
        """Add a program's output to the buffer.  Empty `data` marks the end of the stream."""
        self.unread, self.has_ended = (self.unread + data)[-ERRORS_BYTES_MAX:], not data
        self._changed.set()

    async def read(self, n: int, /) -> bytes:
        """Read up to `n` bytes.  Return no bytes at the end of the stream."""
        while not (self.unread or self.has_ended):
            self._changed.clear()
            await self._changed.wait()
        data, self.unread = self.unread[:n], self.unread[n:]
        return data


class LocalProgram(asyncio.SubprocessProtocol):
    """A local subprocess whose exit is noticed even while other processes hold its pipes open."""

    process: asyncio.SubprocessTransport

    def __init__(self) -> None:
        self.stdout = asyncio.StreamReader()
        self.stderr = OutputTail()
        self.has_printed = self.has_exited = self._is_ending = False
        self._blocks = 0
        self._changed = asyncio.Event()
        self._is_writable = asyncio.Event()
        self._is_writable.set()

    def channel(self) -> Channel:
        """Return the program's standard streams."""
        return Channel(
            self._write_stdin,
            self.stdout,
            self.stderr,
            self._is_writable.wait,
            lambda: shell_exit_code(self.exit_code()),
        )

    def pipes(self) -> tuple[IO[bytes], IO[bytes]]:
        """Return our ends of the program's stdin and stdout pipes."""
        return self._stdin.get_extra_info("pipe"), self._stdout.get_extra_info("pipe")

    def close_input(self) -> None:
        """Close the program's stdin once the buffered data has been written."""
        self._stdin.close()

    async def exit_code(self) -> int:
        """Wait for the program to exit, and return its exit code."""
        await self.wait_until(lambda: self.has_exited, None)
        return self.process.get_returncode() or 0

    async def wait_until(self, condition: Callable[[], object], seconds: float | None) -> bool:
        """Wait up to `seconds` for `condition()` to become true, and return whether it did.  The
        condition is checked again when the program writes output or exits.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
        return bool(condition())

    async def end(self) -> None:
        """Close the program's stdin, and kill the program unless it exits soon."""
        self._is_ending = True
        self._stdin.close()
        self._stdout.resume_reading()
        try:
            await self.wait_until(lambda: self.has_exited, EXIT_WAIT_S)
        finally:
            try:
                if not self.has_exited:
                    with suppress(OSError):
                        os.killpg(self.process.get_pid(), signal.SIGKILL)
                    await self.wait_until(lambda: self.has_exited, EXIT_WAIT_S)
            finally:
                if self._stdin.get_write_buffer_size():
                    self._stdin.abort()
                self.process.close()

    def _write_stdin(self, data: bytes) -> None:
        # Drop writes to a closed pipe.  The reader of stdout notices that the program has ended.
        if not self._stdin.is_closing():
            if len(data) >= PIECE_BYTES:
                self._blocks += 1
                if self._blocks == WIDENS_AFTER:
                    enlarge_pipe(self.pipes()[0].fileno())
            self._stdin.write(data)

    # The remaining methods are callbacks of `asyncio.SubprocessProtocol`, which documents them.
    # ruff: noqa: D102

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.process = cast("asyncio.SubprocessTransport", transport)
        self._stdin = cast("asyncio.WriteTransport", self.process.get_pipe_transport(0))
        self._stdout = cast("asyncio.ReadTransport", self.process.get_pipe_transport(1))
        self.stdout.set_transport(self._stdout)

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if fd == 2:
            self.stderr.feed(data)
        elif not self._is_ending:
            self.has_printed = True
            self.stdout.feed_data(data)
        self._changed.set()

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:  # noqa: ARG002
        if fd == 0:
            self._is_writable.set()
        elif fd == 1:
            self.stdout.feed_eof()
        else:
            self.stderr.feed(b"")
        self._changed.set()

    def process_exited(self) -> None:
        self.has_exited = True
        self._changed.set()

    def pause_writing(self) -> None:
        self._is_writable.clear()

    def resume_writing(self) -> None:
        self._is_writable.set()


@asynccontextmanager
async def start_program(
    words: Sequence[str], environment: Mapping[str, str] | None = None
) -> AsyncIterator[LocalProgram]:
    """Start a local program, and end it when the block exits.  Raises Fault."""
    try:
        # In a new session, the program cannot prompt on our terminal, and Ctrl-C does not kill it.
        # We still need a program such as `ssh` after Ctrl-C, to stop the nodes.
        _, program = await asyncio.get_running_loop().subprocess_exec(
            LocalProgram, *words, env=environment, start_new_session=True
        )
    except OSError as error:
        raise program_start_fault(words[0], error.errno or 0) from error
    except RuntimeError as error:
        # Without pidfds, asyncio starts a thread for each child.
        if shortages.is_shortage(error):
            raise program_start_fault(words[0], errno.EAGAIN) from error
        raise
    try:
        yield program
    finally:
        await program.end()


@contextmanager
def start_watchdog() -> Iterator[int]:
    """Start a watchdog process, and yield a pipe to which the caller writes a process group id.

    The watchdog kills that group when the block exits or this process dies, unless the caller has
    written a second line.  Otherwise a program that waits for a host or a login would linger.
    """
    script = 'read -r group || exit; read -r _ || kill -s KILL -- "-$group"'
    with subprocess.Popen(
        ["/bin/sh", "-c", script],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as shell:
        assert shell.stdin, "the shell was started without a pipe for stdin"
        yield shell.stdin.fileno()
