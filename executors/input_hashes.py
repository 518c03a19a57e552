"""Hashes the content of one file or folder of `inputs`, without reading unchanged files again.

Only names and contents count, so a copy of the data has the same fingerprint.
"""

import hashlib
import os
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster_reconciler.executors import fingerprints, matrix_files
from cluster_reconciler.executors.copied_files import raise_if_set
from cluster_reconciler.executors.listings import Listing, is_incidental
from cluster_reconciler.executors.node.trees.listing import version_of
from cluster_reconciler.executors.origins import PROJECT_COPY
from cluster_reconciler.executors.synced import write_whole
from cluster_reconciler.messages.matrix import MatrixFiles
from cluster_reconciler.messages.records import STAMPED
from cluster_reconciler.messages.row_files import RowFiles

SKIPPED = frozenset({".git", "__pycache__", ".results", ".origins", ".live", PROJECT_COPY})
"""The folders that are not hashed, because merely using the data changes them."""
UNREADABLE = "?"
"""Stands for the hash of an unreadable file, in a listing of the files of all tasks."""
SAVED_BYTES_MIN, OPENING_BYTES = 2**20, 2**14
"""Hashes are saved once this much has been read.  Opening a file counts as OPENING_BYTES."""
SAVE_S, UNUSED_S = 30.0, 90 * 86400
MANY_FILES, REUSE_FACTOR = 2000, 10
"""Jobs may reuse a scan of more than MANY_FILES files, for REUSE_FACTOR times as long as listing
them took.  Otherwise a sweep of short tasks would do little else than list files.
"""

_Hashes = dict[bytes, msgspec.Raw]
"""The entry of each file, by its relative path.  Entries stay encoded to save memory."""
_ENTRY = msgspec.msgpack.Decoder(tuple[tuple[int, ...], str])
"""Decodes an entry to the `stat` values and the hash of its file."""


class InputFiles(msgspec.Struct, frozen=True):
    """Says which files count as the data of an input."""

    path: str
    skipped: str = ""
    """A folder below the real `path` that does not count, since outputs are fetched there."""
    matched: MatrixFiles | None = None
    """If this is set, only the files that it matches count."""
    value: str = ""
    """Narrows `matched` to the files of the task that has this value."""
    named: RowFiles | None = None
    """If this is set, only what `cells` name counts, besides the files of `matched`."""
    cells: tuple[str, ...] = ()
    is_of_one_task: bool = False

    @property
    def is_divided(self) -> bool:
        """Return whether these are the own files of tasks, and no input that all of them share."""
        return bool(self.matched or self.named)

    @property
    def is_one_match(self) -> bool:
        """Return whether this is a single file, which `files` has given to a task."""
        if self.named or not self.matched:
            return False
        return self.is_of_one_task and not self.matched.shards

    @property
    def location(self) -> str:
        """Return the path of the only file of a task, or else `path`."""
        return os.path.join(self.path, self.value) if self.is_one_match else self.path


class Scan(msgspec.Struct, frozen=True):
    """The hashes of a job's input file or folder at one moment."""

    fingerprint: str
    stamp: str
    """`~SIZES.TIMES`: a digest of the files' names and sizes, which a copy of the data shares, and
    a digest of their inodes and times, which it does not.
    """
    listing: Listing | None
    began: float
    """The monotonic time at which the scan began."""
    changed_at: float
    """The Unix time of the latest change to any of its files or folders."""
    stamp_of_all: str
    """Like `stamp`, but with the files of editors and file managers, as up to release 0.7.0."""


class KnownHashes:
    """Remembers the hashes of an input's files, in memory and on disk.  It is thread-safe.

    The tasks that divide the matches of one pattern share one of these.
    """

    def __init__(self, source: InputFiles, cache: Path | None, stop: threading.Event) -> None:
        """Prepare to save the hashes in the folder `cache`, for other processes to reuse."""
        pattern = source.matched.pattern if source.matched else ""
        variables = repr(source.named.variables) if source.named else ""
        key = os.fsencode(source.path + source.skipped + pattern + variables)
        self._file = cache and cache / hashlib.sha256(key).hexdigest()[:32]
        self._stop, self._lock = stop, threading.Lock()
        self._hashes: _Hashes = {}
        self._unsaved_bytes, self._saved_at = 0, time.monotonic()

    def load(self) -> None:
        """Read the saved hashes, unless some are known already."""
        with self._lock, suppress(OSError, msgspec.DecodeError):
            if self._file is not None and not self._hashes:
                os.utime(self._file)
                self._hashes = msgspec.msgpack.decode(self._file.read_bytes(), type=_Hashes)

    def get(self, key: bytes, info: os.stat_result) -> str | None:
        """Return the hash that is known under `key`, if `info` shows that the file is unchanged."""
        try:
            version, digest = _ENTRY.decode(self._hashes[key])
        except (KeyError, UnicodeError, msgspec.DecodeError):
            return None
        return digest if version == version_of(info) else None

    def read(self, key: bytes, path: str, info: os.stat_result) -> str:
        """Hash the file at `path`, and remember that under `key`.  Raises OSError."""
        is_settled = abs(time.time_ns() - info.st_ctime_ns) > fingerprints.SETTLED_NS
        digest = fingerprints.digest_of(path, self._stop).hex()[:32]
        if is_settled:
            with suppress(OverflowError):  # The file is dated centuries away.
                self._hashes[key] = msgspec.Raw(msgspec.msgpack.encode((version_of(info), digest)))
            self._unsaved_bytes += info.st_size + OPENING_BYTES
        if time.monotonic() > self._saved_at + SAVE_S:
            self.save()
        return digest

    def keep_only(self, listing: Listing) -> None:
        """Forget the files that are not in `listing`."""
        for gone in [key for key in [*self._hashes] if os.fsdecode(key) not in listing]:
            self._hashes.pop(gone, None)

    def save(self) -> None:
        """Write the file hashes to the disk cache, once enough new data has been hashed.

        Also delete the cache files that have long been unused.
        """
        if self._file is None or self._unsaved_bytes < SAVED_BYTES_MIN:
            return
        self._unsaved_bytes, self._saved_at = 0, time.monotonic()
        with self._lock, suppress(OSError):
            self._file.parent.parent.mkdir(0o700, parents=True, exist_ok=True)
            self._file.parent.mkdir(0o700, exist_ok=True)
            write_whole(self._file, msgspec.msgpack.encode(self._hashes))
            for other in self._file.parent.iterdir():
                if other.stat().st_mtime < time.time() - UNUSED_S:
                    other.unlink()


class HashedInput:
    """Hashes a job's input file or folder in a background thread.

    It is thread-safe, and concurrent callers share that thread.
    """

    def __init__(self, source: InputFiles, known: KnownHashes, stop: threading.Event) -> None:
        self._source, self._known, self._stop = source, known, stop
        self._reading_s = 0.0
        self._changed = threading.Condition()
        self._began: float | None = None
        """When the scan that is in progress began."""
        self._latest: Scan | None = None
        self._latest_began = self._reusable_until = float("-inf")

    def scan(self, asked_at: float, wait_s: float | None, *, may_reuse: bool) -> Scan | None:
        """Return the hashes of this input's files, or None if the files cannot be read.

        The hashes are no older than the monotonic time `asked_at`.  With `may_reuse`, those of a
        folder with many files may be somewhat older.

        Raises TimeoutError `wait_s` seconds after the hashing began, even if an earlier call began
        it.  The hashing continues in the background.
        """
        with self._changed:
            while (self._reusable_until if may_reuse else self._latest_began) < asked_at:
                if self._stop.is_set():
                    return None
                if self._began is None:
                    began = time.monotonic()
                    threading.Thread(
                        target=self._run, args=(began,), name="input-hashes", daemon=True
                    ).start()
                    self._began = began
                left = None if wait_s is None else self._began + wait_s - time.monotonic()
                if not self._changed.wait(left):
                    raise TimeoutError
            return self._latest

    def join(self, seconds: float) -> None:
        """Wait for the background hashing to end, but at most `seconds`, since a disk may hang."""
        with self._changed:
            self._changed.wait_for(lambda: self._began is None, seconds)

    def _run(self, began: float) -> None:
        scan, reusable_until, self._reading_s = None, began, 0.0
        try:
            with suppress(OSError, ValueError):  # The start of a job reports unreadable data.
                self._known.load()
                scan = _scan(self._source, self._hash, self._stop)
                listing = scan.listing or {}
                # Groups with other rows may share the hashes of `named`.
                if not (self._source.is_of_one_task or self._source.named):
                    self._known.keep_only(listing)
                if len(listing) > MANY_FILES:
                    now = time.monotonic()
                    reusable_until = now + REUSE_FACTOR * (now - began - self._reading_s)
            if not self._source.is_of_one_task:  # Each task would write the hashes of all.
                self._known.save()
        finally:
            with self._changed:
                self._latest, self._latest_began = scan, began
                self._reusable_until, self._began = reusable_until, None
                self._changed.notify_all()

    def _hash(self, key: bytes, path: str, info: os.stat_result) -> tuple[str, os.stat_result]:
        """Return the hash and the latest `stat` result of the file at `path`.

        The hash cached under `key` is reused if `info` shows that the file is unchanged.
        """
        if digest := self._known.get(key, info):
            return digest, info
        began = time.monotonic()
        try:
            digest = self._known.read(key, path, info)
        except OSError as error:
            is_of_all_tasks = self._source.is_divided and not self._source.is_of_one_task
            if not is_of_all_tasks or isinstance(error, FileNotFoundError):
                raise
            raise_if_set(self._stop)
            digest = UNREADABLE  # The other tasks can still be checked.
        self._reading_s += time.monotonic() - began
        return digest, os.stat(path)


def stamped(source: InputFiles, stop: threading.Event) -> Scan:
    """Hash only the metadata of the files in `source`, without reading them.  Raises OSError."""
    scan = _scan(source, lambda _key, _path, info: ("", info), stop)
    return msgspec.structs.replace(scan, fingerprint=scan.stamp, listing=None)


def _scan(
    source: InputFiles,
    hash_file: Callable[[bytes, str, os.stat_result], tuple[str, os.stat_result]],
    stop: threading.Event,
) -> Scan:
    began = time.monotonic()
    stamp = _Stamp()
    stamp_of_all = _Stamp()
    listing: Listing = {}
    if source.is_divided:
        changed_at = 0.0
        paths = _own_paths(source)
    else:
        changed_at = os.lstat(source.path).st_ctime
        paths = _walk(os.path.realpath(source.path, strict=True), source.skipped)
    for path, full_path in paths:
        raise_if_set(stop)
        with suppress(FileNotFoundError):
            info = os.lstat(full_path)
            # A local job reads through a link, and data sets are often folders of links.
            if stat.S_ISLNK(info.st_mode) and os.path.isfile(full_path):
                info = os.stat(full_path)
            if stat.S_ISREG(info.st_mode):
                listing[path], info = hash_file(os.fsencode(path), full_path, info)
            elif stat.S_ISLNK(info.st_mode):
                listing[path] = f"-> {os.readlink(full_path)}"
            if path in listing:
                stamp_of_all.add(path, info)
                if not is_incidental(path):
                    stamp.add(path, info)
            changed_at = max(changed_at, info.st_ctime)
    return Scan(fingerprint_of(listing), str(stamp), listing, began, changed_at, str(stamp_of_all))


class _Stamp:
    """Computes `Scan.stamp` from one file after another."""

    def __init__(self) -> None:
        self._sizes = hashlib.sha256()
        self._times = hashlib.sha256()

    def add(self, path: str, info: os.stat_result) -> None:
        self._sizes.update(os.fsencode(f"{path}\0{info.st_size}\0"))
        self._times.update(repr(version_of(info)).encode())

    def __str__(self) -> str:
        return f"{STAMPED}{self._sizes.hexdigest()[:16]}.{self._times.hexdigest()[:16]}"


def fingerprint_of(listing: Listing) -> str:
    """Return the fingerprint of an input that has these files."""
    total = hashlib.sha256(b"input\0")
    for path in sorted(listing):
        total.update(os.fsencode(f"{path}\0{listing[path]}\0"))
    return total.hexdigest()[:16]


def _own_paths(source: InputFiles) -> Iterator[tuple[str, str]]:
    """Yield the listed name and the full path of each own file of one task, or of all tasks."""
    if source.matched:
        yield from _matches(source.matched, source.value)
    if source.named:
        from cluster_reconciler.executors import row_files  # noqa: PLC0415

        for cell in source.cells:
            full_path = row_files.source_of(source.named, cell)
            if os.path.isdir(full_path):
                for path, inner in _walk(os.path.realpath(full_path), ""):
                    yield os.path.join(cell, path), inner
            else:
                yield cell, full_path


def _matches(files: MatrixFiles, value: str) -> Iterator[tuple[str, str]]:
    """Yield the relative and full path of each file of the task with this value, or of all tasks.

    The searched folders come along, because only their times show when a file was removed.
    """
    paths = [value]
    if files.shards or not value:
        found = matrix_files.matches_of(files)
        tasks = [found.by_value.get(value, [])] if value else found.by_value.values()
        paths = [*found.folders, *(path for own in tasks for path in own)]
    return ((path, f"{files.folder}/{path}") for path in paths)


def _walk(source: str, skipped: str) -> Iterator[tuple[str, str]]:
    """Yield the relative and full path of `source` and of everything in it but `skipped`.

    Symlinks to folders are followed, except those that lead back into the walked folders or above
    `source`.  `source` itself must not be a symlink.
    """
    yield "", source
    waiting = [("", source)] if os.path.isdir(source) else []
    covered, above = {Path(source)}, Path(source).parents
    while waiting:
        prefix, folder = waiting.pop()
        with suppress(FileNotFoundError), os.scandir(folder) as entries:
            # Sorted, so that of two links to one folder the same is followed in every copy.
            for entry in sorted(entries, key=lambda entry: entry.name):
                if entry.name in SKIPPED or entry.path == skipped:
                    continue
                path, is_folder = entry.path, entry.is_dir(follow_symlinks=False)
                if entry.is_symlink() and os.path.isdir(path):
                    real = Path(path).resolve()
                    if real not in above and covered.isdisjoint((real, *real.parents)):
                        covered.add(real)
                        path, is_folder = str(real), True
                yield prefix + entry.name, path
                if is_folder:
                    waiting.append((f"{prefix}{entry.name}/", path))
