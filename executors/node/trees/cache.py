"""Caches the files uploaded to a machine by content key, so that its nodes can share an upload.

    CACHE/lock         locked by whoever receives, delivers or removes
    CACHE/BOOT/KEY     a whole or partial file; not synced, so valid only until a reboot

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

from cluster_reconciler.executors.node.machine import boot_id
from cluster_reconciler.executors.node.trees.delivery import copy_file
from cluster_reconciler.executors.node.trees.listing import Entry, Source, Tree, room_for
from cluster_reconciler.executors.node.trees.stream import Receiver, free_bytes, stamp

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Collection, Iterator, Sequence

    from cluster_reconciler.executors.node.trees.stream import TransferProgress

BYTES_MAX = 200 * 10**9
"""The maximum size of a machine's upload cache.  The cache is also limited to half of the disk
space available to it.
"""
LOCK = "lock"
_MODE, _TIME_NS = stat.S_IFREG | 0o400, 10**18
_HOUR_NS = 3600 * 10**9
_NO_CONTENT = Entry("", _MODE)
_BOOT_OF_MACOS = "/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"


class _Sources(dict):  # type: ignore[type-arg]
    """Maps the hash of an uploaded file to its copy in the machine's upload cache.  The paths are
    computed on lookup and not stored, to save memory.
    """

    def __init__(self, folder: str) -> None:
        self._folder = folder

    def __missing__(self, key: str) -> Source:
        return Source(f"{self._folder}/{key}")


class Cache:
    """A machine's cache of uploaded files, opened for the duration of one upload.

    The caller must hold the cache folder's lock, with `locked(folder)`, while it uses this object.
    """

    def __init__(
        self, folder: str, entries: Sequence[Entry], present: Collection[Entry], *, is_shared: bool
    ) -> None:
        """Open the cache to supply a node with the files in `entries`, except those in `present`.

        If `is_shared` is false, no other node needs the files, so they are moved out of the cache
        instead of copied.
        """
        self._files = os.path.join(folder, boot_id() or _boot_without_proc())
        self._keeps = is_shared
        self._needed = [_NO_CONTENT if entry in present else entry for entry in entries]
        self._uses = Counter(entry.key for entry in self._needed)
        self.tree = Tree([*entries], _Sources(self._files))
        if not os.path.isdir(self._files):
            empty(folder)
            os.mkdir(self._files, 0o700)

    def receiver(self, progress: TransferProgress) -> Receiver:
        """Return a `Receiver` for the files that the cache lacks, after evicting the least recently
        used files to make room.
        """
        receiver = Receiver(self._files, self._needed, progress, _stored, is_synced=not self._keeps)
        copies, free = room_for(self._needed), free_bytes(self._files)
        if receiver.wanted or copies > free:
            others, cached_bytes = self._others()
            capacity = free + cached_bytes + sum(size for _, size, _ in others)
            bound = min(BYTES_MAX, capacity // 2)
            self._keeps &= copies <= bound
            allowed = bound - copies if self._keeps else min(bound, capacity - copies)
            for _, size, path in others:
                if (allowed := allowed - size) < 0:
                    os.unlink(path)
        return receiver

    def _others(self) -> tuple[list[tuple[float, int, str]], int]:
        """Split the cached files into those that the current upload needs and the others, which may
        be evicted.

        Return a pair.  The first item lists the others as (time of last use, size, path), most
        recent first.  The second is the total size of the needed files.
        """
        others, cached_bytes = [], 0
        for file in os.scandir(self._files):
            info = file.stat(follow_symlinks=False)
            if file.name in self._uses:
                cached_bytes += 512 * info.st_blocks
            else:
                others.append((max(info.st_atime, info.st_ctime), 512 * info.st_blocks, file.path))
        return sorted(others, reverse=True), cached_bytes

    def make(self, entry: Entry, source: Source, full: str) -> None:
        """Copy the cached file `source` to the path `full`.  If the cached file will not be needed
        again, move it instead.
        """
        if self._keeps or self._uses[entry.key] > 1:
            copy_file(entry, source, full)
        elif os.path.lexists(full):
            raise FileExistsError(full)
        else:
            try:
                os.rename(source.path, full)
            except OSError:  # The node has mounted another disk there.
                copy_file(entry, source, full)
                os.unlink(source.path)
            stamp(full, entry)
        self._uses[entry.key] -= 1


def is_stored(path: str, entry: Entry) -> bool:
    """Return whether the cached file at `path` is a complete, unmodified copy of `entry`, judging
    by its size and mtime.  That must be a whole number of hours after `_TIME_NS`.
    """
    with suppress(OSError):
        info = os.lstat(path)
        return info.st_size == entry.size and (info.st_mtime_ns - _TIME_NS) % _HOUR_NS == 0
    return False


def renew(path: str) -> None:
    """Give a complete file the latest date that `is_stored` accepts, so that cleaners spare it."""
    now = time.time_ns()
    with suppress(OSError):
        os.utime(path, ns=(now, now - (now - _TIME_NS) % _HOUR_NS))


def _stored(entry: Entry) -> Entry:
    return Entry(entry.key, _MODE, entry.size, _TIME_NS)


@lru_cache(maxsize=None)
def _boot_without_proc() -> str:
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
def locked(folder: str, *, waits: bool = True) -> Iterator[None]:
    """Create the cache folder if necessary, and lock it exclusively for the `with` block."""
    path = os.path.join(folder, LOCK)
    while True:
        os.makedirs(folder, 0o700, exist_ok=True)
        with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "rb", 0) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
            # The cache may have been removed meanwhile.  On NFS the lock then still has a name.
            if os.path.exists(path) and os.path.samestat(os.stat(path), os.fstat(lock.fileno())):
                yield
                return


def empty(folder: str) -> None:
    """Remove all files of an upload cache.  Call this only inside `with locked(folder)`."""
    for boot in os.scandir(folder):
        if boot.is_dir(follow_symlinks=False):
            for file in os.scandir(boot.path):
                os.unlink(file.path)
            with suppress(OSError):
                os.rmdir(boot.path)
