"""Caches the files uploaded to a machine by content key, so that its nodes can share an upload.

    CACHE/lock         locked by whoever receives, delivers or removes
    CACHE/BOOT/KEY     a whole or partial file; not synced, so valid only until a reboot
    CACHE/spares/      files that nodes have left; see `spares.py`

The key of an input comes from its path and metadata, which identify its content only on one
computer.  So in a cache that outlasts its run, BOOT also has an id of the uploading computer.

A node never shares a file with the cache.  A cached file that was modified is detected by its
modification time, and is uploaded again.  Methods raise OSError.
"""

from __future__ import annotations

import fcntl
import os
import stat
import subprocess
import time
from collections import Counter
from contextlib import contextmanager, suppress
from functools import lru_cache

from cluster_reconciler.executors.node.machine import boot_id, names_in
from cluster_reconciler.executors.node.named_tuple import NamedTuple
from cluster_reconciler.executors.node.trees.delivery import copy_file
from cluster_reconciler.executors.node.trees.headroom import headroom
from cluster_reconciler.executors.node.trees.listing import (
    Entry,
    FileSource,
    Tree,
    disk_bytes_needed,
)
from cluster_reconciler.executors.node.trees.spares import SPARES, Spares
from cluster_reconciler.executors.node.trees.stream import Receiver, free_bytes, set_mode_and_mtime

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Collection, Iterator, Mapping, Sequence

    from cluster_reconciler.executors.node.trees.stream import TransferProgress

BYTES_MAX = 200 * 10**9
"""The maximum size of a machine's upload cache.  The cache is also limited to half of the disk
space available to it.
"""
SPARES_MAX = 20_000
"""The most spares in a cache.  Their names must fit into one message."""
LOCK = "lock"
_MODE, _TIME_NS = stat.S_IFREG | 0o400, 10**18
_HOUR_NS = 3600 * 10**9
_NO_CONTENT = Entry("", _MODE)
_BOOT_OF_MACOS = "/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"


class EvictableCacheItem(NamedTuple):
    """A cached file, or another run's whole cache, that may be removed to free disk space."""

    last_use: float
    size: int
    path: str
    remove: Callable[[str], object]


class _CachePaths(dict):  # type: ignore[type-arg]
    """Maps the hash of an uploaded file to its copy in the machine's upload cache.  The paths are
    computed on lookup and not stored, to save memory.
    """

    def __init__(self, folder: str) -> None:
        self._folder = folder

    def __missing__(self, key: str) -> FileSource:
        return FileSource(f"{self._folder}/{key}")


class UploadCache:
    """A machine's cache of uploaded files, opened for the duration of one upload.

    The caller must hold the cache folder's lock, with `lock_cache(folder)`, while it uses this
    object.
    """

    def __init__(
        self,
        folder: str,
        entries: Sequence[Entry],
        present: Collection[Entry],
        *,
        is_shared: bool,
        sender: str = "",
    ) -> None:
        """Open the cache to supply a node with the files in `entries`, except those in `present`.

        If `is_shared` is false, no other node needs the files, so they are moved out of the cache
        instead of copied.  Files that came from another `sender` are discarded.
        """
        self._files = os.path.join(folder, (boot_id() or _boot_id_without_proc()) + sender)
        self._folder, self._keeps = folder, is_shared
        self._spares: Spares | None = None
        self._needed = [_NO_CONTENT if entry in present else entry for entry in entries]
        self._uses = Counter(entry.key for entry in self._needed)
        self.tree = Tree([*entries], _CachePaths(self._files))
        if not os.path.isdir(self._files):
            clear_cache(folder, but=SPARES)
            os.mkdir(self._files, 0o700)

    def evict_and_open_receiver(
        self,
        progress: TransferProgress,
        idle: Sequence[EvictableCacheItem] = (),
        digests: Mapping[str, str] = {},
    ) -> Receiver:
        """Free disk space for an upload, and return the object that receives the files that the
        cache lacks.  Spares are deleted first, then the longest unused files and `idle` caches.

        `digests` has the hashes, by key, of the earlier steps' outputs that may be spares here.
        """
        limit_spares(self._folder)
        self._spares = Spares(self._folder, progress)
        for entry in self._needed if digests else ():
            if entry.key in digests:
                stored, full = _entry_as_cached(entry), f"{self._files}/{entry.key}"
                self._spares.copy_output(entry, digests[entry.key], stored, full)
        receiver = Receiver(
            self._files, self._needed, progress, _entry_as_cached, is_synced=not self._keeps
        )
        copies, free = disk_bytes_needed(self._needed), free_bytes(self._files)
        if receiver.wanted or copies > free:
            others, cached_bytes = self._evictable_files()
            others = [*sorted([*others, *idle], reverse=True), *_newest_spares(self._folder)]
            capacity = free + cached_bytes + sum(other.size for other in others)
            bound = min(BYTES_MAX, capacity // 2)
            self._keeps &= copies <= bound
            allowed = bound - copies if self._keeps else min(bound, capacity - copies)
            for other in others:
                if (allowed := allowed - other.size) < 0:
                    other.remove(other.path)
        return receiver

    def _evictable_files(self) -> tuple[list[EvictableCacheItem], int]:
        """Return the cached files that this upload does not need, and the size of the rest."""
        others, cached_bytes = [], 0
        for file in os.scandir(self._files):
            info = file.stat(follow_symlinks=False)
            if file.name in self._uses:
                cached_bytes += 512 * info.st_blocks
            else:
                last_use = max(info.st_atime, info.st_ctime)
                others.append(
                    EvictableCacheItem(last_use, 512 * info.st_blocks, file.path, os.unlink)
                )
        return others, cached_bytes

    def place_file(self, entry: Entry, source: FileSource, full: str) -> None:
        """Copy the cached file `source` to the path `full`.  If the cached file will not be needed
        again, move it instead.
        """
        if os.path.lexists(full):
            raise FileExistsError(full)
        if self._keeps or self._uses[entry.key] > 1:
            if not (self._spares and self._spares.move_input(entry, source, full)):
                copy_file(entry, source, full)
        else:
            try:
                os.rename(source.path, full)
            except OSError:
                # The destination may be on another file system, so copy instead.
                copy_file(entry, source, full)
                os.unlink(source.path)
            set_mode_and_mtime(full, entry)
        self._uses[entry.key] -= 1


def limit_spares(folder: str, most: int = SPARES_MAX) -> bool:
    """Delete the oldest spares of the locked cache `folder`, until at most `most` are left, and
    they are within the disk's headroom.  Return whether any were deleted.
    """
    spares = _newest_spares(folder)
    allowed = min(BYTES_MAX, headroom(folder, sum(spare.size for spare in spares)) if spares else 0)
    has_freed = False
    for index, spare in enumerate(spares):
        if index < most and spare.size <= allowed:
            allowed -= spare.size
        else:
            spare.remove(spare.path)
            has_freed = True
    return has_freed


def _newest_spares(folder: str) -> list[EvictableCacheItem]:
    """Return all spares of the locked cache `folder`, the newest first."""
    paths = (f"{folder}/{SPARES}/{name}" for name in names_in(f"{folder}/{SPARES}"))
    infos = ((path, os.lstat(path)) for path in paths)
    spares = (EvictableCacheItem(i.st_ctime, 512 * i.st_blocks, p, os.unlink) for p, i in infos)
    return sorted(spares, reverse=True)


def is_intact_in_cache(path: str, entry: Entry) -> bool:
    """Return whether the cached file at `path` is a complete, unmodified copy of `entry`.

    This checks the size and the mtime.  The cache sets each mtime to `_TIME_NS` plus a whole number
    of hours, so any other mtime reveals a write.
    """
    with suppress(OSError):
        info = os.lstat(path)
        return info.st_size == entry.size and (info.st_mtime_ns - _TIME_NS) % _HOUR_NS == 0
    return False


def refresh_mtime(path: str) -> None:
    """Give a cached file a recent mtime, so that cleaners of old files do not delete it.

    The mtime is rounded so that `is_intact_in_cache` still accepts the file.
    """
    now = time.time_ns()
    with suppress(OSError):
        os.utime(path, ns=(now, now - (now - _TIME_NS) % _HOUR_NS))


def _entry_as_cached(entry: Entry) -> Entry:
    """Describe the file `entry` as the upload cache stores it: named by its content id (`key`),
    with a fixed mode and mtime.
    """
    return Entry(entry.key, _MODE, entry.size, _TIME_NS)


@lru_cache(maxsize=None)
def _boot_id_without_proc() -> str:
    """Return an id for the current boot, on a system without /proc.

    macOS provides such an id.  Elsewhere the result is random, so files cached by other processes
    are distrusted, as they would be after a reboot.
    """
    with suppress(OSError, subprocess.SubprocessError):
        result = subprocess.run(
            _BOOT_OF_MACOS, input=b"", capture_output=True, check=True, timeout=5
        )
        if boot := result.stdout.strip():
            return boot.hex()
    return os.urandom(16).hex()


@contextmanager
def lock_cache(folder: str, *, waits: bool = True) -> Iterator[None]:
    """Lock `folder`, a machine's cache of uploaded files, exclusively for the `with` block.  The
    folder is created if necessary.
    """
    path = os.path.join(folder, LOCK)
    while True:
        os.makedirs(folder, 0o700, exist_ok=True)
        with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "rb", 0) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
            # Retry if the lock file was deleted while this process waited for the lock.  Testing
            # `st_nlink == 0` would miss that on NFS, which only renames a deleted open file.
            if os.path.exists(path) and os.path.samestat(os.stat(path), os.fstat(lock.fileno())):
                yield
                return


def cached_files(folder: str, but: str = "") -> Iterator[os.DirEntry[str]]:
    """Yield the whole, partial and spare files of an upload cache, except its subfolder `but`."""
    for boot in [*os.scandir(folder)]:
        if boot.is_dir(follow_symlinks=False) and boot.name != but:
            with os.scandir(boot.path) as files:
                yield from files


def clear_cache(folder: str, but: str = "") -> None:
    """Remove all files of an upload cache, except its subfolder `but`.  Call this only inside
    `with lock_cache(folder)`.
    """
    for boot in os.scandir(folder):
        if boot.is_dir(follow_symlinks=False) and boot.name != but:
            for file in os.scandir(boot.path):
                os.unlink(file.path)
            with suppress(OSError):
                os.rmdir(boot.path)
