"""Transfers a tree of files over a connection.  Each step is a section, which is a series of
blocks:

    sender                                       receiver
    `encode_section(pack_entries(entries))`  ->  `unpack_entries(reader.read_section())`
    `decode_wanted_files(...)`                    <-  `Receiver.request()`
    `encode_content(...)`                    ->  `Receiver.receive(...)`

The files on the receiver's disk are the only state.  After a break both sides begin again, and the
receiver asks for the rest of each file.  The receiver trusts nothing that it reads.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import sys
import time
import zlib
from contextlib import suppress

from cluster_reconciler.executors.node.trees.listing import (
    PERMISSIONS,
    PIECE_BYTES,
    BadStream,
    Changed,
    read_file_pieces,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterable, Iterator, Sequence

    from cluster_reconciler.executors.node.trees.listing import Entry, FileSource, Tree

    Read = Callable[[Entry, FileSource, int], Iterable["tuple[int, bytes]"]]

BLOCK_BYTES_MAX = 4 * PIECE_BYTES
RESERVE_BYTES = 100 * 10**6
"""The disk space that a transfer leaves free.  On a small disk it leaves 1 % instead."""
CHECK_BYTES = 16 * 1024 * 1024
REASON_BYTES_MAX = 500
_BLOCK, _WANT, _RECORD = struct.Struct("!BI"), struct.Struct("!IQ"), struct.Struct("!BIQI")
_PLAIN, _COMPRESSED, _END = range(3)
_DATA, _UNREADABLE, _CHANGED = range(3)
"""The types of record in a file transfer.  `_DATA` carries a chunk of a file.  `_UNREADABLE` and
`_CHANGED` say why a file cannot be sent.

A file is complete when a chunk ends at the file's size.  A sparse file that ends in a hole
therefore gets an empty last chunk.
"""
BEAT = _BLOCK.pack(_PLAIN, 0)
"""An empty block that may be sent between any two blocks as a heartbeat."""
END = _BLOCK.pack(_END, 0)
# The `fcntl` module of Python 3.8 lacks this constant.
_F_SETPIPE_SZ = 1031
_IF_POSSIBLE = suppress(OSError, OverflowError)


def encode_uncompressed_block(data: bytes) -> bytes:
    """Encode the data as one uncompressed block of a file transfer.  Unlike `encode_section`, this
    does not wait to collect more data.
    """
    return _BLOCK.pack(_PLAIN, len(data)) + data


def encode_section(records: Iterable[bytes]) -> Iterator[bytes]:
    """Batch the records into blocks for sending.  Yield each block, and finally an end marker.

    The caller must send each block before taking the next.  This generator times those pauses to
    estimate the connection's speed, and so to decide whether compression is worthwhile.
    """
    compressor, batch, size = _Compressor(), [], 0
    for record in records:
        batch.append(record)
        if (size := size + len(record)) >= PIECE_BYTES:
            yield from compressor.encode_block(batch)
            batch, size = [], 0
    if batch:
        yield from compressor.encode_block(batch)
    yield END


class _Compressor:
    """Compresses the blocks of a transfer, but only while compression saves more sending time than
    it takes.
    """

    def __init__(self) -> None:
        # Assume a slow connection until its speed has been measured.
        self._seconds, self._bytes = 0.1, 1e6
        self._rests = self._pause = 0

    def encode_block(self, records: list[bytes]) -> Iterator[bytes]:
        """Join the byte strings `records` into one block to send, compressed if that saves time.

        The block is yielded so that this method can time the sending, and so estimate the
        connection's speed.
        """
        begun, size = time.monotonic(), sum(map(len, records))
        kind, self._rests = _PLAIN, self._rests - 1
        if self._rests < 0:
            smaller = zlib.compress(b"".join(records), 1)
            saved = (size - len(smaller)) * self._seconds / self._bytes
            pays = saved > time.monotonic() - begun
            self._rests = self._pause = 0 if pays else min(2 * self._pause + 4, 256)
            if len(smaller) < size:
                kind, records, size = _COMPRESSED, [smaller], len(smaller)
        handed_over = time.monotonic()
        yield b"".join([_BLOCK.pack(kind, size), *records])
        self._seconds = 0.98 * self._seconds + time.monotonic() - handed_over
        self._bytes = 0.98 * self._bytes + size


class SectionReader:
    """Parses the bytes of a file transfer into sections, each a series of blocks up to an end
    marker.

    Methods raise BadStream, and pass on the errors of the input iterator.
    """

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces, self._rest = iter(pieces), memoryview(b"")

    def read_section(self) -> Iterator[bytes]:
        """Read the stream up to the next end marker, and yield the data of each block,
        decompressed.
        """
        while True:
            kind, size = _BLOCK.unpack(self._read_exactly(_BLOCK.size))
            if kind not in {_PLAIN, _COMPRESSED, _END} or size > BLOCK_BYTES_MAX:
                raise BadStream("the file transfer failed, because the received data is damaged")
            data = self._read_exactly(size)
            if kind == _END:
                return
            if data:
                yield data if kind == _PLAIN else _decompressed(data)

    def _read_exactly(self, size: int) -> bytes:
        parts = []
        while size:
            if not self._rest:
                if (more := next(self._pieces, None)) is None:
                    raise BadStream("the file transfer ended early; some files were not received")
                self._rest = memoryview(more)
            parts.append(self._rest[:size])
            self._rest, size = self._rest[size:], size - len(parts[-1])
        return b"".join(parts)


def _decompressed(data: bytes) -> bytes:
    decompressor = zlib.decompressobj()
    with suppress(zlib.error):
        plain = decompressor.decompress(data, BLOCK_BYTES_MAX)
        if decompressor.eof:
            return plain
    raise BadStream("the file transfer failed, because the received data has a damaged block")


def decode_wanted_files(blocks: Iterable[bytes], entries: Sequence[Entry]) -> dict[int, int]:
    """Decode the message that says which files the receiver of a transfer still needs.  Return
    {index in `entries`: offset to send from}.

    Raises BadStream.
    """
    wanted: dict[int, int] = {}
    for block in blocks:
        if len(block) % _WANT.size:
            raise BadStream("the file transfer failed: received a truncated request")
        for index, offset in _WANT.iter_unpack(block):
            if index in wanted or index >= len(entries) or offset >= entries[index].size:
                raise BadStream(
                    "internal error in the file transfer: the receiver requested a file that is "
                    "not in the list of offered files"
                )
            wanted[index] = offset
    return wanted


def encode_indexes(indexes: Iterable[int]) -> Iterator[bytes]:
    """Encode a message that selects files by their positions in a transfer's file list.
    `decode_wanted_files` decodes it.
    """
    return encode_section(_WANT.pack(index, 0) for index in indexes)


class Digest:
    """A running hash of a file's chunks and their offsets.  Two sparse files with equal content may
    get different hashes if their holes differ.
    """

    def __init__(self) -> None:
        from hashlib import sha256  # noqa: PLC0415 - each agent would load it

        self._hash = sha256()
        self.value = self._hash.digest

    def add(self, offset: int, piece: bytes) -> None:
        """Add the file's next piece to the hash.  Pieces must be added in order."""
        self._hash.update(struct.pack("!QI", offset, len(piece)))
        self._hash.update(piece)


def digest_of(pieces: Iterable[tuple[int, bytes]]) -> bytes | None:
    """Hash a file's content, given as (offset, bytes) pairs.  Return None if reading fails."""
    digest = Digest()
    try:
        for offset, piece in pieces:
            digest.add(offset, piece)
    except OSError:
        return None
    return digest.value()


def encode_digests(
    tree: Tree, indexes: Iterable[int], read: Read = read_file_pieces
) -> Iterator[bytes]:
    """Yield the encoded hash of each file in `tree` with one of these indexes, and then an end
    marker.

    An unreadable file gets a hash that matches nothing, so the receiver requests it, and the error
    is reported then.
    """
    for entry in (tree.entries[index] for index in indexes):
        yield encode_uncompressed_block(digest_of(read(entry, tree.sources[entry.key], 0)) or b"?")
    yield END


class TransferProgress:
    """Counts the files and bytes transferred so far, and the totals that have to be transferred.

    The holes of sparse files count as bytes.  Any thread may read the counters.
    """

    def __init__(self) -> None:
        self.files = self.files_total = self.size = self.size_total = 0

    def begin(self, entries: Sequence[Entry], wanted: dict[int, int]) -> None:
        """Initialize the file and byte counters for a transfer.

        `wanted` says what is left to send, as {index in `entries`: start offset}.  If the transfer
        is being resumed, the totals stay the same, and whatever is no longer wanted counts as done.
        """
        size = sum(entries[index].size - offset for index, offset in wanted.items())
        self.files_total = max(self.files_total, len(wanted))
        self.size_total = max(self.size_total, size)
        self.files, self.size = self.files_total - len(wanted), self.size_total - size


def encode_content(
    tree: Tree, wanted: dict[int, int], progress: TransferProgress, read: Read = read_file_pieces
) -> Iterator[bytes]:
    """Encode the content of the `wanted` files of `tree` for sending.

    `wanted` maps a file's index to the offset to start from.  An unreadable file is replaced by its
    error, and the rest are still sent.
    """

    records = _content_records(tree, wanted, progress, read)
    progress.begin(tree.entries, wanted)
    return encode_section(
        _RECORD.pack(kind, n, at, len(data)) + data for kind, n, at, data in records
    )


def _content_records(
    tree: Tree, wanted: dict[int, int], progress: TransferProgress, read: Read
) -> Iterator[_ContentRecord]:
    """Yield the messages that carry the data of the `wanted` files, or their read errors."""
    for index, position in wanted.items():
        entry, kind, reason, at = tree.entries[index], _DATA, b"", position
        try:
            for offset, piece in read(entry, tree.sources[entry.key], position):
                yield _DATA, index, offset, piece
                piece_end = offset + len(piece)
                progress.size += piece_end - at
                at = piece_end
        except OSError as error:
            kind = _CHANGED if isinstance(error, (Changed, FileNotFoundError)) else _UNREADABLE
            reason = os.fsencode(error.strerror or str(error))[-REASON_BYTES_MAX:]
        if at < entry.size:
            yield kind, index, entry.size, reason
        progress.files += 1
        progress.size += entry.size - at


class Receiver:
    """Writes the contents of incoming files into a folder, and can resume an interrupted transfer.

    It handles only files that have data.  The caller must create subfolders beforehand, and links
    afterwards.

    A file that already exists is taken for a partial download, and is appended to unchecked.  So
    the caller must first delete unrelated files, and files written before a reboot, which may be
    corrupt.

    A file's mtime is set when it is complete.  Two receivers can safely write the same file at
    once.  Methods raise OSError and BadStream.
    """

    def __init__(
        self,
        folder: str,
        entries: Sequence[Entry],
        progress: TransferProgress,
        stored: Callable[[Entry], Entry] = lambda entry: entry,
        *,
        is_synced: bool = True,
    ) -> None:
        """Prepare to receive the files `entries` into `folder`, and work out which of them are
        still missing or incomplete.

        To save files under another path, mode or mtime than the sender's, pass `stored`, a function
        that returns the changed entry.  `is_synced` says whether the caller may sync the files.
        """
        self._stored, self._is_synced = stored, is_synced
        self._folder, self._entries, self._progress = os.path.join(folder, ""), entries, progress
        self.wanted: dict[int, int] = {}
        self.failed: dict[int, OSError] = {}
        """The error for each file that the sender could not read, keyed by its index in the
        listing.  The error is a `Changed` if the file was modified or deleted meanwhile.
        """
        self._unchecked = 0
        # List the folder once, to avoid a `stat` call for each file that does not exist yet.
        paths, names = set(), set(os.listdir(folder))
        for index, entry in enumerate(map(stored, entries)):
            if entry.size and entry.path not in paths:
                paths.add(entry.path)
                present = (
                    self._resume_offset_or_discard(entry)
                    if entry.path.partition("/")[0] in names
                    else 0
                )
                if present < entry.size:
                    self.wanted[index] = present
        progress.begin(entries, self.wanted)

    @property
    def remaining_bytes(self) -> int:
        """Estimate how many bytes of disk space the rest of this transfer needs."""
        rests = ((self._entries[index], offset) for index, offset in self.wanted.items())
        return sum(max(0, entry.size - entry.holes - offset) for entry, offset in rests)

    def incomplete_indexes(self) -> list[int]:
        """Return the positions, in the transfer's file list, of the files not yet fully
        received.
        """
        files = ((index, self._stored(self._entries[index])) for index in self.wanted)
        return [
            index for index, entry in files if self._resume_offset_or_discard(entry) < entry.size
        ]

    def request(self) -> Iterator[bytes]:
        """Return the encoded request that asks the sender for the missing data.  Raises OSError if
        the disk has no room for that data.
        """
        check_disk_space(self._folder, self.remaining_bytes, len(self.wanted))
        return encode_section(_WANT.pack(*item) for item in self.wanted.items())

    def receive(self, blocks: Iterable[bytes]) -> None:
        """Decode the sender's `blocks` of file data, and write the files to disk.  Afterwards each
        file is complete or listed in `self.failed`.
        """
        self._write_files(_decode_records(blocks))

    def copy(self, tree: Tree, go_on: Callable[[], None]) -> None:
        """Complete the transfer by copying from the local files in `tree`.  `go_on` is called
        often, and may raise to abort.
        """

        def records() -> Iterator[_ContentRecord]:
            """Yield the chunks of the wanted files, letting `go_on` abort before each one."""
            for record in _content_records(tree, self.wanted, TransferProgress(), read_file_pieces):
                go_on()
                yield record

        self._write_files(records())

    def _write_files(self, records: Iterator[_ContentRecord]) -> None:
        for index in self.wanted:
            entry = self._stored(self._entries[index])
            path = self._folder + entry.path
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            try:
                self._write_file(descriptor, index, entry, records)
            finally:
                os.close(descriptor)
            self._progress.files += 1
        if next(records, None) is not None:
            raise BadStream(
                "internal error in the file transfer: the sender sent data that was not requested"
            )

    def _resume_offset_or_discard(self, entry: Entry) -> int:
        """Return how many bytes of the file were already received, deleting an unusable copy."""
        try:
            info = os.lstat(self._folder + entry.path)
        except FileNotFoundError:
            return 0
        # Allow two seconds of difference, which is the precision of mtimes on FAT.
        is_stamped = abs(info.st_mtime_ns - entry.mtime_ns) <= 2 * 10**9
        is_begun = info.st_size < entry.size and info.st_mode & 0o200
        if is_begun or (info.st_size == entry.size and is_stamped):
            return info.st_size
        os.unlink(self._folder + entry.path)
        return 0

    def _write_file(
        self, descriptor: int, index: int, entry: Entry, records: Iterator[_ContentRecord]
    ) -> None:
        """Write the incoming chunks (`records`) of one file to `descriptor` until the file is
        complete.  If the sender reports a read error, save it in `self.failed`.
        """
        position = self.wanted[index]
        # Fail if the partial file has shrunk.  Resuming would fill the missing part with zeros.
        if position and os.fstat(descriptor).st_size < position:
            raise OSError(
                "the partly transferred file was removed before the transfer could resume; try "
                "again"
            )
        for kind, record_index, offset, data in records:
            size = len(data) if kind == _DATA else 0
            if record_index != index or not position <= offset <= entry.size - size:
                raise BadStream(
                    "internal error in the file transfer: the sender sent data that was not "
                    f"requested for {entry.path[:200]!r}"
                )
            self._progress.size += offset + size - position
            position = offset + size
            if kind != _DATA:
                reason = os.fsdecode(bytes(data[:REASON_BYTES_MAX]))
                self.failed[index] = (Changed if kind == _CHANGED else OSError)(reason)
                return
            if size:
                self._write(descriptor, offset, data)
            if position == entry.size:
                if not size:
                    os.ftruncate(descriptor, entry.size)
                set_mode_and_mtime(descriptor, entry)
                return
        raise BadStream(
            "internal error in the file transfer: the sender did not send all of "
            f"{entry.path[:200]!r}"
        )

    def _write(self, descriptor: int, offset: int, data: bytes | memoryview) -> None:
        # Recheck the free space every `CHECK_BYTES`, because a sparse file can need more than the
        # sender announced.  Even a tiny write counts as one disk block.
        self._unchecked += max(len(data), 4096)
        if self._unchecked > CHECK_BYTES:
            self._unchecked = 0
            check_disk_space(self._folder, len(data), 0)
            if offset > CHECK_BYTES and self._is_synced:
                start_writeback(descriptor, offset - CHECK_BYTES)
        write_at(descriptor, offset, data)


if TYPE_CHECKING:
    _ContentRecord = tuple[int, int, int, bytes | memoryview]


def _decode_records(blocks: Iterable[bytes]) -> Iterator[_ContentRecord]:
    """Split the received `blocks` into chunks of file data or read errors.  Yield each as (type,
    file index, offset, bytes).  Raises BadStream.
    """
    for block in (memoryview(data) for data in blocks):
        at = 0
        while at < len(block):
            if (start := at + _RECORD.size) > len(block):
                raise BadStream(
                    "the file transfer failed, because the received data has a damaged block"
                )
            kind, index, offset, size = _RECORD.unpack_from(block, at)
            at = start + size
            if at > len(block) or kind > _CHANGED:
                raise BadStream(
                    "the file transfer failed, because the received data has a damaged block"
                )
            yield kind, index, offset, block[start:at]


def write_at(descriptor: int, offset: int, data: bytes | memoryview) -> None:
    """Write all of the data at `offset`, continuing after partial writes."""
    done = os.pwrite(descriptor, data, offset)
    while done < len(data):
        done += os.pwrite(descriptor, data[done:], offset + done)


def start_writeback(descriptor: int, offset: int) -> None:
    """Let the disk begin to write the file from `offset` on, so that a later sync is short."""
    if hasattr(os, "posix_fadvise"):
        with _IF_POSSIBLE:
            os.posix_fadvise(descriptor, offset, 0, os.POSIX_FADV_DONTNEED)


def enlarge_pipe(pipe: int) -> None:
    """Grow a pipe's buffer to hold a whole chunk of a file transfer, so that its reader and writer
    wake up less often.
    """
    if sys.platform == "linux":
        # Ignore a failure: `pipe` may be a socket, or the user's pipe memory may be used up.
        with _IF_POSSIBLE:
            fcntl.fcntl(pipe, _F_SETPIPE_SZ, 2 * PIECE_BYTES)


def set_mode_and_mtime(file: int | str, entry: Entry) -> None:
    """Set the mode and mtime of a file or folder from `entry`, if the file system supports that."""
    with _IF_POSSIBLE:
        os.chmod(file, entry.mode & PERMISSIONS)
    with _IF_POSSIBLE:
        # Set the access time to now, because scratch disks delete files that seem long unused.
        os.utime(file, ns=(time.time_ns(), entry.mtime_ns))


def free_bytes(folder: str) -> int:
    """Return the bytes that a transfer may write to `folder`: the free disk space less a safety
    reserve.
    """
    return _usable_bytes(os.statvfs(folder))


def _usable_bytes(disk: os.statvfs_result) -> int:
    """Return the disk's free bytes, less a safety reserve that transfers must not use."""
    # Some network disks report no size, so treat them as unlimited.
    if not disk.f_blocks:
        return 2**63
    return disk.f_bavail * disk.f_frsize - min(RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 100)


class DiskSpaceChecker:
    """Checks that incoming files fit on the disk when their total size is not known in advance.  To
    save time, the free space is not queried for every file.
    """

    def __init__(self) -> None:
        self._bytes = self._files = 0

    def reserve_space(self, path: str, size: int) -> None:
        """Check that the disk has room to create `size` bytes at `path`, and subtract them from the
        running estimate of free space.  Raises OSError if there is no room.
        """
        size = max(size, 4096)
        if size > self._bytes or not self._files:
            folder = os.path.dirname(path) or "."
            self._bytes, self._files = min(check_disk_space(folder, size, 1), CHECK_BYTES), 100
        self._bytes, self._files = self._bytes - size, self._files - 1


def check_disk_space(folder: str, size: int, files: int) -> int:
    """Raise OSError with ENOSPC unless the folder's disk has room for `size` bytes and `files`
    files.  Otherwise return its `free_bytes`.
    """
    disk = os.statvfs(folder)
    free = _usable_bytes(disk)
    # Check that enough inodes are free.  Ignore a negative count, which CephFS reports.
    if disk.f_files and 0 <= disk.f_favail < files:
        raise OSError(
            errno.ENOSPC,
            f"the disk has free inodes for only {disk.f_favail} of {files} files to be copied",
        )
    if size and size > free:
        room = f"{size / 1e6:.1f} MB are needed, and {max(0, free) / 1e6:.1f} MB are free"
        raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)} ({room})")
    return free
