"""Splits a node's output into lines, and masks the secrets in it.

Output is handled in pieces as it is read, not line by line, so that millions of lines cost little.
"""

from __future__ import annotations

import os
import re
import stat
import time
from contextlib import suppress

from cluster_reconciler.executors.node.loop import NEVER, Loop

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterable

LINE_BYTES_MAX = 64 * 1024
READ_BYTES = 16 * 1024
READS_MAX = 64
"""The maximum number of consecutive reads from a pipe, since a process may write endlessly."""
DRAINED_MAX = READS_MAX * READ_BYTES
UNFINISHED_S = 1.0
"""The seconds after which a line without a newline is shown, and shown again if it has changed."""
TAIL_EVERY_S = 0.25
MARK_BYTES = 64
"""How many of the bytes last read from a file are compared to detect that it was rewritten."""
BUFFER_BYTES_MIN = 1024
"""A chunk of this size may be a program's full output buffer, which can end within a number."""

ESCAPE = r"\x1b\[[0-?]*[ -/]*[@-~]"
_CUT_NUMBER = rb"\d(?:[.,]|[eE][+-]?)?$"
_HALF_NUMBER = rb"\d(?:\.|[eE][+-]?)$"
_LABEL_BYTES = 200
_REST_OF_NUMBER = r"^[.,]?(?:[eE]?[+-]?\d[\d.]*)+"


def as_terminal_shows(line: str) -> str:
    """Return the line as a terminal shows it: without colours, and with carriage returns and
    backspaces applied.

    Unlike a terminal, blank the rest of an overwritten number, or 0.5 over 0.125 would read 0.525.
    """
    shown, column, is_redrawn = "", 0, False
    for part in re.split(f"(\r|\b+|{ESCAPE})", line):
        if part == "\r":
            column, is_redrawn = 0, True
        elif part.startswith("\b"):
            column = max(0, column - len(part))
        elif not part.startswith("\x1b["):
            rest = shown[column + len(part) :]
            if is_redrawn and part[-1:].isalnum():
                rest = re.sub(_REST_OF_NUMBER, lambda old: " " * len(old[0]), rest)
            shown = shown[:column] + part + rest
            column += len(part)
        elif part.endswith("K"):  # ESC[2K erases the whole line; ESC[K erases from the cursor on.
            shown = "" if part == "\x1b[2K" else shown[:column]
    return shown


class SecretMask:
    """Hides a node's secrets in its output.  Neither the secrets nor the output have to be
    UTF-8."""

    def __init__(self, secrets: list[str]) -> None:
        self._secrets: list[bytes] = []
        self.add(secrets)

    def add(self, secrets: Iterable[str]) -> None:
        """Hide these secrets too, from now on."""
        self._secrets = sorted({*self._secrets, *map(os.fsencode, secrets)}, key=len, reverse=True)

    def __call__(self, data: bytes) -> bytes:
        """Return the data with each secret replaced by `***`."""
        for secret in self._secrets:
            data = data.replace(secret, b"***")
        return data

    def text(self, text: str) -> str:
        """Return the text with each secret replaced by `***`."""
        return self(text.encode("utf-8", "surrogateescape")).decode("utf-8", "replace")

    def split(self, data: bytes) -> tuple[bytes, bytes]:
        """Split output into a part that is safe to show, with secrets masked, and a tail that must
        be held back because it may be the beginning of a secret.
        """
        cut, line = len(data), data.rfind(b"\n") + 1
        for secret in self._secrets:
            at = data.find(secret[0], max(line, len(data) - len(secret) + 1))
            while 0 <= at < cut and not secret.startswith(data[at:]):
                at = data.find(secret[0], at + 1)
            cut = cut if at < 0 else min(cut, at)
        # If the cut falls inside a complete secret, move it to that secret's start.  Otherwise
        # neither half would be masked.
        if cut < len(data):
            matches = re.finditer(b"|".join(map(re.escape, self._secrets)), data)
            cut = next(
                (match.start() for match in matches if match.start() < cut < match.end()), cut
            )
        return self(data[:cut]), data[cut:]


class LineSplitter:
    """Splits the output of one pipe or file into lines, redacts secrets, and passes the lines to
    callbacks.
    """

    def __init__(self, mask: SecretMask) -> None:
        self.raw: list[Callable[[bytes], None]] = []
        """Callbacks that receive each chunk of output unchanged."""
        self.masked: list[Callable[[bytes], None]] = []
        """Callbacks that receive each chunk of output with its secrets masked."""
        self.whole: list[Callable[[str], None]] = []
        """Callbacks that receive one or more masked lines, without the final newline."""
        self.is_redrawn = False
        """Whether the latest line of output is one that overwrites itself, like a progress bar."""
        self._mask = mask
        self._withheld = self._unfinished = self._shown = b""
        self._show_at = NEVER
        self._ends_in_cut_number = False
        self._is_cut_off = False
        """Whether the output stops within a number, exactly at the end of a full buffer."""

    def feed(self, data: bytes) -> None:
        """Mask the secrets in the next chunk of a command's output, and pass its complete lines to
        the callbacks.
        """
        for call in self.raw:
            call(data)
        if data:
            ending = _CUT_NUMBER if len(data) >= BUFFER_BYTES_MIN else _HALF_NUMBER
            self._ends_in_cut_number = bool(re.search(ending, data[-3:].rpartition(b"\n")[2]))
            self._is_cut_off = self._ends_in_cut_number and not len(data) % BUFFER_BYTES_MIN
        masked, self._withheld = self._mask.split(self._withheld + data)
        self._split_and_emit(masked)

    def flush_last_line(self) -> None:
        """Flush the last line at the end of the output, even if it has no newline."""
        withheld, self._withheld = self._withheld, b""
        # The program probably died before flushing its buffer, so its last number may be truncated,
        # such as "0.1" for "0.15".  Mark that line as unfinished instead of complete.
        if self._is_cut_off:
            self._split_and_emit(self._mask(withheld))
            self.emit_unfinished_line()
            self._unfinished = self._shown = b""
            for call in self.masked:
                call(b"\n")
        elif withheld or self._unfinished:
            self._split_and_emit(self._mask(withheld) + b"\n")

    def tick(self, now: float) -> float:
        """Pass on a line that still lacks its newline, if it has waited long enough.  Return the
        seconds until this should be called again.
        """
        if now >= self._show_at:
            self.emit_unfinished_line(may_change=True)
        return self._show_at - now

    def emit_unfinished_line(self, *, may_change: bool = False) -> None:
        """Pass on the current line of output without waiting for its newline.  Do nothing if the
        same text was already passed on.

        `may_change` means that more output may follow.  A line with a carriage return is then
        flagged as a progress bar that will be redrawn.  So is a line that may end within a number.
        """
        if self._unfinished != self._shown:
            is_open = b"\r" in self._unfinished or self._ends_in_cut_number
            self._emit(self._unfinished, is_redrawn=is_open if may_change else self._is_cut_off)
        self._show_at, self._shown = NEVER, self._unfinished

    def _split_and_emit(self, masked: bytes) -> None:
        """Pass the complete lines in a chunk of output to the callbacks, and buffer the unfinished
        rest.  The chunk's secrets must already be masked.
        """
        for call in self.masked:
            call(masked)
        data = self._unfinished + masked
        while len(data) > LINE_BYTES_MAX and b"\n" not in data[: LINE_BYTES_MAX + 1]:
            data = self._cut_long_line(data)
        if b"\n" in data:
            if self._shown and not self.is_redrawn and data.startswith(self._shown + b"\n"):
                data = data[len(self._shown) + 1 :]
            self._show_at, self._shown = NEVER, b""
        lines, end, self._unfinished = data.rpartition(b"\n")
        if end:
            self._emit(lines)
        if self._unfinished != self._shown:
            self._show_at = min(self._show_at, time.monotonic() + UNFINISHED_S)

    def _cut_long_line(self, data: bytes) -> bytes:
        """Shorten the overlong first line of the buffered output `data`, and return what stays
        buffered.

        For a progress bar, it is usually enough to drop the overwritten text.  Otherwise the first
        `LINE_BYTES_MAX` bytes are passed on as a line of their own, or fewer if that cuts a number.
        """
        if (end := data.rfind(b"\r", 0, LINE_BYTES_MAX)) > 0:
            shown = self._render_line(data[:end].decode("utf-8", "replace")).encode()
            if len(shown) < end // 2:
                return shown + data[end:]
        end = LINE_BYTES_MAX
        # Do not cut within a number, which may be a metric.  Cut earlier, so that the number and
        # its label stay on one line.
        if re.search(_CUT_NUMBER, data[end - 3 : end]):
            end -= _LABEL_BYTES
            earlier_numbers = re.match(rb".*\d[,;]?\s", data[end:LINE_BYTES_MAX])
            end += earlier_numbers.end() if earlier_numbers else 0
        self._emit(data[:end])
        return data[end:]

    def _emit(self, lines: bytes, *, is_redrawn: bool = False) -> None:
        """Decode the output `lines`, prepare them for display, and pass them to the callbacks.
        `is_redrawn` marks a line that may still change, such as a progress bar.
        """
        self.is_redrawn = is_redrawn
        text = lines.replace(b"\r\n", b"\n").rstrip(b"\r").decode("utf-8", "replace")
        if "\r" in text or "\b" in text or "\x1b" in text:
            text = "\n".join(map(self._render_line, text.split("\n")))
        for call in self.whole:
            call(text)

    def _render_line(self, line: str) -> str:
        """Prepare an output line with control characters for display.

        A line that only has colours is returned as is.  A line with carriage returns or backspaces
        is reduced to the plain text that a terminal would show, with secrets redacted.

        That is also done if colour codes fall inside a secret, as when `grep` highlights part of
        it, because the usual redaction misses such a secret.
        """
        plain = as_terminal_shows(line)
        masked = self._mask.text(plain)
        return masked if "\r" in line or "\b" in line or masked != plain else line


class Pipe:
    """Feeds a command's output from a pipe to a line splitter as it arrives, without blocking."""

    def __init__(self, loop: Loop, descriptor: int, lines: LineSplitter) -> None:
        self._loop = loop
        self._descriptor: int | None = descriptor
        self._lines = lines
        os.set_blocking(descriptor, False)
        loop.watch(descriptor, self._read)
        loop.ticks.append(lines.tick)

    def _read(self) -> bool:
        """Read from the pipe once, and return whether more data may be available."""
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
        """Read the data that is in the pipe now, and show the last line even if it is
        unfinished."""
        for _ in range(READS_MAX):
            if not self._read():
                break
        self._lines.emit_unfinished_line()

    def close(self) -> None:
        """Close the pipe.  May be called again."""
        if self._descriptor is not None:
            self._lines.flush_last_line()
            self._loop.ticks.remove(self._lines.tick)
            self._loop.forget(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = None


class FileTail:
    """Follows a growing file, like `tail -F`.  The file may be missing at first, truncated or
    replaced.
    """

    def __init__(
        self,
        loop: Loop,
        path: str,
        lines: LineSplitter,
        *,
        from_end: bool = False,
        drained_max: int = DRAINED_MAX,
    ) -> None:
        """Start following the file, and read its existing content unless `from_end` is set.

        `drained_max` limits the bytes that one call of `drain` reads.
        """
        self._path, self._drained_max = path, drained_max
        self._lines = lines
        self._descriptor: int | None = None
        self._position, self._mark = 0, b""
        self._older_ns: int | None = None
        """The file's mtime when following began, used to detect that the file was rewritten with
        the same size.  None once new data has been read.
        """
        loop.ticks += [lines.tick, self._tick]
        if from_end:
            with suppress(OSError):
                descriptor = self._current_descriptor()
                self._position = end = os.lseek(descriptor, 0, os.SEEK_END)
                self._mark = os.pread(descriptor, min(end, MARK_BYTES), max(0, end - MARK_BYTES))
        self.drain()
        with suppress(OSError):
            self._older_ns = os.stat(path).st_mtime_ns

    def drain(self) -> None:
        """Catch up with the followed file now, passing on all the lines not yet read.

        If the backlog is too large, skip to its last part, since that is where an error message
        would be.
        """
        with suppress(OSError):
            descriptor = self._current_descriptor()
            begin = os.fstat(descriptor).st_size - self._drained_max
            if begin > self._position:
                begin += os.pread(descriptor, READ_BYTES, begin).find(b"\n") + 1
                self._lines.feed(b"\n[keeper] %d bytes are left out\n" % (begin - self._position))
                self._position, self._mark = os.lseek(descriptor, begin, os.SEEK_SET), b""
            for _ in range(self._drained_max // READ_BYTES):
                if not self._read(descriptor):
                    break
        self._lines.emit_unfinished_line()

    def _tick(self, _now: float) -> float:
        """Read new data from the followed file, and return the seconds until the next read.

        Each call reads only one chunk, so that a fast-growing file cannot delay heartbeats.
        """
        # The file may be missing or unreadable now; the next tick tries again.
        with suppress(OSError):
            if self._read(self._current_descriptor()):
                return 0.0
        return TAIL_EVERY_S

    def _current_descriptor(self) -> int:
        """Return an open descriptor for the followed file, handling rotation like `tail -F`.

        If a new file has taken over the path, keep returning the old one until it has been read to
        its end.
        """
        if (old := self._descriptor) is not None:
            known = os.fstat(old)
            if stat.S_ISREG(known.st_mode) and self._was_rewritten(old, known):
                self._position, self._mark = os.lseek(old, 0, os.SEEK_SET), b""
            if self._position < known.st_size or os.path.samestat(known, os.stat(self._path)):
                return old
        self._descriptor = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK)
        self._position, self._mark = 0, b""
        if old is not None:
            os.close(old)
        return self._descriptor

    def _was_rewritten(self, descriptor: int, known: os.stat_result) -> bool:
        """Return whether the followed file was overwritten rather than appended to, and so must be
        read from the start.  `known` is its current `stat`.

        This also notices a file that was overwritten with the same text, as can happen when a node
        restarts.
        """
        if known.st_size == self._position and self._older_ns not in (None, known.st_mtime_ns):
            # A new mtime with the same size can also mean that an append is still in progress.
            # Seek with SEEK_HOLE, which blocks until that write ends, and then check the size
            # again.
            with suppress(OSError):
                os.lseek(descriptor, 0, os.SEEK_HOLE)
            os.lseek(descriptor, self._position, os.SEEK_SET)
            if os.fstat(descriptor).st_size == self._position:
                return True
        return os.pread(descriptor, len(self._mark), self._position - len(self._mark)) != self._mark

    def _read(self, descriptor: int) -> bool:
        """Pass the followed file's next chunk to the line splitter.  Return False at its end."""
        if data := os.read(descriptor, READ_BYTES):
            self._position += len(data)
            self._mark, self._older_ns = (self._mark + data)[-MARK_BYTES:], None
            self._lines.feed(data)
        return bool(data)
