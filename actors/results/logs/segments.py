"""Files of JSON lines with a bounded size, which others read while they grow.

The files are named `SERIES.PART`.  When a part is full, the writer starts the next one.  It keeps
the last two parts and, optionally, the first few.  No file is renamed, so a reader only needs to
remember its offset in each file.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from math import inf
from pathlib import Path

import msgspec

from cluster_reconciler.executors.providers.state_dir import private_opener

PIECE_BYTES = 32 * 1024
"""The number of bytes to read from a log file at once.  A read that stops inside a line continues
to the end of that line.
"""


def list_rotated_log_files(folder: Path | str) -> list[tuple[int, int]]:
    """List the folder's rotated log files, which are named `SERIES.PART`, as pairs of those two
    numbers, oldest first.
    """
    try:
        names = [name.partition(".") for name in os.listdir(folder)]
    except OSError:
        return []
    return sorted((int(a), int(b)) for a, _, b in names if a.isdecimal() and b.isdecimal())


def append_with_rotation(folder: Path, series: int, lines: list[bytes], size: int) -> None:
    """Append `lines` to a log that is split into the files `<series>.0`, `<series>.1`, and so on.

    A new file is started in `folder` whenever the latest file reaches `size` bytes.  Raises
    OSError.
    """
    part = max(
        (part for file_series, part in list_rotated_log_files(folder) if file_series == series),
        default=0,
    )
    free, left = size, lines[::-1]
    with suppress(FileNotFoundError):
        free -= (folder / f"{series}.{part}").stat().st_size
    while left:
        taken = []
        while left and free > 0:
            taken.append(left.pop())
            free -= len(taken[-1]) + 1
        append_to_rotated_log(folder, series, part, taken)
        part, free = part + 1, size


def append_to_rotated_log(
    folder: Path | str,
    series: int,
    part: int,
    lines: list[bytes],
    series_max: int = 1,
    first_parts: int = 0,
) -> None:
    """Append `lines` to the log file `<series>.<part>` in `folder`, and delete old log files.

    A series is one log, split into numbered parts.  For a node's output, `3.0` is the first part of
    the log of attempt 3.  The file is created even if `lines` is empty.

    All but the latest `series_max` series are deleted.  So is the middle of this series: only its
    first `first_parts` parts and its last two parts remain.  Raises OSError.
    """
    try:
        os.mkdir(folder, 0o700)
        is_first = True
    except FileExistsError:
        is_first = False
    data = b"\n".join([*lines, b""])
    file = private_opener(f"{folder}/{series}.{part}", os.O_RDWR | os.O_CREAT | os.O_APPEND)
    try:
        written = 0 if is_first else os.fstat(file).st_size
        if written and os.pread(file, 1, written - 1) != b"\n":
            # Start a new line, because a kill or a full disk has truncated the last one.
            data = b"\n" + data
        while data:
            data = data[os.write(file, data) :]
    finally:
        os.close(file)
    # Old log files need deleting only when a new file is added beside them.  That has not happened
    # if the folder is new (`is_first`), or if the file already had data (`written`).
    if is_first or written:
        return
    files = list_rotated_log_files(folder)
    kept = sorted({file_series for file_series, _ in files})[-series_max:]
    for file_series, file_part in files:
        if file_series not in kept or (
            file_series == series and first_parts <= file_part < part - 1
        ):
            os.unlink(f"{folder}/{file_series}.{file_part}")


class RotatedLogReader[T]:
    """Follows a folder of rotated JSON log files, returning each line once and skipping damaged
    lines.

    If the folder is renamed, update `folder` to keep reading.
    """

    def __init__(self, folder: Path, kind: type[T], first_series: int = 0) -> None:
        self.folder, self._decoder = folder, msgspec.json.Decoder(kind)
        self._first_series = first_series
        self.offsets: dict[tuple[int, int], int] = {}
        """The bytes read so far of each file, by the two numbers in the file's name."""
        self.last_series: float = inf

    def read(self) -> list[T]:
        """Return the decoded lines that were added since the last call."""
        return [line for _, _, lines in self.read_batches() for line in lines]

    def read_batches(
        self, find: Callable[[], Path] | None = None
    ) -> Iterator[tuple[int, int, list[T]]]:
        """Yield the log's unread lines in batches, as (file number, byte offset after the batch,
        lines).

        No file is held open between batches.  If the log's folder is renamed meanwhile, `find()` is
        called for its new path.

        So that a fast writer cannot keep this going forever, it stops at the end of the file that
        was newest at the start.  If rotation has deleted that file, the next file takes its place.
        """
        remaining = self._list_log_files(find)
        self.offsets = {key: self.offsets.get(key, 0) for key in remaining or self.offsets}
        last = max(remaining, default=(0, 0))
        while remaining:
            key, is_full = remaining[0], True
            try:
                while is_full:
                    lines, is_full = self._read_batch(key)
                    if lines:
                        yield key[1], self.offsets[key], lines
            except FileNotFoundError:
                folder = self.folder
                now = self._list_log_files(find)
                remaining = [
                    other
                    for other in now
                    if other > key or (other == key and self.folder != folder)
                ]
                continue
            except OSError:
                pass
            remaining = remaining[1:] if key < last else []

    def _list_log_files(self, find: Callable[[], Path] | None) -> list[tuple[int, int]]:
        """List the log files to read, oldest first.  The file `3.0` is given as (3, 0).

        If there are none, `find` is asked where the folder has moved.
        """
        files = list_rotated_log_files(self.folder)
        if not files and find is not None:
            self.folder = find()
            files = list_rotated_log_files(self.folder)
        return [key for key in files if self._first_series <= key[0] <= self.last_series]

    def _read_batch(self, key: tuple[int, int]) -> tuple[list[T], bool]:
        """Read and decode the next chunk of one log file.  Return (lines, whether to call again for
        more).

        `key` holds the two numbers in the file's name, such as (3, 0) for `3.0`.  Lines that cannot
        be decoded are skipped.
        """
        with open(self.folder / f"{key[0]}.{key[1]}", "rb") as file:
            file.seek(self.offsets.get(key, 0))
            data = file.read(PIECE_BYTES)
            is_full = len(data) == PIECE_BYTES
            if is_full:
                data += file.readline()
            *lines, unfinished = data.split(b"\n")
            self.offsets[key] = file.tell() - len(unfinished)
        decoded = []
        for line in lines:
            with suppress(ValueError, msgspec.DecodeError):
                decoded.append(self._decoder.decode(line))
        return decoded, is_full and not unfinished
