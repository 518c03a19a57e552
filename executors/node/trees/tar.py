"""Writes and reads tar streams, for `cp`, container engines and plug-ins.

Holes in sparse files are sent as zeros, because the readers of earlier releases refuse sparse
members.
"""

from __future__ import annotations

import stat
import struct
import tarfile
from contextlib import suppress
from typing import Callable, Iterable, Iterator

from cluster_reconciler.executors.node.trees.listing import (
    PERMISSIONS,
    PIECE_BYTES,
    ZEROS,
    BadStream,
    Entry,
)

BLOCK = 512
END = bytes(2 * BLOCK)
HEADER_BYTES_MAX, HEADERS_MAX = 1024 * 1024, 8
HOLE_BYTES_MIN = 4096
_LONG = {tarfile.GNUTYPE_LONGNAME: "path", tarfile.GNUTYPE_LONGLINK: "linkpath"}
_HEADER = struct.Struct("100s8s16s12s12s8sc100s88sc166x")
"""The binary layout of a tar header: name, mode, owners, size, mtime, checksum, type, link target,
the format marker with further fields, and the first byte of the name prefix.

Common headers are handled with this struct, because `tarfile` would double the time per small file.
"""
_NAME_BYTES_MAX, _NUMBERS = 100, range(8**11)
_OWNERS, _BLANKS, _GNU, _POSIX = b"0000000\0" * 2, b" " * 8, tarfile.GNU_MAGIC, tarfile.POSIX_MAGIC


def encode_member(entry: Entry, pieces: Iterable[tuple[int, bytes]] = ()) -> Iterator[bytes]:
    """Yield the bytes that represent one file, folder or link in a tar archive.  `pieces` is the
    file's content as (offset, bytes) pairs.
    """
    (seconds, fraction), kind = divmod(entry.mtime_ns, 10**9), tarfile.REGTYPE
    if stat.S_ISDIR(entry.mode):
        kind = tarfile.DIRTYPE
    elif entry.link:
        kind = tarfile.SYMTYPE if stat.S_ISLNK(entry.mode) else tarfile.LNKTYPE
    if fraction and entry.mtime_ns > 0:
        record = b" mtime=%d.%09d\n" % (seconds, fraction)
        record = b"%d%s" % (len(record) + 2, record)
        yield _encode_header(Entry("PaxHeader", 0o644, len(record)), tarfile.XHDTYPE, 0)
        yield record.ljust(BLOCK, b"\0")
    yield _encode_header(entry, kind, seconds)
    end = 0
    for offset, piece in pieces:
        yield from _zeros(offset - end)
        yield piece
        end = offset + len(piece)
    yield from _zeros(entry.size - end + -entry.size % BLOCK)


def _encode_header(entry: Entry, kind: bytes, seconds: int) -> bytes:
    """Return the tar header for `entry`, with the type flag `kind` and the mtime `seconds`."""
    name, link = (text.encode("utf-8", "surrogateescape") for text in (entry.path, entry.link))
    mode, size = entry.mode & PERMISSIONS, entry.size
    if max(len(name), len(link)) < _NAME_BYTES_MAX and size in _NUMBERS and seconds in _NUMBERS:
        numbers = b"%07o" % mode, _OWNERS, b"%011o" % size, b"%011o" % seconds
        magic = _POSIX if kind == tarfile.XHDTYPE else _GNU
        block = _HEADER.pack(name, *numbers, _BLANKS, kind, link, magic, b"\0")
        return b"%s%06o\0 %s" % (block[:148], sum(block), block[156:])
    member = tarfile.TarInfo(entry.path)
    member.type, member.mode, member.linkname = kind, mode, entry.link
    member.size, member.mtime = size, seconds
    return member.tobuf(tarfile.GNU_FORMAT, "utf-8", "surrogateescape")


def _parse_header(block: bytes) -> tarfile.TarInfo:
    """Parse one tar header block.  Raises HeaderError and ValueError."""
    name, mode, _, size, seconds, checksum, kind, link, _, prefix = _HEADER.unpack(block)
    with suppress(ValueError):
        is_right = int(checksum.rstrip(b"\0 "), 8) == sum(block) - sum(checksum) + sum(_BLANKS)
        if is_right and kind in b"012x" and prefix == b"\0":
            member = tarfile.TarInfo(_decode_text_field(name))
            member.type, member.linkname = kind, _decode_text_field(link)
            member.mode, member.size, member.mtime = (
                int(field.rstrip(b"\0 "), 8) for field in (mode, size, seconds)
            )
            return member
    return tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")


def _decode_text_field(field: bytes) -> str:
    return field.partition(b"\0")[0].decode("utf-8", "surrogateescape")


def _zeros(size: int) -> Iterator[bytes]:
    """Yield `size` zero bytes, in chunks of at most `PIECE_BYTES`."""
    return (ZEROS[: size - done] for done in range(0, size, PIECE_BYTES))


def entry_from_tar_member(member: tarfile.TarInfo, path: str, first: str) -> Entry | None:
    """Convert a tar member to an `Entry` at `path`, or return None for a pipe or device.

    `first` is the target path if the member is a hard link.  The entry's content id (`key`) is left
    empty.
    """
    exact = member.pax_headers.get("mtime")
    mtime_ns = _parse_time_as_nanoseconds(exact) if exact else int(member.mtime) * 10**9
    mode = member.mode & PERMISSIONS
    if member.isreg():
        return Entry(path, stat.S_IFREG | mode, member.size, mtime_ns)
    if member.isdir():
        return Entry(path, stat.S_IFDIR | mode, 0, mtime_ns)
    if member.issym():
        return Entry(path, stat.S_IFLNK | mode, 0, mtime_ns, 0, member.linkname)
    return (
        Entry(path, stat.S_IFREG | mode, 0, mtime_ns, 0, first or ".") if member.islnk() else None
    )


def _parse_time_as_nanoseconds(text: str) -> int:
    seconds, _, fraction = text[:40].partition(".")
    return int(seconds + fraction[:9].ljust(9, "0"))


class TarStream:
    """Reads a tar stream from an untrusted source.

    The standard `tarfile` is unsafe for that: its memory use is unbounded, and it does not notice
    if a stream is cut off between two files.

    Methods raise BadStream for invalid data.  Exceptions from the input iterator propagate.
    """

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces, self._rest, self._unread = iter(pieces), memoryview(b""), 0

    def members(self) -> Iterator[tarfile.TarInfo]:
        """Yield each member of the archive, up to the end marker."""
        extended: dict[str, str] = {}
        headers = 0
        while any(block := self._read_exactly(BLOCK)):
            try:
                member = _parse_header(block)
                if member.type in {tarfile.XHDTYPE, tarfile.XGLTYPE, *_LONG}:
                    headers += 1
                    extended.update(self._read_extended_header(member, headers))
                    continue
                member.name = extended.get("path", member.name)
                member.linkname = extended.get("linkpath", member.linkname)
                member.size = int(extended.get("size", member.size))
                if "mtime" in extended:
                    _parse_time_as_nanoseconds(extended["mtime"])
                    member.pax_headers = {"mtime": extended["mtime"]}
            except (tarfile.HeaderError, ValueError) as error:
                raise BadStream(
                    f"cannot unpack the archive, because a tar header is damaged ({error})"
                ) from error
            if member.size < 0 or member.issparse():
                raise BadStream(
                    f"cannot unpack {member.name!r} from the archive: sparse files and "
                    "negative sizes are not supported"
                )
            extended = {}
            headers = 0
            size = member.size if member.isreg() else 0
            self._unread = size
            yield member
            for _ in self._read_pieces(self._unread + -size % BLOCK):
                pass

    def content(self) -> Iterator[memoryview]:
        """Yield the unread content of the archive's current file."""
        for piece in self._read_pieces(self._unread):
            self._unread -= len(piece)
            yield piece

    def sparse_content(self, progress: Callable[[int], object]) -> Iterator[tuple[int, bytes]]:
        """Yield the current member's content as pairs of offset and data, skipping long runs of
        zeros.

        `progress` is called with the size of each piece that is read.
        """
        offset = 0
        while piece := self.read(PIECE_BYTES):
            if len(piece) < HOLE_BYTES_MIN or not ZEROS.startswith(piece):
                yield offset, piece
            offset += len(piece)
            progress(len(piece))

    def read(self, size: int = -1, /) -> bytes:
        """Read up to `size` bytes of the archive's current file, like a file object."""
        size = size if 0 <= size < self._unread else self._unread
        self._unread -= size
        return self._read_exactly(size)

    def _read_extended_header(self, member: tarfile.TarInfo, number: int) -> dict[str, str]:
        """Read a pax or GNU tar header, and return the fields that it sets for the next file, such
        as a long path.  `number` counts that file's headers so far.
        """
        if number > HEADERS_MAX:
            raise ValueError(
                f"cannot unpack an archive with more than {HEADERS_MAX} tar headers for one file"
            )
        if not 0 <= member.size <= HEADER_BYTES_MAX:
            raise ValueError(
                f"cannot unpack an archive whose tar header has an invalid size of {member.size} "
                "bytes"
            )
        data = self._read_exactly(member.size + -member.size % BLOCK)[: member.size]
        if member.type in _LONG:
            return {_LONG[member.type]: data.rstrip(b"\0").decode("utf-8", "surrogateescape")}
        fields, start = {}, 0
        while start < len(data) and member.type == tarfile.XHDTYPE:
            blank = data.index(b" ", start)
            if (end := start + int(data[start:blank])) <= blank:
                raise ValueError("cannot unpack an archive whose tar header has an empty record")
            key, _, value = (
                data[blank + 1 : end - 1].decode("utf-8", "surrogateescape").partition("=")
            )
            if key in {"path", "linkpath", "size", "mtime"}:
                fields[key] = value
            start = end
        return fields

    def _read_exactly(self, size: int) -> bytes:
        if size > len(self._rest):
            return b"".join(self._read_pieces(size))
        piece, self._rest = self._rest[:size], self._rest[size:]
        return bytes(piece)

    def _read_pieces(self, size: int) -> Iterator[memoryview]:
        """Yield the archive's next `size` bytes in chunks.  Raises BadStream if it ends early."""
        while size:
            if not self._rest:
                if (more := next(self._pieces, None)) is None:
                    raise BadStream("the file transfer ended early; some files were not received")
                self._rest = memoryview(more)
            piece, self._rest = self._rest[:size], self._rest[size:]
            size -= len(piece)
            yield piece
