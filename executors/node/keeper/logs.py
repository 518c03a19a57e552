"""Where a node's output goes: into a file for each stream, and into memory for whoever attaches.
That of a job also goes into its spool.

All have a limited size.  Neither a full disk nor a slow reader makes the command wait.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from functools import partial

from cluster_reconciler.executors.node.keeper.recent_output import REDRAWN, Piece, RecentOutput
from cluster_reconciler.executors.node.keeper.spool import Spool
from cluster_reconciler.executors.node.keeper.streams import Lines, Mask
from cluster_reconciler.executors.node.machine import opened, read_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

    from cluster_reconciler.executors.node.protocol import Output

STREAMS = ("stdout", "stderr")
KEEPER_LOG = "keeper.log"
"""The keeper's own standard error."""
COUNTS_FILE = "lines"
"""How many lines each stream has had in all lives so far."""
LOG_BYTES_MAX = 8 * 1024 * 1024
"""At this size a log is renamed to `.log.1`, and a new one begins."""


def encoded(report: object) -> bytes:
    """One line of the protocol."""
    return json.dumps(report).encode() + b"\n"


def report_of(piece: Piece) -> Output:
    """As the protocol has it."""
    return {
        "t": "output",
        "position": piece.begin,
        "stream": piece.stream,
        "number": piece.number,
        "text": piece.text,
    }


class Logs:
    """The output of one node."""

    def __init__(
        self, folder: str, mask: Mask, warn: Callable[[str], None], *, is_job: bool = False
    ) -> None:
        self.recent = RecentOutput()
        self.readers: list[Callable[[str], None]] = []
        """They get the lines of later sources too; see `Lines.whole`."""
        self._spool = Spool(folder) if is_job else None
        self._mask = mask
        self._counts: int | None = None
        self._has_files = self._continues = False
        self._files = {name: LogFile(os.path.join(folder, f"{name}.log"), warn) for name in STREAMS}

    def continue_numbers(self) -> None:
        """Number the lines on from those of earlier lives: a reader drops numbers that it knows."""
        self._continues = True
        with suppress(ValueError):
            self.recent.counts.update(zip(STREAMS, map(int, read_file(COUNTS_FILE, 64).split())))

    def make_files(self) -> None:
        """Before there is any output: for `tail -f`, and while the disk has room."""
        if not self._has_files:
            self._has_files = True
            for file in self._files.values():
                file.write(b"")
            with suppress(OSError):
                flags = os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK | os.O_NOFOLLOW
                self._counts = os.open(COUNTS_FILE, flags, 0o600) if self._continues else None
            self._save_counts()

    def _add(self, stream: str, source: Lines, text: str) -> None:
        self.make_files()
        piece = self.recent.add(stream, text + REDRAWN if source.is_redrawn else text)
        self._save_counts()
        if self._spool is not None:
            self._spool.add(piece)

    def _save_counts(self) -> None:
        """Before anybody reads the lines, since this process may be killed.  It writes in place,
        which works on a full disk."""
        if self._counts is not None:
            with suppress(OSError):
                os.pwrite(self._counts, b"%20d %20d\n" % tuple(self.recent.counts.values()), 0)

    def source(self, stream: str) -> Lines:
        """A new source of this stream's output."""
        lines = Lines(self._mask)
        lines.masked.append(self._files[stream].write)
        lines.whole += [partial(self._add, stream, lines), *self.readers]
        return lines

    def note(self, text: str) -> None:
        """A line of the keeper's own, on standard error."""
        self.source("stderr").feed(f"[keeper] {text}\n".encode("utf-8", "replace"))

    def note_in_file(self, text: str) -> None:
        """The same for what readers have been told in another way."""
        self._files["stderr"].write(f"[keeper] {text}\n".encode("utf-8", "replace"))


class LogFile:
    """A log of limited size.  It is opened for each piece, so others may rename or remove it."""

    def __init__(self, path: str, warn: Callable[[str], None]) -> None:
        self._path, self._warn = path, warn
        self._missing = 0
        """Bytes that could not be written since the last ones that could."""

    def write(self, data: bytes) -> None:
        """Append the data.  Warns once if that fails, and later marks the gap in the file."""
        gap = b"\n[keeper] %d bytes are missing here\n" % self._missing if self._missing else b""
        try:
            self._append(gap + data)
            self._missing = 0
        except OSError as error:
            if data and not self._missing:
                name = os.path.basename(self._path)
                self._warn(f"its {name} cannot be written: {error.strerror}; the node goes on")
            self._missing += len(data)

    def _append(self, data: bytes) -> None:
        with suppress(FileNotFoundError):
            if os.stat(self._path).st_size + len(data) > LOG_BYTES_MAX:
                os.replace(self._path, f"{self._path}.1")
        write_file(self._path, data, os.O_APPEND)


def write_file(path: str, data: bytes, mode: int, *, sync: bool = False) -> None:
    """Write to a file that only its owner may read.  Raises OSError, and does not wait, if the
    node's command has put a pipe in its place."""
    with opened(path, os.O_WRONLY | os.O_CREAT | mode) as descriptor:
        while data:
            data = data[os.write(descriptor, data) :]
        if sync:
            os.fsync(descriptor)


def write_anew(path: str, data: bytes, *, sync: bool = False) -> None:
    """Replace the file in one step.  Raises OSError."""
    write_file(f"{path}.new", data, os.O_TRUNC, sync=sync)
    os.replace(f"{path}.new", path)


def replace_file(path: str, data: bytes) -> bool:
    """The same; False if that fails, as on a full disk."""
    with suppress(OSError):
        write_anew(path, data)
        return True
    return False
