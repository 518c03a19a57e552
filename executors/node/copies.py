"""Packs and unpacks the tar streams of `cp`, for Docker, plug-ins and earlier releases.  See also
`sync.py`.

The stream's first member is the path that the user named, and all other members are inside it.
Modes, times, hard links and holes are kept.  A link that was named is followed; links in a folder
stay links.  Functions raise OSError.
"""

from __future__ import annotations

import io
import os
import stat
import tarfile
from typing import IO, Callable, Iterator

from cluster_reconciler.executors.node.globs import parts_of
from cluster_reconciler.executors.node.sync import (
    CONTENTS,
    PAGE_BYTES_MAX,
    PARTIAL,
    TOP,
    UNSIZED_BYTES_MAX,
    destination_of,
    listed,
    name_of,
    replacing,
    to_its_end,
    why,
)
from cluster_reconciler.executors.node.trees.delivery import is_folder, make_bare, write_file
from cluster_reconciler.executors.node.trees.listing import PIECE_BYTES, BadStream, Checker, Entry
from cluster_reconciler.executors.node.trees.stream import Room, stamp
from cluster_reconciler.executors.node.trees.tar import END, TarStream, entry_of, member_of

__all__ = ["CONTENTS", "PARTIAL", "UNSIZED_BYTES_MAX", "Packed", "name_of", "unpack", "why"]


class Packed:
    """Packs a file or folder into a tar stream, which is read by iterating over this object.

    Sockets, pipes and devices in a folder are skipped, and so is a file that a running node deletes
    before it is read.
    """

    def __init__(self, path: str, progress: Callable[[int], object] = int) -> None:
        self.files = self.size = 0
        """The progress of the tar stream: `files` counts the files packed so far, and `size` their
        bytes.
        """
        self._progress, self._path, self._name = progress, path, name_of(path)
        self._entries = listed(path, self._name).entries

    def __iter__(self) -> Iterator[bytes]:
        """Yield the tar stream in pieces of at most `PIECE_BYTES` bytes."""
        buffer = bytearray()
        for piece in self._pieces():
            buffer += piece
            while len(buffer) >= PIECE_BYTES:
                yield bytes(buffer[:PIECE_BYTES])
                del buffer[:PIECE_BYTES]
        if buffer:
            yield bytes(buffer)

    def _full(self, entry: Entry) -> str:
        return self._path + entry.path[len(self._name) :]

    def _pieces(self) -> Iterator[bytes]:
        gone: set[str] = set()
        for entry in self._entries:
            if stat.S_ISDIR(entry.mode):
                yield from member_of(entry._replace(mode=entry.mode | 0o700))
            elif stat.S_ISLNK(entry.mode) or (entry.link and entry.link not in gone):
                yield from member_of(entry)
                self.files += 1
            else:
                try:
                    with open(self._full(entry), "rb", buffering=0) as file:
                        yield from self._file(entry.path, file)
                except FileNotFoundError:
                    gone.add(entry.path)
        yield END

    def _file(self, name: str, file: IO[bytes]) -> Iterator[bytes]:
        """Yield the tar member for an open file.  The metadata is read from the descriptor, because
        a running node may replace the file at any time.
        """
        info = os.fstat(file.fileno())
        size = info.st_size
        if not info.st_blocks and size <= PAGE_BYTES_MAX:
            whole = to_its_end(file)
            file, size = io.BytesIO(whole), len(whole)
        entry = Entry(name, info.st_mode, size, info.st_mtime_ns)
        yield from member_of(entry, self._content(entry, file))
        self.files += 1

    def _content(self, entry: Entry, file: IO[bytes]) -> Iterator[tuple[int, bytes]]:
        offset = 0
        while offset < entry.size:
            if not (piece := file.read(min(PIECE_BYTES, entry.size - offset))):
                raise OSError(f"{self._full(entry)} has shrunk while it was read")
            yield offset, piece
            offset, self.size = offset + len(piece), self.size + len(piece)
            self._progress(self.size)


def unpack(
    pieces: Iterator[bytes],
    target: str,
    name: str | None = None,
    progress: Callable[[int], object] = int,
) -> tuple[int, int]:
    """Extract a tar stream that holds one file or folder.  Return the number of files and their
    total size in bytes.

    As with `cp -r`, the copy goes inside `target` if that is a folder, and is otherwise created as
    `target`.  Existing folders are merged.

    If the stream is untrusted, pass the copy's `name`, so that the stream cannot choose it.
    Nothing can then be written outside the copy, even through a symbolic link.
    """
    stream = TarStream(pieces)
    try:
        members = stream.members()
        if (top := next(members, None)) is None:
            raise BadStream("the archive is empty")
        destination = destination_of(target, name or name_of(top.name), of_folder=top.isdir())
        copy = _Copy(destination, top, progress)
        copy.add(top, stream)
        for member in members:
            copy.add(member, stream)
        copy.finish()
    except BadStream as error:
        raise OSError(str(error)) from error
    for _ in pieces:  # The sender may still have an error to report.
        pass
    return copy.files, copy.size


class _Copy:
    def __init__(
        self, destination: str, top: tarfile.TarInfo, progress: Callable[[int], object]
    ) -> None:
        self.files = self.size = 0
        self._destination, self._top, self._progress = destination, parts_of(top.name), progress
        self._checker, self._room = Checker(), Room()
        self._made: list[tuple[str, Entry]] = []

    def add(self, member: tarfile.TarInfo, stream: TarStream) -> None:
        first = self._path(member.linkname) if member.islnk() else ""
        if (entry := entry_of(member, self._path(member.name), first)) is None:
            return
        if entry.path == TOP and entry.link:
            raise BadStream(f"the archive has a link that cannot be made: {member.name!r}")
        try:
            self._checker.add(entry)
        except BadStream as error:
            raise BadStream(f"the archive is refused: {error}") from error
        full = self._full(entry.path)
        if not member.isdir():
            with replacing(full) as new:
                self._make(entry, new, stream)
            self.files += 1
        elif not os.path.lexists(full):
            self._room.take(full.rstrip("/"), 0)
            os.mkdir(full, 0o700)
            self._made.append((full, entry._replace(mode=entry.mode | 0o700)))
        elif not is_folder(full):  # Nothing replaces a folder, so none becomes a link later.
            raise OSError(f"{full} is in the way of a folder; remove it, or copy elsewhere")

    def finish(self) -> None:
        for full, entry in reversed(self._made):
            stamp(full, entry)

    def _path(self, name: str) -> str:
        parts = parts_of(name)
        if parts[: len(self._top)] != self._top:
            raise BadStream(f"the archive has {name[:200]!r}, which is outside what was asked for")
        return "/".join([TOP, *parts[len(self._top) :]])

    def _full(self, path: str) -> str:
        return self._destination + path[len(TOP) :]

    def _make(self, entry: Entry, new: str, stream: TarStream) -> None:
        self._room.take(new, entry.size)
        first = self._full(entry.link)
        if not entry.link:
            write_file(entry, stream.data(self._count), new)
        elif stat.S_ISREG(entry.mode) and os.path.islink(first):  # The disk ignores case.
            raise BadStream(f"the archive has a link that cannot be made: {entry.path!r}")
        else:
            make_bare(entry, new, first)

    def _count(self, size: int) -> None:
        self.size += size
        self._progress(self.size)
