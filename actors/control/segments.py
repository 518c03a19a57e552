"""Files of JSON lines with a bounded size, which others read while they grow.

A folder has files `SERIES.PART`.  A full part is followed by the next, and the last two stay.  No
file is renamed, so a reader only needs to know how far it has read each.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from cluster_reconciler.actors.control.folder import private

T = TypeVar("T")


def parts(folder: Path) -> list[tuple[int, int]]:
    """Series and part of each file, oldest first."""
    try:
        names = [name.partition(".") for name in os.listdir(folder)]
    except OSError:
        return []
    return sorted((int(a), int(b)) for a, _, b in names if a.isdecimal() and b.isdecimal())


def append(folder: Path, series: int, lines: list[bytes], size: int, series_max: int = 1) -> None:
    """Add the lines.  The series exists afterwards, also without any.  Raises OSError."""
    folder.mkdir(0o700, exist_ok=True)
    part = max((part for one, part in parts(folder) if one == series), default=0)
    left = lines[::-1]
    while True:
        with open(folder / f"{series}.{part}", "a+b", opener=private) as file:
            written = file.tell()
            if written and os.pread(file.fileno(), 1, written - 1) != b"\n":
                file.write(b"\n")  # A kill or a full disk has cut the last line.
            while left and written < size:
                written += file.write(left.pop() + b"\n")
        if not left:
            break
        part += 1
    found = parts(folder)
    kept = sorted({one for one, _ in found})[-series_max:]
    for one, old in found:
        if one not in kept or (one == series and old < part - 1):
            (folder / f"{one}.{old}").unlink()


class Cursor(Generic[T]):
    """Reads each line of a folder once.  Damaged lines are skipped."""

    def __init__(self, folder: Path, kind: type[T]) -> None:
        self._folder, self._decoder = folder, msgspec.json.Decoder(kind)
        self._read: dict[tuple[int, int], int] = {}

    def read(self) -> list[T]:
        """The lines since the last call."""
        self._read = {key: self._read.get(key, 0) for key in parts(self._folder)}
        found = []
        for (series, part), position in self._read.items():
            with suppress(OSError), open(self._folder / f"{series}.{part}", "rb") as file:
                file.seek(position)
                *lines, unfinished = file.read().split(b"\n")
                self._read[series, part] = file.tell() - len(unfinished)
                for line in lines:
                    with suppress(ValueError, msgspec.DecodeError):
                        found.append(self._decoder.decode(line))
        return found
