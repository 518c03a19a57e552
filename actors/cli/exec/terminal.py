"""The user's terminal and standard streams, while a command in a node has them."""

import os
import select
import signal
import termios
import threading
import tty
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO

from cluster_reconciler.actors.cli.output import is_in_background, write_bytes
from cluster_reconciler.actors.cli.signals import handling
from cluster_reconciler.actors.control.client.exec import PIECE_BYTES, in_background
from cluster_reconciler.executors.inside import Terminal, Visit

STDIN, STDOUT, STDERR = 0, 1, 2


class HungUp(Exception):
    """The user has typed `~.` at the start of a line."""


def is_interactive() -> bool:
    """Whether all three streams are a terminal, so that nothing is lost by merging them."""
    return all(map(os.isatty, (STDIN, STDOUT, STDERR))) and not is_in_background(STDIN)


def description() -> Terminal:
    """Of the terminal that any of the streams is, or else a usual one."""
    name = os.environ.get("TERM", "")
    name = name if name and name.isprintable() else Terminal().name
    for descriptor in STDOUT, STDIN, STDERR:
        with suppress(OSError):
            if all(size := os.get_terminal_size(descriptor)):
                return Terminal(size.lines, size.columns, name)
    return Terminal(name=name)


@contextmanager
def attached(session: Visit, *, raw: bool) -> Iterator[None]:
    """Tell the session of each change of size.  `raw`: keys such as Ctrl-C become plain input."""

    def resize() -> None:
        with latest:
            now = description()
            session.resize(now.rows, now.columns)

    latest = threading.Lock()
    with ExitStack() as stack:
        # On a thread, because it waits behind input that the node has not read.
        stack.enter_context(handling(signal.SIGWINCH, lambda _: in_background(resize)))
        if raw:
            stack.callback(_restore, termios.tcgetattr(STDIN))
            tty.setraw(STDIN, termios.TCSANOW)  # What was typed ahead stays.
        yield


def _restore(mode: list[object]) -> None:
    with suppress(termios.error):  # The terminal is gone.
        termios.tcsetattr(STDIN, termios.TCSANOW, mode)  # type: ignore[arg-type]


def read_input() -> bytes:
    """The next piece, also if another program has made the stream non-blocking."""
    while True:
        try:
            return os.read(STDIN, PIECE_BYTES)
        except BlockingIOError:
            select.select([STDIN], [], [])


def with_escape(keys: Iterable[bytes]) -> Iterator[bytes]:
    """The way out of a node that hangs, as in ssh: `~.` at the start of a line raises HungUp, and
    `~~` there is one tilde."""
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


class SharedInput:
    """Gives each node all of standard input.  It reads only as far as the fastest node has come,
    so a pipe that stays open delays nobody."""

    def __init__(self) -> None:
        self._spool: IO[bytes] | None = None
        self._size, self._has_ended, self._reading = 0, False, threading.Lock()

    def __iter__(self) -> Iterator[bytes]:
        at = 0
        while at < self._size or self._grow(at):
            assert self._spool is not None, "there is input without a file"
            piece = os.pread(self._spool.fileno(), min(PIECE_BYTES, self._size - at), at)
            at += len(piece)
            yield piece

    def _grow(self, at: int) -> bool:
        """Whether there is input behind this place."""
        from tempfile import TemporaryFile  # noqa: PLC0415 - one node needs none

        with self._reading:
            if at == self._size and not self._has_ended:
                if piece := read_input():
                    self._spool = self._spool or TemporaryFile(buffering=0)  # noqa: SIM115
                    write_bytes(self._spool.fileno(), piece)
                self._size, self._has_ended = self._size + len(piece), not piece
            return at < self._size

    def close(self) -> None:
        """Remove the file."""
        if self._spool is not None:
            self._spool.close()
