"""Decides how long a host's upload caches stay.  `trees/cache.py` manages the files in each cache.

    ROOT/cache/RUN/held        locked by each agent that uploads for the run
    ROOT/cache/RUN/keep.json   exists with `keep_cache`, and has its "seconds".  Once the run has
                               left the host, it also has "idle_since" and the cache's "bytes".

A cache is in use while an agent holds it or its run has a node on the host.  So files need not be
uploaded again between two tasks, or after the reconciler restarts.  Nodes have their own copies, so
whoever has a cache's lock may empty the cache even while it is in use.
"""

from __future__ import annotations

import fcntl
import os
import time
from contextlib import contextmanager, suppress

from cluster_reconciler.executors.node.agent.versions import remove_unrecorded_files
from cluster_reconciler.executors.node.expiring import EXPIRING, enforce_limits
from cluster_reconciler.executors.node.keeper.logs import encode_json_line, try_write_atomically
from cluster_reconciler.executors.node.machine import is_locked, names_in, read_json_object
from cluster_reconciler.executors.node.trees.cache import (
    EvictableCacheItem,
    cached_files,
    clear_cache,
    limit_spares,
    lock_cache,
)
from cluster_reconciler.executors.node.trees.spares import SPARES

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

    from cluster_reconciler.executors.node.directories import NodeDirectories

CACHES, HELD, KEEP_FILE = "cache", "held", "keep.json"
SEAL_FILE = "seal"
"""An empty file that is created after each upload into a kept cache, and removed before the next.
A cached file with a later ctime was changed by another program, even if that restored the mtime.
"""


def cache_name_from_tags(tags: dict[str, str]) -> str:
    """Return the name of a run's upload cache, "OWNER-RUN", from the tags of one of its nodes."""
    return "-".join(str(tags.get(f"cluster-reconciler-{key}")) for key in ("owner", "run"))


def cache_path(directories: NodeDirectories, run: str) -> str:
    """Return the path of the upload cache that the nodes of `run` share."""
    return os.path.join(directories.folder(CACHES), run)


def is_cache_kept_after_run(folder: str) -> bool:
    """Return whether this upload cache remains only because of `keep_cache`, after its run."""
    return "idle_since" in _read_retention(folder)


@contextmanager
def lock_cache_for_upload(folder: str, keep_seconds: float) -> Iterator[None]:
    """Lock an upload cache for one upload.  Raises OSError.

    `keep_seconds` is recorded as the time for which the cache is kept after its run ends.
    """
    with lock_cache(folder):
        _discard_modified_files(folder)
        with suppress(FileNotFoundError):
            os.unlink(f"{folder}/{KEEP_FILE}")
        if keep_seconds:
            try_write_atomically(
                f"{folder}/{KEEP_FILE}", encode_json_line({"seconds": keep_seconds})
            )
        try:
            yield
        finally:
            if keep_seconds:
                try_write_atomically(f"{folder}/{SEAL_FILE}", b"")


def _discard_modified_files(folder: str) -> None:
    """Delete the cached files that were changed after the last upload, as they may be corrupt."""
    try:
        sealed_at = os.stat(f"{folder}/{SEAL_FILE}").st_mtime_ns
    except FileNotFoundError:
        return
    for file in cached_files(folder, but=SPARES):
        if file.stat(follow_symlinks=False).st_ctime_ns > sealed_at:
            os.unlink(file.path)
    os.unlink(f"{folder}/{SEAL_FILE}")


def limit_retention(folder: str, seconds: float) -> None:
    """Keep this upload cache for at most `seconds` after its run ends.  Raises OSError."""
    record = _read_retention(folder)
    if record and not seconds:
        os.unlink(f"{folder}/{KEEP_FILE}")
    elif record and seconds < record["seconds"]:
        try_write_atomically(
            f"{folder}/{KEEP_FILE}", encode_json_line({**record, "seconds": seconds})
        )


def caches_kept_after_runs(directories: NodeDirectories) -> list[EvictableCacheItem]:
    """Return the upload caches that remain from ended runs because of `keep_cache`.

    They count toward the cache size limit of each new upload, which may evict them.
    """
    records = ((folder, _read_retention(folder)) for folder in _all_caches(directories))
    return [
        EvictableCacheItem(record["idle_since"], int(record.get("bytes", 0)), folder, _empty_cache)
        for folder, record in records
        if "idle_since" in record
    ]


def evict_kept_caches(directories: NodeDirectories) -> bool:
    """Free disk space by deleting all spares, and emptying the upload caches that have `keep_cache`
    set.  If there is nothing to delete, delete the expiring files of earlier jobs.

    Return whether any file was removed.
    """
    has_freed = False
    for folder in _all_caches(directories):
        with suppress(OSError), lock_cache(folder, waits=False):
            has_freed |= limit_spares(folder, 0)
        has_freed |= bool(_read_retention(folder)) and _empty_cache(folder)
    return has_freed or enforce_limits(directories.folder(EXPIRING), is_disk_full=True)


def _empty_cache(folder: str) -> bool:
    """Empty an upload cache, unless an upload is using it.  Return whether files were removed."""
    with suppress(OSError), lock_cache(folder, waits=False):
        had_files = any(cached_files(folder))
        clear_cache(folder)
        if is_cache_kept_after_run(folder):
            os.unlink(f"{folder}/{KEEP_FILE}")
        return had_files
    return False


class UploadCacheLocks:
    """Locks the upload caches that this process uses, and deletes unused caches when it ends."""

    def __init__(self) -> None:
        self._held: dict[str, int] = {}

    def hold(self, directories: NodeDirectories, run: str) -> None:
        """Create the run's cache of uploaded files if necessary, and lock it against removal.
        Raises OSError.
        """
        if run and run not in self._held:
            folder = cache_path(directories, run)
            os.makedirs(folder, 0o700, exist_ok=True)
            self._held[run] = os.open(os.path.join(folder, HELD), os.O_RDWR | os.O_CREAT, 0o600)
            fcntl.flock(self._held[run], fcntl.LOCK_SH)

    def release_and_clean_up(self, directories: NodeDirectories) -> None:
        """Unlock the caches that this process uses, and delete every cache on the host that is
        neither used nor kept, including those that killed reconcilers left behind.
        """
        for descriptor in self._held.values():
            os.close(descriptor)
        with suppress(OSError):
            runs = os.listdir(directories.folder(CACHES))
            used = {
                cache_name_from_tags(entry["tags"])
                for entry in directories.listing().values()
                if entry["taken"]
            }
            for folder in (cache_path(directories, run) for run in runs if run not in used):
                with suppress(OSError), lock_cache(folder, waits=False):
                    if not is_locked(os.path.join(folder, HELD), even_shared=True):
                        _clear_cache_if_expired(folder)
                # Remove the folder outside the `with` block above, which holds its lock file open.
                # On NFS, a deleted file lingers while it is open, so `rmdir` would fail.
                with suppress(OSError):
                    os.rmdir(folder)
            os.rmdir(directories.folder(CACHES))


def _clear_cache_if_expired(folder: str) -> None:
    """Empty an unused upload cache, unless its `keep_cache` time has yet to run out.

    That time starts when this function first sees the cache unused.
    """
    limit_spares(folder, 0)
    record = _read_retention(folder)
    if "idle_since" in record:
        stays = abs(time.time() - record["idle_since"]) < record["seconds"]
    elif record:
        remove_unrecorded_files(folder)
        size = sum(
            512 * file.stat(follow_symlinks=False).st_blocks for file in cached_files(folder)
        )
        record.update(idle_since=time.time(), bytes=size)
        stays = try_write_atomically(f"{folder}/{KEEP_FILE}", encode_json_line(record))
    else:
        stays = False
    if not stays:
        clear_cache(folder)
        for name in os.listdir(folder):
            os.unlink(os.path.join(folder, name))


def _read_retention(folder: str) -> dict[str, float]:
    """Return the record of how long this cache is kept, or {} if it is missing or damaged."""
    record = read_json_object(folder, KEEP_FILE)
    numbers = {key: value for key, value in record.items() if isinstance(value, (int, float))}
    return numbers if "seconds" in numbers else {}


def _all_caches(directories: NodeDirectories) -> list[str]:
    return [cache_path(directories, run) for run in names_in(directories.folder(CACHES))]
