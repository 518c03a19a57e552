"""Stores a job's numbered output lines on its machine's disk, for a slow or absent reader.

    FOLDER/spool.N    pieces from position N on, each as "POSITION STREAM NUMBER BYTES", a line end,
                      and its text

The first few files and the last two are kept.  The files outlast the keeper, until the next life
begins.
"""

from __future__ import annotations

import os
from collections import deque
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.recent_output import PIECE_BYTES, OutputChunk
from cluster_reconciler.executors.node.machine import names_in, open_descriptor

PART_COST, FIRST_PARTS, LAST_PARTS = 4 * 1024 * 1024, 8, 2
"""The size limit of each file that stores a job's printed output, counted as bytes plus a fixed
overhead per line.

Only the oldest `FIRST_PARTS` and the newest `LAST_PARTS` files are kept.  The reconciler keeps the
same amount of output.
"""
SPOOL_COST = PART_COST * (FIRST_PARTS + LAST_PARTS)
READ_BYTES = 512 * 1024
"""The size of one read from a job's stored output.  It is large enough for any single record."""
_PREFIX = "spool."


def _spool_file_numbers(folder: str) -> list[int]:
    """Return the sorted numbers of the files in which the job's output is saved."""
    ends = (name[len(_PREFIX) :] for name in names_in(folder) if name.startswith(_PREFIX))
    return sorted(int(end) for end in ends if end.isdecimal())


def _spool_file_path(folder: str, part: int) -> str:
    """Return the path of the file that stores a job's printed output from line `part` on."""
    return os.path.join(folder, f"{_PREFIX}{part}")


def remove_spool(folder: str) -> None:
    """Delete the stdout and stderr that a node's previous command saved in `folder`.

    The next command numbers its lines from 0 again, so the old lines would be confused with its
    own.
    """
    for part in _spool_file_numbers(folder):
        with suppress(OSError):
            os.unlink(_spool_file_path(folder, part))


class Spool:
    """Saves a job's stdout and stderr on its machine's disk, so that a slow or absent reconciler
    can read them later.  Lines are dropped while the disk is full.
    """

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._descriptor: int | None = None
        self._size = self._cost = 0

    def add(self, piece: OutputChunk) -> None:
        """Append lines of the job's output to the files on disk.  The lines are dropped if the
        write fails.
        """
        text = piece.text.encode()
        data = b"%d %b %d %d\n" % (piece.begin, piece.stream.encode(), piece.number, len(text))
        data += text
        with suppress(OSError):
            if self._descriptor is None or self._cost >= PART_COST:
                self._descriptor = self._open_next_file(piece.begin)
            if os.pwrite(self._descriptor, data, self._size) < len(data):
                os.ftruncate(self._descriptor, self._size)
            else:
                self._size += len(data)
                self._cost += piece.cost

    def _open_next_file(self, position: int) -> int:
        """Start a new file for the job's printed output from line `position` on, and return its
        descriptor.  Delete all but the first and the last few of these files.
        """
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        descriptor = os.open(_spool_file_path(self._folder, position), flags, 0o600)
        with suppress(OSError):
            if self._descriptor is not None:
                os.close(self._descriptor)
            for part in _spool_file_numbers(self._folder)[FIRST_PARTS:-LAST_PARTS]:
                os.unlink(_spool_file_path(self._folder, part))
        self._size = self._cost = 0
        return descriptor


class SpoolReader:
    """Reads a job's stdout and stderr back from the files that `Spool` writes, even while they
    grow.  It only reads forward.
    """

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._part = self._offset = 0
        self._pieces: deque[OutputChunk] = deque()

    def next_chunk(self, position: int) -> OutputChunk | None:
        """Read the next batch of the job's saved output, starting at line number `position`.  If
        that line has been dropped, start at the next one available.  Return None if there are no
        more lines.
        """
        while self._pieces or self._read_more(position):
            if self._pieces[0].end > position:
                return self._pieces[0].from_position(position)
            self._pieces.popleft()
        return None

    def _read_more(self, position: int) -> bool:
        """Load more saved output for line `position` onwards, and return whether there was any."""
        parts = _spool_file_numbers(self._folder)
        first = max([self._part, *(part for part in parts if part <= position)])
        for part in (part for part in parts if part >= first):
            if part != self._part:
                self._part, self._offset = part, 0
            # Skip an unreadable or malformed file, which the node's command may have damaged.
            with suppress(OSError, ValueError), open_descriptor(
                _spool_file_path(self._folder, part)
            ) as file:
                self._parse(os.pread(file, READ_BYTES, self._offset))
            if self._pieces:
                return True
        return False

    def _parse(self, data: bytes) -> None:
        """Parse `data` from a file of saved job output, and queue its lines.  Short batches of
        lines are merged, so that fewer messages have to be sent.
        """
        pieces, at = self._pieces, 0
        while start := data.find(b"\n", at) + 1:
            begin, stream, number, size = data[at:start].decode().split()
            end = start + int(size)
            if not start <= end <= len(data):
                return
            text = data[start:end].decode()
            lines = text.count("\n") + 1
            piece = OutputChunk(int(begin), int(begin) + lines, stream, int(number), text)
            last = pieces[-1] if pieces and len(pieces[-1].text) < PIECE_BYTES else None
            if last is not None and (last.end, last.stream) == (piece.begin, stream):
                pieces[-1] = last.joined_with(piece)
            else:
                pieces.append(piece)
            self._offset, at = self._offset + end - at, end
