"""Files of JSON lines with a bounded size, which others read while they grow.

The files are named `SERIES.PART`.  When a part is full, the writer starts the next one.  It keeps
the last two parts and, optionally, the first few.  No file is renamed, so a reader only needs to
remember its offset in each file.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from cluster_reconciler.actors.control.run_dir.folder import private

T = TypeVar("T")
PIECE_BYTES = 32 * 1024
"""The number of bytes to read from a log file at once.  A read that stops inside a line continues
to the end of that line.
"""


def parts(folder: Path) -> list[tuple[int, int]]:
    """List the folder's rotated log files, which are named `SERIES.PART`, as pairs of those two
    numbers, oldest first.
    """
    try:
        names = [name.partition(".") for name in os.listdir(folder)]
    except OSError:
        return []
    return sorted((int(a), int(b)) for a, _, b in names if a.isdecimal() and b.isdecimal())


def append(folder: Path, series: int, lines: list[bytes], size: int) -> None:
    """Append lines to the rotated log with the number `series`, starting a new file whenever one
    reaches `size` bytes.  Raises OSError.
    """
    part = max((part for file_series, part in parts(folder) if file_series == series), default=0)
    free, left = size, lines[::-1]
    with suppress(FileNotFoundError):
        free -= (folder / f"{series}.{part}").stat().st_size
    while left:
        taken = []
        while left and free > 0:
            taken.append(left.pop())
            free -= len(taken[-1]) + 1
        append_to_part(folder, series, part, taken)
        part, free = part + 1, size


def append_to_part(
    folder: Path,
    series: int,
    part: int,
    lines: list[bytes],
    series_max: int = 1,
    first_parts: int = 0,
) -> None:
    """Append lines to a rotated log, and delete its old files.  Raises OSError.

    The file is named `SERIES.PART`: in a node's log, `3.0` is the first file of attempt 3.  It is
    created even if there are no lines.

    Only the latest `series_max` series are kept.  The current series keeps its first `first_parts`
    files and its last two files.
    """
    try:
        os.mkdir(folder, 0o700)
        is_first = True
    except FileExistsError:
        is_first = False
    data = b"\n".join([*lines, b""])
    file = private(f"{folder}/{series}.{part}", os.O_RDWR | os.O_CREAT | os.O_APPEND)
    try:
        written = 0 if is_first else os.fstat(file).st_size
        if written and os.pread(file, 1, written - 1) != b"\n":
            data = b"\n" + data  # A kill or a full disk has cut the last line.
        while data:
            data = data[os.write(file, data) :]
    finally:
        os.close(file)
    if is_first:
        return
    files = parts(folder)
    kept = sorted({file_series for file_series, _ in files})[-series_max:]
    for file_series, file_part in files:
        if file_series not in kept or (
            file_series == series and first_parts <= file_part < part - 1
        ):
            (folder / f"{file_series}.{file_part}").unlink()


class Cursor(Generic[T]):
    """Follows a folder of rotated JSON log files, returning each line once and skipping damaged
    lines.

    If the folder is renamed, update `folder` to keep reading.
    """

    def __init__(self, folder: Path, kind: type[T], first_series: int = 0) -> None:
        self.folder, self._decoder = folder, msgspec.json.Decoder(kind)
        self._first_series = first_series
        self._read: dict[tuple[int, int], int] = {}

    def read(self) -> list[T]:
        """Return the decoded lines that were added since the last call."""
        return [line for _, _, lines in self.pieces() for line in lines]

    def pieces(self, find: Callable[[], Path] | None = None) -> Iterator[tuple[int, int, list[T]]]:
        """Yield the unread log lines in batches, as (file number, offset reached, lines).

        No file stays open between batches.  `find` locates the folder if it was renamed.

        Reading stops after the file that was newest when the call began, so that a fast writer
        cannot prolong the call forever.  If that file is deleted, reading stops after the next one.
        """
        remaining = self._parts(find)
        self._read = {key: self._read.get(key, 0) for key in remaining or self._read}
        last = max(remaining, default=(0, 0))
        while remaining:
            key, is_full = remaining[0], True
            try:
                while is_full:
                    lines, is_full = self._piece(key)
                    if lines:
                        yield key[1], self._read[key], lines
            except FileNotFoundError:
                folder = self.folder
                now = self._parts(find)
                remaining = [
                    other
                    for other in now
                    if other > key or (other == key and self.folder != folder)
                ]
                continue
            except OSError:
                pass
            remaining = remaining[1:] if key < last else []

    def _parts(self, find: Callable[[], Path] | None) -> list[tuple[int, int]]:
        files = parts(self.folder)
        if not files and find is not None:
            self.folder = find()
            files = parts(self.folder)
        return [key for key in files if key[0] >= self._first_series]

    def _piece(self, key: tuple[int, int]) -> tuple[list[T], bool]:
        """Return the next lines of the log file identified by `key`, and whether more may
        follow.
        """
        with open(self.folder / f"{key[0]}.{key[1]}", "rb") as file:
            file.seek(self._read.get(key, 0))
            data = file.read(PIECE_BYTES)
            is_full = len(data) == PIECE_BYTES
            if is_full:
                data += file.readline()
            *lines, unfinished = data.split(b"\n")
            self._read[key] = file.tell() - len(unfinished)
        decoded = []
        for line in lines:
            with suppress(ValueError, msgspec.DecodeError):
                decoded.append(self._decoder.decode(line))
        return decoded, is_full and not unfinished
