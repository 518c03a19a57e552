"""Reads a tar stream from a machine that is not trusted.

`tarfile` keeps every member in memory, reads headers of any size, and takes a stream that is cut
between two members for a complete one.  This reader does none of that.
"""

from __future__ import annotations

import tarfile
from typing import Iterable, Iterator

from cluster_reconciler.executors.node.files import BLOCK

HEADER_BYTES_MAX = 1024 * 1024
_LONG = {tarfile.GNUTYPE_LONGNAME: "path", tarfile.GNUTYPE_LONGLINK: "linkpath"}


class BadStream(Exception):
    """The stream is cut short, or is no tar."""


class TarStream:
    """Methods raise BadStream, and what the pieces raise."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces, self._rest, self._unread = iter(pieces), memoryview(b""), 0

    def members(self) -> Iterator[tarfile.TarInfo]:
        """Each member, up to the mark of the end."""
        extended: dict[str, str] = {}
        while any(block := b"".join(self._take(BLOCK))):
            try:
                member = tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
                if member.type in {tarfile.XHDTYPE, tarfile.XGLTYPE, *_LONG}:
                    extended.update(self._extension(member))
                    continue
                member.name = extended.get("path", member.name)
                member.linkname = extended.get("linkpath", member.linkname)
                member.size = int(extended.get("size", member.size))
            except (tarfile.HeaderError, ValueError) as error:
                raise BadStream(f"the archive is damaged ({error})") from error
            if member.size < 0 or member.issparse():
                raise BadStream(f"the archive has a member that cannot be read: {member.name!r}")
            extended, size = {}, member.size if member.isreg() else 0
            self._unread = size
            yield member
            for _ in self._take(self._unread + -size % BLOCK):
                pass

    def content(self) -> Iterator[memoryview]:
        """Of the latest member."""
        for piece in self._take(self._unread):
            self._unread -= len(piece)
            yield piece

    def read(self, size: int = -1, /) -> bytes:
        """So many bytes of that content, as from a file."""
        size = size if 0 <= size < self._unread else self._unread
        self._unread -= size
        return b"".join(self._take(size))

    def _extension(self, member: tarfile.TarInfo) -> dict[str, str]:
        if not 0 <= member.size <= HEADER_BYTES_MAX:
            raise ValueError(f"a header of {member.size} bytes")
        data = b"".join(self._take(member.size + -member.size % BLOCK))[: member.size]
        if member.type in _LONG:
            return {_LONG[member.type]: data.rstrip(b"\0").decode("utf-8", "surrogateescape")}
        found, start = {}, 0
        while start < len(data) and member.type == tarfile.XHDTYPE:
            blank = data.index(b" ", start)
            if (end := start + int(data[start:blank])) <= blank:
                raise ValueError("an empty record")
            key, _, value = (
                data[blank + 1 : end - 1].decode("utf-8", "surrogateescape").partition("=")
            )
            if key in {"path", "linkpath", "size"}:
                found[key] = value
            start = end
        return found

    def _take(self, size: int) -> Iterator[memoryview]:
        while size:
            if not self._rest:
                if (more := next(self._pieces, None)) is None:
                    raise BadStream("the transfer has ended early")
                self._rest = memoryview(more)
            piece, self._rest = self._rest[:size], self._rest[size:]
            size -= len(piece)
            yield piece
