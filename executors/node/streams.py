"""Turns what a node prints into lines without its secrets.

Output is handled in pieces as it is read, not line by line, so that millions of lines cost little.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from typing import Callable

from cluster_reconciler.executors.node.loop import NEVER, Loop

LINE_BYTES_MAX = 64 * 1024
READ_BYTES = 16 * 1024
READS_MAX = 64
"""So many reads in a row at most, since a process may write without end."""
UNFINISHED_S = 1.0
"""A line without an end is shown after this time, and again when it has changed."""
TAIL_EVERY_S = 0.25

_ESCAPE = r"\x1b\[[0-?]*[ -/]*[@-~]"


def as_terminal_shows(line: str) -> str:
    """The line without colours.  After a carriage return, text replaces what was there."""
    shown = ""
    for part in line.split("\r"):
        text = re.sub(_ESCAPE, "", part)
        shown = text if re.search(r"\x1b\[[02]?K", part) else text + shown[len(text) :]
    return shown


class Mask:
    """The secrets of one node.  Neither they nor the output have to be UTF-8."""

    def __init__(self, secrets: list[str]) -> None:
        self._secrets = sorted(map(os.fsencode, secrets), key=len, reverse=True)

    def __call__(self, data: bytes) -> bytes:
        """The data with `***` for each secret."""
        for secret in self._secrets:
            data = data.replace(secret, b"***")
        return data

    def text(self, text: str) -> str:
        """The same for a text."""
        return self(text.encode("utf-8", "surrogateescape")).decode("utf-8", "replace")

    def split(self, data: bytes) -> tuple[bytes, bytes]:
        """What can be shown now, masked, and the end of the data if a secret may begin there."""
        cut, line = len(data), data.rfind(b"\n") + 1
        for secret in self._secrets:
            at = data.find(secret[0], max(line, len(data) - len(secret) + 1))
            while 0 <= at < cut and not secret.startswith(data[at:]):
                at = data.find(secret[0], at + 1)
            cut = cut if at < 0 else min(cut, at)
        if cut < len(data):  # The cut must not go through a secret that is complete.
            found = re.finditer(b"|".join(map(re.escape, self._secrets)), data)
            cut = next((one.start() for one in found if one.start() < cut < one.end()), cut)
        return self(data[:cut]), data[cut:]


class Lines:
    """The output of one pipe or file."""

    def __init__(self, mask: Mask) -> None:
        self.raw: list[Callable[[bytes], None]] = []
        """These get each piece as it was printed."""
        self.masked: list[Callable[[bytes], None]] = []
        """These get it without secrets."""
        self.whole: list[Callable[[str], None]] = []
        """These get one or more lines without secrets, and without the last line end."""
        self._mask = mask
        self._held = self._unfinished = self._shown = b""
        self._show_at = NEVER

    def feed(self, data: bytes) -> None:
        """Take the next piece."""
        for call in self.raw:
            call(data)
        masked, self._held = self._mask.split(self._held + data)
        self._take(masked)

    def end(self) -> None:
        """Nothing more comes: the last line needs no line end."""
        held, self._held = self._held, b""
        if held or self._unfinished:
            self._take(self._mask(held) + b"\n")

    def tick(self, now: float) -> float:
        """Show an unfinished line when its time has come."""
        if now >= self._show_at:
            self._show_at, self._shown = NEVER, self._unfinished
            self._tell(self._unfinished)
        return self._show_at - now

    def _take(self, masked: bytes) -> None:
        for call in self.masked:
            call(masked)
        data = self._unfinished + masked
        while len(data) > LINE_BYTES_MAX and b"\n" not in data[: LINE_BYTES_MAX + 1]:
            self._tell(data[:LINE_BYTES_MAX])
            data = data[LINE_BYTES_MAX:]
        if b"\n" in data:
            if self._shown and data.startswith(self._shown + b"\n"):
                data = data[len(self._shown) + 1 :]
            self._show_at, self._shown = NEVER, b""
        lines, end, self._unfinished = data.rpartition(b"\n")
        if end:
            self._tell(lines)
        if self._unfinished != self._shown:
            self._show_at = min(self._show_at, time.monotonic() + UNFINISHED_S)

    def _tell(self, lines: bytes) -> None:
        text = lines.replace(b"\r\n", b"\n").rstrip(b"\r").decode("utf-8", "replace")
        if "\r" in text:
            text = "\n".join(map(as_terminal_shows, text.split("\n")))
        for call in self.whole:
            call(text)


class Pipe:
    """Reads a pipe until its end."""

    def __init__(self, loop: Loop, descriptor: int, lines: Lines) -> None:
        self._loop = loop
        self._descriptor: int | None = descriptor
        self._lines = lines
        os.set_blocking(descriptor, False)
        loop.watch(descriptor, self._read)
        loop.ticks.append(lines.tick)

    def _read(self) -> bool:
        """Read once.  True if there may be more."""
        if self._descriptor is None:
            return False
        try:
            data = os.read(self._descriptor, READ_BYTES)
        except BlockingIOError:
            return False
        if data:
            self._lines.feed(data)
        else:
            self.close()
        return bool(data)

    def drain(self) -> None:
        """Read what is there now, with a last line that has no end."""
        for _ in range(READS_MAX):
            if not self._read():
                break
        self._lines.end()

    def close(self) -> None:
        """Close the pipe.  May be called again."""
        if self._descriptor is not None:
            self._lines.end()
            self._loop.ticks.remove(self._lines.tick)
            self._loop.forget(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = None


class Tail:
    """Reads a file that grows.  The file may be missing at first, cut or replaced."""

    def __init__(self, loop: Loop, path: str, lines: Lines) -> None:
        self._path = path
        self._lines = lines
        self._descriptor: int | None = None
        loop.ticks += [lines.tick, self._tick]

    def catch_up(self) -> None:
        """Read all that the file has now, but of a long one only the first MiB."""
        self.drain()
        if self._descriptor is not None:
            with suppress(OSError):
                os.lseek(self._descriptor, 0, os.SEEK_END)

    def drain(self) -> None:
        """Read what is there now, with a last line that has no end."""
        self._tick(0.0)
        self._lines.end()

    def _tick(self, _now: float) -> float:
        with suppress(OSError):  # Missing or not readable now; the next tick tries again.
            self._read_on()
            found, old = os.stat(self._path), self._descriptor
            if old is None or not os.path.samestat(found, os.fstat(old)):
                self._descriptor = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK)
                if old is not None:
                    os.close(old)
            elif found.st_size < os.lseek(old, 0, os.SEEK_CUR):
                os.lseek(old, 0, os.SEEK_SET)
            self._read_on()
        return TAIL_EVERY_S

    def _read_on(self) -> None:
        for _ in range(READS_MAX):
            if self._descriptor is None or not (data := os.read(self._descriptor, READ_BYTES)):
                return
            self._lines.feed(data)
