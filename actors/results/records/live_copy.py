"""Keeps a folder of live files equal to the files on a node or a controller.

A large file counts as appended to if it has grown, and has kept its inode and both ends of the
known part.  A checksum would be surer, but would read the whole file in each round.

TensorBoard keeps a file open and reads on from its last offset.  So a copy grows in place whenever
its old content stays.  Otherwise it is replaced in one step, so that no reader sees a mixture.
"""

import os
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from tempfile import SpooledTemporaryFile
from typing import IO

from cluster_reconciler.actors.results.records.format import is_safe_relative_path
from cluster_reconciler.actors.results.records.live import (
    PART,
    LiveCopyLabel,
    write_live_copy_label,
)
from cluster_reconciler.executors.live import LiveSource, SourceFile, SourceListing, Span
from cluster_reconciler.executors.node.live import FILES_MAX

BYTES_MAX = 500 * 10**6
"""The limit on the total size of one job's live files."""
DEPTH_MAX = 100
"""The limit on nested folders.  Deleting a much deeper tree would overflow Python's stack."""
FREE_BYTES_MIN = 10**9
"""The disk space that is left for outputs and records."""
SMALL_BYTES = 16 * 1024
"""The size up to which a file is read whole."""
END_BYTES = 4096
"""The size of the compared ends of a larger file."""
SETTLED_S = 2.0
"""A file younger than this many seconds is read again: it may change without a new timestamp."""
_BLOCK_BYTES = 2**20


class Interrupted(Exception):
    """The copying was cancelled, or a file shrank while it was read."""


def files_below(folder: str) -> Iterator[str]:
    """Yield the relative paths of the files in a folder, without symbolic links."""
    for above, _, names in os.walk(folder):
        paths = (f"{above}/{name}" for name in names)
        yield from (path[len(folder) + 1 :] for path in paths if not os.path.islink(path))


class SummaryFilesMirror:
    """Keeps a local copy of a running job's summary files up to date.  It is not thread-safe.

    `writing` is held while the folder changes, and never while the source is asked.  A thread that
    sets `cancelled` and then takes that lock knows that no write follows.  `pace` is called with
    the size of each read, and may wait.
    """

    def __init__(
        self,
        folder: str,
        cancelled: threading.Event,
        writing: threading.Lock,
        pace: Callable[[int], object] = int,
    ) -> None:
        self.folder = folder
        self.reread_bytes = 0
        """How much the last update has read a second time, because files were rewritten."""
        self._cancelled = cancelled
        self._writing = writing
        self._pace = pace
        self._copied: dict[str, SourceFile] = {}
        self._settled: set[SourceFile] = set()

    def save_label(self, label: LiveCopyLabel) -> None:
        """Save which run and attempt the copied files come from.  Raises OSError or Interrupted."""
        with self._lock_unless_cancelled():
            write_live_copy_label(self.folder, label)

    def update(self, source: LiveSource, listing: SourceListing) -> bool:
        """Update the local copy to match `listing`, and return whether any file was downloaded.

        Raises OSError, Interrupted and the source's errors.
        """
        self.reread_bytes = 0
        files = {file.path: file for file in listing.files}
        if len(listing.files) > FILES_MAX or sum(file.size for file in files.values()) > BYTES_MAX:
            limits = f"{FILES_MAX} files or {BYTES_MAX // 10**6} MB"
            raise OSError(
                f"the job's summary has more than {limits}; narrow `summary` to fewer files"
            )
        if not all(path and is_safe_relative_path(path) for path in files):
            raise OSError(
                "refusing to download the job's metrics: the node listed a summary file outside "
                "the working folder"
            )
        if any(path.count("/") > DEPTH_MAX for path in files):
            raise OSError(f"a summary file is more than {DEPTH_MAX} folders deep; narrow `summary`")
        present = set(files_below(self.folder))
        # Delete obsolete files first, so that failed updates cannot pile files up.
        for path in present - files.keys():
            with self._lock_unless_cancelled():
                os.unlink(f"{self.folder}/{path}")
        changed = [
            file for path, file in files.items() if path not in present or file not in self._settled
        ]
        for file in changed:
            self._download_file(source, file)
            self._copied[file.path] = file
        self._copied = files
        self._settled = {file for file in files.values() if listing.now - file.mtime > SETTLED_S}
        return bool(changed)

    def _download_file(self, source: LiveSource, file: SourceFile) -> None:
        """Update the local copy of one summary file, downloading only its new end if possible."""
        path = f"{self.folder}/{file.path}"
        root = os.path.dirname(self.folder)
        if shutil.disk_usage(root).free < FREE_BYTES_MIN + 2 * file.size:
            raise OSError(f"the disk of {root} is nearly full; free some space (`gc --disk`)")
        with SpooledTemporaryFile(_BLOCK_BYTES, dir=root) as new:
            start, first_piece = self._find_resume_offset(source, file)
            new.write(first_piece)
            for offset in range(start + len(first_piece), file.size, source.piece_bytes):
                size = min(source.piece_bytes, file.size - offset)
                new.write(self._read_byte_ranges(source, file, [(offset, size)]))
            new.seek(0)
            with self._lock_unless_cancelled():
                if start or _skip_known_prefix(path, new):
                    with open(path, "r+b") as copy:
                        copy.seek(start + new.tell())
                        shutil.copyfileobj(new, copy)
                else:
                    new.seek(0)
                    os.makedirs(os.path.dirname(path), exist_ok=True)
                    with open(self.folder + PART, "wb") as part:
                        shutil.copyfileobj(new, part)
                    os.replace(self.folder + PART, path)
                os.utime(path, (file.mtime, file.mtime))

    def _find_resume_offset(self, source: LiveSource, file: SourceFile) -> tuple[int, bytes]:
        """Return the offset up to which the copy is still right, and the first bytes after it."""
        try:
            with open(f"{self.folder}/{file.path}", "rb", buffering=0) as copy:
                info = os.fstat(copy.fileno())
                known = info.st_size
                ends = [(0, END_BYTES), (max(0, known - END_BYTES), END_BYTES)]
                ours = b"".join(os.pread(copy.fileno(), size, offset) for offset, size in ends)
        except FileNotFoundError:
            return 0, b""
        before = self._copied.get(file.path, SourceFile("", known, info.st_mtime, file.inode))
        is_untouched = file.size == known and abs(file.mtime - before.mtime) < 1e-5
        may_continue = file.inode == before.inode and (file.size > known or is_untouched)
        if known > SMALL_BYTES and may_continue:
            size = min(source.piece_bytes, file.size - known)
            theirs = self._read_byte_ranges(source, file, [*ends, (known, size)])
            if theirs.startswith(ours):
                return known, theirs[len(ours) :]
        self.reread_bytes += min(known, file.size)
        return 0, b""

    def _read_byte_ranges(
        self, source: LiveSource, file: SourceFile, spans: Sequence[Span]
    ) -> bytes:
        """Read the (offset, size) `spans` of a remote file, and return them joined.

        Raises Interrupted if the copying was cancelled, or if the file has shrunk.
        """
        expected = sum(size for _, size in spans)
        self._pace(expected)
        data = b"" if self._cancelled.is_set() else source.read(file.path, spans)
        if len(data) != expected:
            raise Interrupted
        return data

    @contextmanager
    def _lock_unless_cancelled(self) -> Iterator[None]:
        """Hold the lock for changing the copy.  Raises Interrupted if the copying was cancelled."""
        with self._writing:
            if self._cancelled.is_set():
                raise Interrupted
            yield


def _skip_known_prefix(path: str, new: IO[bytes]) -> bool:
    """Return whether `new` begins with the content of the file, and if so read past that."""
    with suppress(FileNotFoundError), open(path, "rb") as copy:
        blocks = iter(lambda: copy.read(_BLOCK_BYTES), b"")
        return all(block == new.read(len(block)) for block in blocks)
    return False
