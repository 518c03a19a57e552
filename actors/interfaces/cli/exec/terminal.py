"""Connects the user's terminal and standard streams to a command in a node."""

import os
import select
import signal
import termios
import threading
import tty
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO
lazy from tempfile import TemporaryFile

from cluster_reconciler.actors.interfaces.cli.output import is_terminal_background_job
from cluster_reconciler.actors.interfaces.cli.signals import temporary_signal_handler
from cluster_reconciler.actors.runs.control.client.exec import PIECE_BYTES, start_daemon_thread
from cluster_reconciler.actors.system.descriptors import write_bytes
from cluster_reconciler.executors.inside import Terminal, Visit

STDIN, STDOUT, STDERR = 0, 1, 2


class HungUp(Exception):
    """The user has asked to disconnect, by typing `~.` at the start of a line."""


def is_foreground_terminal() -> bool:
    """Return whether stdin, stdout and stderr are terminals and this process is in the
    foreground.
    """
    return all(map(os.isatty, (STDIN, STDOUT, STDERR))) and not is_terminal_background_job(STDIN)


def terminal_size_and_type() -> Terminal:
    """Return the size and type of the user's terminal, with defaults if there is none."""
    name = os.environ.get("TERM", "")
    name = name if name and name.isprintable() else Terminal().name
    for descriptor in STDOUT, STDIN, STDERR:
        with suppress(OSError):
            if all(size := os.get_terminal_size(descriptor)):
                return Terminal(size.lines, size.columns, name)
    return Terminal(name=name)


@contextmanager
def forward_terminal_resizes(session: Visit, *, raw: bool) -> Iterator[None]:
    """During the block, report each resize of the user's terminal to the command on the node.

    With `raw`, the terminal is put in raw mode, so keys such as Ctrl-C become plain input.
    """

    def resize() -> None:
        """Send the current size of the user's terminal to the node."""
        with latest:
            now = terminal_size_and_type()
            session.resize(now.rows, now.columns)

    latest = threading.Lock()
    with ExitStack() as stack:
        # Resize on a thread, because the request can block behind input that the node has not read.
        stack.enter_context(
            temporary_signal_handler(signal.SIGWINCH, lambda _: start_daemon_thread(resize))
        )
        if raw:
            stack.callback(_restore_terminal_mode, termios.tcgetattr(STDIN))
            # TCSANOW keeps the input that the user has typed ahead.
            tty.setraw(STDIN, termios.TCSANOW)
        yield


def _restore_terminal_mode(mode: list[object]) -> None:
    # Ignore the error of a terminal that has been closed.
    with suppress(termios.error):
        termios.tcsetattr(STDIN, termios.TCSANOW, mode)  # type: ignore[arg-type]


def read_stdin_chunk() -> bytes:
    """Read the next chunk of stdin, waiting even if another program has made it non-blocking."""
    while True:
        try:
            return os.read(STDIN, PIECE_BYTES)
        except BlockingIOError:
            select.select([STDIN], [], [])


def handle_escape_keys(keys: Iterable[bytes]) -> Iterator[bytes]:
    """Pass keystrokes through, handling ssh's escape sequence for leaving a hung node.

    At the start of a line, `~.` raises HungUp, and `~~` sends one tilde.
    """
    is_at_start, holds_tilde = True, False
    for piece in keys:
        passed = bytearray()
        for key in piece:
            if holds_tilde and key == ord("."):
                raise HungUp
            if holds_tilde and key != ord("~"):
                passed += b"~"
            holds_tilde = is_at_start and key == ord("~")
            if not holds_tilde:
                passed.append(key)
            is_at_start = key in b"\r\n"
        if passed:
            yield bytes(passed)


class SharedStdin:
    """Lets several nodes each receive the whole of this process's standard input.

    Every iterator starts at the first byte, using a copy in a temporary file.  Data is passed on as
    it arrives, without waiting for end-of-file.
    """

    def __init__(self) -> None:
        self._spool: IO[bytes] | None = None
        self._size, self._has_ended, self._reading = 0, False, threading.Lock()

    def __iter__(self) -> Iterator[bytes]:
        at = 0
        while at < self._size or self._wait_for_data_after(at):
            assert self._spool is not None, "buffered input must have a spool file"
            piece = os.pread(self._spool.fileno(), min(PIECE_BYTES, self._size - at), at)
            at += len(piece)
            yield piece

    def _wait_for_data_after(self, at: int) -> bool:
        """Wait until stdin has data beyond the byte offset `at`, and return False if it ends first.

        New data is saved in a temporary file.
        """
        with self._reading:
            if at == self._size and not self._has_ended:
                if piece := read_stdin_chunk():
                    self._spool = self._spool or TemporaryFile(buffering=0)  # noqa: SIM115
                    write_bytes(self._spool.fileno(), piece)
                self._size, self._has_ended = self._size + len(piece), not piece
            return at < self._size

    def close(self) -> None:
        """Delete the temporary file that buffers the input."""
        if self._spool is not None:
            self._spool.close()
