"""Lists a tree of files, reads their content, and encodes and validates such listings.

A list has each folder before what is in it.  Owners, devices, sockets, pipes and the setuid and
setgid bits are no part of a tree.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
import sys
from functools import lru_cache

from cluster_reconciler.executors.node.named_tuple import NamedTuple

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterable, Iterator, MutableMapping, Sequence

ENTRIES_MAX, NAMES_BYTES_MAX = 2_000_000, 200 * 10**6
"""The most files in one transfer, and the most bytes for all their paths, link targets and content
ids.  They are limited because the list of files is held in memory.
"""
NAME_BYTES_MAX, PATH_BYTES_MAX, DEPTH_MAX = 255, 3072, 128
"""The limits on a file name, a path and its depth.  The path limit leaves room for the destination
folder within Linux's 4096 bytes.
"""
SIZE_MAX = 2**50
PIECE_BYTES = 256 * 1024
PERMISSIONS = 0o1777
_FIELDS = struct.Struct("!IQqQHHB")
_TIME_MAX = 2**63 - 1
_CODEC, _ERRORS = sys.getfilesystemencoding(), sys.getfilesystemencodeerrors()
"""The codec settings of `os.fsencode`.  Calling `str.encode` directly is three times as fast."""
ZEROS = bytes(PIECE_BYTES)
ZEROS_IN_A_ROW_MAX = 1024
"""The maximum number of consecutive all-zero chunks that a file transfer skips.  The next one is
then sent, so that the receiver does not time out.
"""


class BadStream(Exception):
    """Raised when received data is truncated, damaged, or exceeds a limit."""


class TooLarge(BadStream):
    """Raised when a transfer would exceed a limit, such as that on the number of files."""


class Entry(NamedTuple):
    """One folder, file or symbolic link in a list of files to transfer."""

    path: str
    mode: int
    """The permission and file type bits, as in `st_mode`."""
    size: int = 0
    mtime_ns: int = 0
    holes: int = 0
    """The approximate number of bytes of a sparse file that take no disk space."""
    link: str = ""
    """The target of a symbolic link or, for a hard link, the path under which the same file was
    first listed.  It is "" for other entries.
    """
    key: str = ""
    """The identifier of a non-empty file's content.  Files with equal keys have equal bytes."""

    @property
    def mtime(self) -> float:
        """Return the modification time in seconds."""
        return self.mtime_ns / 10**9


class FileSource(NamedTuple):
    """A local file to read for a transfer: its path, and the `stat` values that show whether it has
    changed since it was listed.
    """

    path: str
    version: tuple[int, ...] = ()
    """The inode, size, mtime and ctime that the file must still have when it is read.  Trailing
    values may be left out, and are then not checked.
    """

    def check_unchanged(self, descriptor: int) -> None:
        """Raise Changed if the open file was modified after it was listed for the transfer.  Call
        this after each read.
        """
        if (
            self.version
            and version_from_stat(os.fstat(descriptor))[: len(self.version)] != self.version
        ):
            raise Changed(f"{self.path} has changed while it was read")


class Tree(NamedTuple):
    """A list of files and folders to transfer.  `sources` maps each file's content id (`Entry.key`)
    to the local file to read.
    """

    entries: list[Entry]
    sources: MutableMapping[str, FileSource]

    @property
    def size(self) -> int:
        """Return the total size of all files in bytes."""
        return sum(entry.size for entry in self.entries)


class Changed(OSError):
    """Raised when a file has changed since it was listed for a transfer.  Listing the files again
    may help.
    """


@lru_cache(maxsize=256)
def _intern_mode(mode: int) -> int:
    """Return a cached int equal to `mode`, so that files with the same mode share one object.  This
    cuts the memory of a file list by about 8%.
    """
    return mode


def version_from_stat(info: os.stat_result) -> tuple[int, ...]:
    """Return the file's inode, size, mtime and ctime, which together reveal a change of content."""
    return info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns


class TreeBuilder:
    """Collects local files, folders and links into a list for a transfer (a `Tree`).  Methods raise
    OSError.
    """

    def __init__(self, *, checks_ctime: bool = True) -> None:
        """Start an empty listing.  If `checks_ctime` is false, a change of only a file's ctime, as
        from a new hard link, does not count as a change of the file.
        """
        from hashlib import sha256  # noqa: PLC0415 - each keeper would carry it

        self.tree, self._hash, self._checks_ctime = Tree([], {}), sha256, checks_ctime
        self._first_names: dict[tuple[int, int], str] = {}

    def add(self, path: str, full: str, info: os.stat_result, *, is_shared: bool = False) -> None:
        """Add the local file `full` to the list of files to transfer, under the name `path`.

        A symbolic link is followed if `info` comes from `os.stat`, and kept as a link if it comes
        from `os.lstat`.  `is_shared` lists further names of this file as hard links to the first.
        """
        kind, size, holes, link, key = stat.S_IFMT(info.st_mode), 0, 0, "", ""
        if kind == stat.S_IFREG:
            if info.st_nlink > 1 or is_shared:
                first = self._first_names.setdefault((info.st_dev, info.st_ino), path)
                link = "" if first == path else first
            if info.st_size and not link:
                size, key = info.st_size, self._register_source(full, version_from_stat(info))
                holes = max(0, size - 512 * info.st_blocks)
        elif kind == stat.S_IFLNK:
            link = os.readlink(full)
        elif kind != stat.S_IFDIR:
            return
        mode = _intern_mode(kind | info.st_mode & PERMISSIONS)
        mtime_ns = max(-_TIME_MAX, min(info.st_mtime_ns, _TIME_MAX))
        self.tree.entries.append(Entry(path, mode, size, mtime_ns, holes, link, key))

    def _register_source(self, full: str, version: tuple[int, ...]) -> str:
        """Remember where to read the file `full`, and return a key that identifies its content."""
        key = self._hash(f"{version}{full}".encode(_CODEC, _ERRORS)).hexdigest()[:32]
        self.tree.sources[key] = FileSource(full, version if self._checks_ctime else version[:-1])
        return key


def read_file_pieces(
    entry: Entry, source: FileSource, start: int = 0
) -> Iterator[tuple[int, bytes]]:
    """Read the file `source` from offset `start`, and yield (offset, bytes) pairs.  Long runs of
    zeros are left out.

    If the file has been modified since it was listed, this raises `Changed` instead of yielding the
    new data.  It may also raise other OSErrors.
    """
    descriptor, skipped = os.open(source.path, os.O_RDONLY | os.O_NONBLOCK), 0
    try:
        while start < entry.size:
            begin, end = (
                _next_data_range(descriptor, start, entry) if entry.holes else (start, entry.size)
            )
            piece = os.pread(descriptor, min(PIECE_BYTES, end - begin), begin)
            source.check_unchanged(descriptor)
            if begin < end and not piece:
                raise Changed(f"{source.path} has changed while it was read")
            skipped = skipped + 1 if piece == ZEROS and skipped < ZEROS_IN_A_ROW_MAX else 0
            if piece and not skipped:
                yield begin, piece
            start = begin + len(piece)
    finally:
        os.close(descriptor)


def _next_data_range(descriptor: int, start: int, entry: Entry) -> tuple[int, int]:
    """Return the (start, end) offsets of the next part of a sparse file that is not a hole."""
    try:
        begin = min(os.lseek(descriptor, start, os.SEEK_DATA), entry.size)
        return begin, min(os.lseek(descriptor, begin, os.SEEK_HOLE), entry.size)
    except OSError as error:
        is_last_hole = error.errno == errno.ENXIO and os.fstat(descriptor).st_size >= entry.size
        return entry.size if is_last_hole else start, entry.size


def pack_entries(entries: Iterable[Entry]) -> Iterator[bytes]:
    """Encode a file list for sending, as one byte string per entry.  Raises OSError if a path is
    too long or too deeply nested.
    """
    for name, mode, size, mtime_ns, holes, target, key in entries:
        path, link = name.encode(_CODEC, _ERRORS), target.encode(_CODEC, _ERRORS)
        if why := why_too_long(path):
            raise OSError(f"{name[:200]} {why}; shorten it")
        fields = _FIELDS.pack(mode, size, mtime_ns, holes, len(path), len(link), len(key))
        yield fields + path + link + key.encode()


def listing_digest(entries: Iterable[Entry]) -> str:
    """Return a hash that identifies this list of files and their metadata."""
    from hashlib import sha256  # noqa: PLC0415 - as above

    total = sha256()
    for record in pack_entries(entries):
        total.update(record)
    return total.hexdigest()[:32]


def unpack_entries(blocks: Iterable[bytes]) -> list[Entry]:
    """Decode a list of files received from an untrusted sender.  No entry may be split across two
    blocks.

    Raises BadStream if the list is malformed or unsafe to unpack.
    """
    entries, checker = [], ListingValidator()
    for block in blocks:
        at = 0
        while at < len(block):
            if (start := at + _FIELDS.size) > len(block):
                raise BadStream("the file transfer failed: received a truncated file list")
            mode, size, mtime_ns, holes, of_path, of_link, of_key = _FIELDS.unpack_from(block, at)
            link_at = start + of_path
            key_at = link_at + of_link
            if (at := key_at + of_key) > len(block):
                raise BadStream("the file transfer failed: received a truncated file list")
            path = block[start:link_at].decode(_CODEC, _ERRORS)
            link = block[link_at:key_at].decode(_CODEC, _ERRORS)
            key = block[key_at:at].decode("latin-1")
            if bool(size) != (key.isascii() and key.isalnum()):
                raise BadStream(
                    "internal error in the file transfer: the listed size and content identifier "
                    f"of {path[:200]!r} do not agree"
                )
            entry = Entry(path, _intern_mode(mode), size, mtime_ns, holes, link, key)
            entries.append(entry)
            checker.add(entry)
    return entries


class ListingValidator:
    """Validates an untrusted list of files, so that unpacking them into an empty folder cannot
    write outside that folder.

    Each path must be unique, and its parent must be a listed folder, never a link.  Callers must
    still refuse to overwrite files, because a file system may treat two names, such as `a` and `A`,
    as equal.
    """

    def __init__(self) -> None:
        self._modes, self._bytes = {"": stat.S_IFDIR}, 0

    def add(self, entry: Entry) -> None:
        """Check the next entry of an untrusted file list.  Raise BadStream if it is unsafe to
        unpack, or if the list grows too large.
        """
        path = entry.path.encode(_CODEC, _ERRORS)
        self._bytes += len(path) + len(entry.link.encode(_CODEC, _ERRORS)) + len(entry.key)
        if len(self._modes) > ENTRIES_MAX or self._bytes > NAMES_BYTES_MAX:
            limits = f"{ENTRIES_MAX} files and {NAMES_BYTES_MAX // 10**6} MB of names"
            raise TooLarge(f"the transfer exceeds the limit of {limits}; put files into an archive")
        if why := self._rejection_reason(entry) or why_too_long(path):
            raise BadStream(f"{entry.path[:200]!r} {why}")
        self._modes[entry.path] = entry.mode

    def _rejection_reason(self, entry: Entry) -> str | None:
        """Return why this item of a received file list is unsafe to unpack, or None if it is
        safe.
        """
        above, slash, name = entry.path.rpartition("/")
        is_inside = stat.S_ISDIR(self._modes.get(above, 0)) and bool(above or not slash)
        if not is_inside or name in {"", ".", ".."} or "\0" in name:
            return "is outside the requested paths"
        if entry.path in self._modes:
            return "comes twice"
        return (
            None
            if self._is_well_formed(entry)
            else "is not a file, folder or link that can be made"
        )

    def _is_well_formed(self, entry: Entry) -> bool:
        """Return whether `entry` describes a file, folder or link with a valid size and target."""
        kind = entry.mode & ~PERMISSIONS
        if kind == stat.S_IFREG and not entry.link:
            return 0 <= entry.holes <= entry.size <= SIZE_MAX
        if entry.size or entry.holes:
            return False
        if kind == stat.S_IFLNK:
            return 0 < len(os.fsencode(entry.link)) < 4096 and "\0" not in entry.link
        if kind == stat.S_IFREG:
            return stat.S_ISREG(self._modes.get(entry.link, 0))
        return kind == stat.S_IFDIR and not entry.link


def why_too_long(path: bytes) -> str | None:
    """Return why `path` is too long or too deeply nested to transfer, or None if it is
    acceptable.
    """
    # Accept a short path at once.  With fewer than DEPTH_MAX bytes, it cannot exceed any limit
    # below.
    if len(path) < DEPTH_MAX:
        return None
    if len(path) > PATH_BYTES_MAX:
        return f"has a path of more than {PATH_BYTES_MAX} bytes"
    if path.count(b"/") >= DEPTH_MAX:
        return f"lies more than {DEPTH_MAX} folders deep"
    if len(path) - path.rfind(b"/") - 1 > NAME_BYTES_MAX:
        return f"has a name of more than {NAME_BYTES_MAX} bytes"
    return None


def disk_bytes_needed(entries: Sequence[Entry]) -> int:
    """Estimate the disk space that these files need, leaving out the holes of sparse files."""
    return sum(entry.size - entry.holes for entry in entries)
