"""Stores a node's output in a log file for each stream, and in memory for the reconciler to read.

A job's output also goes into its spool (see `spool.py`).  All of these have a limited size.
Neither a full disk nor a slow reader makes the command wait.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from functools import partial

from cluster_reconciler.executors.node.keeper.recent_output import (
    REDRAWN,
    OutputChunk,
    RecentOutput,
)
from cluster_reconciler.executors.node.keeper.spool import Spool
from cluster_reconciler.executors.node.keeper.streams import LineSplitter, SecretMask
from cluster_reconciler.executors.node.machine import open_descriptor, read_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

    from cluster_reconciler.executors.node.protocol import OutputLines

STREAMS = ("stdout", "stderr")
KEEPER_LOG = "keeper.log"
"""The file that receives the standard error of a node's supervisor (keeper), not of its command."""
COUNTS_FILE = "lines"
"""The file that stores how many lines a node has printed to stdout and to stderr, so that the line
numbers continue after a restart.
"""
LOG_BYTES_MAX = 8 * 1024 * 1024
"""At this size a log is renamed to `.log.1`, and a new one begins."""


def encode_json_line(report: object) -> bytes:
    """Encode a message as one line of JSON."""
    return json.dumps(report).encode() + b"\n"


def output_report(piece: OutputChunk) -> OutputLines:
    """Build the message that carries these lines of a node's output to the reconciler."""
    return {
        "t": "output",
        "position": piece.begin,
        "stream": piece.stream,
        "number": piece.number,
        "text": piece.text,
    }


class Logs:
    """Collects one node's output in log files and in a memory buffer.  A job's output is also
    queued on disk (in its spool) for a slow or absent reconciler.
    """

    def __init__(
        self, folder: str, mask: SecretMask, warn: Callable[[str], None], *, is_job: bool = False
    ) -> None:
        self.recent = RecentOutput()
        self.readers: list[Callable[[str], None]] = []
        """Extra callbacks that receive the node's complete lines of output.  Add them before
        calling `new_line_splitter`, because earlier sources do not see them.
        """
        self._spool = Spool(folder) if is_job else None
        self._mask = mask
        self._counts: int | None = None
        self._has_files = self._continues = False
        self._files = {name: LogFile(os.path.join(folder, f"{name}.log"), warn) for name in STREAMS}

    def continue_line_numbers(self) -> None:
        """Continue numbering output lines from where the node's previous command stopped.  If the
        numbers started over, the reconciler would drop the new lines as duplicates.
        """
        self._continues = True
        with suppress(ValueError):
            self.recent.counts.update(zip(STREAMS, map(int, read_file(COUNTS_FILE, 64).split())))

    def make_files(self) -> None:
        """Create the log files while they are still empty, so that `tail -f` can open them and a
        full disk cannot prevent their creation later.
        """
        if not self._has_files:
            self._has_files = True
            for file in self._files.values():
                file.write(b"")
            with suppress(OSError):
                flags = os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK | os.O_NOFOLLOW
                self._counts = os.open(COUNTS_FILE, flags, 0o600) if self._continues else None
            self._save_line_counts()

    def _store_lines(self, stream: str, source: LineSplitter, text: str) -> None:
        """Queue printed lines for the reconciler in memory, and for a job also on disk."""
        self.make_files()
        piece = self.recent.add(stream, text + REDRAWN if source.is_redrawn else text)
        self._save_line_counts()
        if self._spool is not None:
            self._spool.add(piece)

    def _save_line_counts(self) -> None:
        """Save to a file how many lines the node has printed to stdout and to stderr.

        Call this before sending new lines to the reconciler.  Otherwise, after a crash, their line
        numbers could be given to other lines.  The file is overwritten in place, so this works on a
        full disk.
        """
        if self._counts is not None:
            with suppress(OSError):
                os.pwrite(self._counts, b"%20d %20d\n" % tuple(self.recent.counts.values()), 0)

    def new_line_splitter(self, stream: str) -> LineSplitter:
        """Return a new line splitter that logs the bytes fed to it as the node's "stdout" or
        "stderr", according to `stream`.
        """
        lines = LineSplitter(self._mask)
        lines.masked.append(self._files[stream].write)
        lines.whole += [partial(self._store_lines, stream, lines), *self.readers]
        return lines

    def note(self, text: str) -> None:
        """Add a message from the node's supervisor (keeper) to the node's standard error."""
        self.new_line_splitter("stderr").feed(f"[keeper] {text}\n".encode("utf-8", "replace"))

    def note_in_file(self, text: str) -> None:
        """Write a message from the node's supervisor (keeper) to `stderr.log` without sending it to
        the reconciler.  Use this for facts that are reported separately.
        """
        self._files["stderr"].write(f"[keeper] {text}\n".encode("utf-8", "replace"))


class LogFile:
    """A log file of limited size.  It is reopened for each write, so others may rename or delete
    it.
    """

    def __init__(self, path: str, warn: Callable[[str], None]) -> None:
        self._path, self._warn = path, warn
        self._missing = 0
        """The number of bytes lost to write errors since the last successful write."""

    def write(self, data: bytes) -> None:
        """Append `data` to the log, or drop it if the write fails.

        The first of a series of failures causes a warning.  Once writing works again, a line in the
        log says how many bytes are missing.
        """
        gap = b"\n[keeper] %d bytes are missing here\n" % self._missing if self._missing else b""
        try:
            self._append(gap + data)
            self._missing = 0
        except OSError as error:
            if data and not self._missing:
                name = os.path.basename(self._path)
                self._warn(
                    f"the log file {name} cannot be written: {error.strerror}; the node keeps "
                    "running"
                )
            self._missing += len(data)

    def _append(self, data: bytes) -> None:
        with suppress(FileNotFoundError):
            if os.stat(self._path).st_size + len(data) > LOG_BYTES_MAX:
                os.replace(self._path, f"{self._path}.1")
        write_file(self._path, data, os.O_APPEND)


def write_file(path: str, data: bytes, mode: int, *, sync: bool = False) -> None:
    """Write data to a file that only its owner may read.  `mode` has extra flags for `os.open`.

    Raises OSError instead of blocking if the node's command has replaced the file with a pipe.
    """
    with open_descriptor(path, os.O_WRONLY | os.O_CREAT | mode) as descriptor:
        while data:
            data = data[os.write(descriptor, data) :]
        if sync:
            os.fsync(descriptor)


def write_atomically(path: str, data: bytes, *, sync: bool = False) -> None:
    """Replace the file atomically.  Raises OSError."""
    write_file(f"{path}.new", data, os.O_TRUNC, sync=sync)
    os.replace(f"{path}.new", path)


def try_write_atomically(path: str, data: bytes) -> bool:
    """Replace the file atomically.  Return False if that fails, for example on a full disk."""
    with suppress(OSError):
        write_atomically(path, data)
        return True
    return False
