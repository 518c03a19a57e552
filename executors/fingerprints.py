"""The hash of the names, contents and execute bits in a folder of `copy`.

Shape files are copied, but are excluded from the hash.  They are usually in the folder, and a
changed `count` must not restart the nodes as if it were new code.

The functions are thread-safe.  They raise OSError on failure, and soon after `stop` is set.
"""

import hashlib
import os
import re
import stat
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import lru_cache
from threading import Event, Lock

from msgspec import Struct

from cluster_reconciler.executors.copied_files import Folder, explained, paths_in, raise_if_set
from cluster_reconciler.executors.listings import is_incidental
from cluster_reconciler.executors.node.trees.listing import (
    PIECE_BYTES,
    Entry,
    Lister,
    Source,
    Tree,
    version_of,
)

SETTLED_NS = 50_000_000
"""How many nanoseconds a file must have been unchanged before its hash is cached.  A newer file
could change again without getting a new timestamp.
"""
LARGE_BYTES = 4 * 1024 * 1024
KEY_BYTES = 16
_OF_NOTHING = hashlib.sha256().digest()
SHAPE_FILE_BYTES_MAX = 1024 * 1024
_SHAPE_FILE_SIGNS = (
    re.compile(rb"""^[ \t]*\[groups[.\]]|^groups\s*[:.=]|"groups"\s*:\s*\{""", re.MULTILINE),
    re.compile(rb"""\b(command|image)"?\s*[:=]"""),
)

LISTINGS_MAX, LISTED_PATHS_MAX = 32, 20_000
"""The size limits of the cache that is used to name the changed files in a code folder.  It holds
up to LISTINGS_MAX folder versions, each with up to LISTED_PATHS_MAX paths.
"""

_listings: dict[str, dict[str, int]] = {}
"""A cache that maps the hash of each recently scanned folder version to the hashes of its files.
The least recently used entry comes first.
"""
_listings_lock = Lock()

shape_files: set[str] = set()
"""The real paths of the cluster configuration (shape) files that this process knows.  They are
excluded from code hashes, so that editing one is not a code change.

This is global because providers also hash code, and do not know the run's file.
"""


class Content(Struct, frozen=True, gc=False):
    """What was learnt from reading a file: its hash, and whether it looks like a cluster
    configuration.
    """

    digest: bytes
    is_like_shape: bool
    version: tuple[int, ...] = ()
    """The file's `stat` values at the time of hashing.  While they stay the same, the file is not
    hashed again.  The tuple is empty if the file was too new for its timestamp to be trusted.
    """

    @property
    def key(self) -> str:
        """Return the short hash that identifies the file's content in listings and snapshots."""
        return self.digest[:KEY_BYTES].hex()


class FolderScan(Struct, frozen=True):
    """The result of scanning a folder: its file tree, and the hash of each file."""

    folder: str
    tree: Tree
    contents: dict[str, Content]
    """The hash of each file by its path.  A hard link appears only under its first name."""

    def fingerprint(self, shapes: Collection[str] | None = shape_files) -> str:
        """Return one hash of all scanned files, which shows whether the user's code has changed.

        Cluster configuration files do not count as code.  `shapes` has the absolute paths of those
        to leave out.  Pass None to leave out every file that looks like a cluster configuration.
        """
        entries = self.tree.entries
        essential = [entry for entry in entries if not is_incidental(entry.path, is_code=True)]
        if len(essential) < len(entries):
            # `changed_between` then knows the version from before those files came.
            self._sum_of(essential, shapes)
        return self._sum_of(entries, shapes)

    def _sum_of(self, entries: Iterable[Entry], shapes: Collection[str] | None) -> str:
        total, real = _Sum(), os.path.realpath(self.folder)
        for entry in entries:
            if not stat.S_ISREG(entry.mode):
                total.add(entry.path, entry.mode, os.fsencode(entry.link))
                continue
            content = self.contents[entry.link or entry.path]
            is_like = content.is_like_shape
            if entry.link:  # Its name counts too.
                is_like = is_like_shape(os.path.join(real, entry.path))
            if not (is_like and (shapes is None or os.path.join(real, entry.path) in shapes)):
                total.add(entry.path, entry.mode, content.digest)
        return total.end()


def tree_in(
    folder: Folder, left_out: Sequence[str] = (), *, stop: Event | None = None
) -> tuple[str, Tree]:
    """Scan the files of `folder` that are copied to nodes, and return `(overall hash, file list)`.

    Each file's `key` in the list is the hash of its content.  `left_out` says which paths to
    exclude.  Raises ProviderError.
    """
    with explained():
        paths = paths_in(folder, left_out, stop=stop)
        reading = read(os.path.abspath(folder), paths, stop)
        return reading.fingerprint(), reading.tree


def read(
    folder: str,
    paths: Iterable[str],
    stop: Event | None = None,
    hash_large: Callable[[str, os.stat_result], bytes] | None = None,
) -> FolderScan:
    """Return the metadata and content hashes of `paths`, which are relative to `folder`.

    A file that has not changed since an earlier call is not hashed again.  A path that no longer
    exists is skipped.  Setting `stop` interrupts the hashing.  `hash_large` replaces `digest_of`
    for large files whose timestamps would reveal a change.
    """
    lister = Lister()
    known = _known(folder)
    reading = FolderScan(folder, Tree([], {}), {})
    for path in paths:
        try:
            full_path = f"{folder}/{path}"
            file_stat = os.lstat(full_path)
            content = known.get(path)
            if stat.S_ISREG(file_stat.st_mode) and not (
                content and content.version == version_of(file_stat)
            ):
                is_settled = time.time_ns() - file_stat.st_ctime_ns > SETTLED_NS
                version = version_of(file_stat) if is_settled else ()
                if hash_large and is_settled and file_stat.st_size >= LARGE_BYTES:
                    digest = hash_large(full_path, file_stat)
                else:
                    digest = digest_of(full_path, stop) if file_stat.st_size else _OF_NOTHING
                content = known[path] = Content(digest, is_like_shape(full_path), version)
            lister.add(path, full_path, file_stat)
        except FileNotFoundError:
            continue
        if not lister.tree.entries:
            continue
        entry = lister.tree.entries.pop()
        if content and stat.S_ISREG(entry.mode) and not entry.link:
            reading.contents[path] = content
            if entry.size:
                entry = entry._replace(key=content.key)
                reading.tree.sources[entry.key] = Source(full_path, version_of(file_stat))
        reading.tree.entries.append(writable(entry))
    return reading


def writable(entry: Entry) -> Entry:
    """Give the owner full access if the entry is a folder, so that a command can write into it."""
    return entry._replace(mode=entry.mode | 0o700) if stat.S_ISDIR(entry.mode) else entry


class _Sum:
    """Computes a folder's hash from its entries, and caches each entry's hash so that changed files
    can be named later.
    """

    def __init__(self) -> None:
        self._total, self._paths = hashlib.sha256(), dict[str, int]()

    def add(self, path: str, mode: int, content: bytes) -> None:
        kind = stat.S_IFMT(mode) | (mode & stat.S_IXUSR)
        line = b"%s\0%o\0%s\0" % (os.fsencode(path), kind, content)
        self._total.update(line)
        self._paths[path] = _mark_of(mode, content)

    def end(self) -> str:
        name = self._total.hexdigest()[:16]
        _cache_listing(name, self._paths)
        return name


def _mark_of(mode: int, content: bytes) -> int:
    """Hash a file's digest or a link's target, using only as much as a snapshot keeps of it."""
    if stat.S_ISREG(mode):
        content = content[:KEY_BYTES]
    return hash((stat.S_IFMT(mode), mode & stat.S_IXUSR, content))


def _cache_listing(name: str, marks: dict[str, int]) -> None:
    if len(marks) <= LISTED_PATHS_MAX:
        with _listings_lock:
            _listings[name] = _listings.pop(name, marks)
            if len(_listings) > LISTINGS_MAX:
                del _listings[next(iter(_listings))]


def recall_snapshot(name: str, tree: Tree, folder: str) -> None:
    """Let `changed_between` know the version `name` of `folder`, from the tree of its snapshot."""
    real = os.path.realpath(folder)
    keys = {entry.path: entry.key for entry in tree.entries}
    marks = {}
    for entry in tree.entries:
        if not stat.S_ISREG(entry.mode):
            marks[entry.path] = _mark_of(entry.mode, os.fsencode(entry.link))
        elif os.path.join(real, entry.path) not in shape_files:
            digest = bytes.fromhex(keys[entry.link or entry.path]) or _OF_NOTHING
            marks[entry.path] = _mark_of(entry.mode, digest)
    _cache_listing(name, marks)


def changed_between(old: str, new: str) -> tuple[str, ...]:
    """Return the paths that differ between two versions of a folder, given by their hashes.

    Only file lists that are cached in memory are used, so that status requests stay fast.  If
    either version is not cached, the result is empty.
    """
    with _listings_lock:
        if old not in _listings or new not in _listings:
            return ()
        _listings[old] = before = _listings.pop(old)
        after = _listings[new]
    return tuple(sorted({path for path, _ in before.items() ^ after.items()}))


def is_like_shape(path: str) -> bool:
    """Return whether the file looks like a shape file, judging by its name and content."""
    if not path.endswith((".toml", ".yaml", ".yml", ".json")):
        return False
    with open(path, "rb") as file:
        text = file.read(SHAPE_FILE_BYTES_MAX + 1)
    return len(text) <= SHAPE_FILE_BYTES_MAX and all(s.search(text) for s in _SHAPE_FILE_SIGNS)


def digest_of(path: str, stop: Event | None) -> bytes:
    """Return the SHA-256 digest of the file at this path."""
    content = hashlib.sha256()
    with open(path, "rb", buffering=0) as file:
        while data := file.read(PIECE_BYTES):
            raise_if_set(stop)
            content.update(data)
    return content.digest()


@lru_cache(maxsize=32)
def _known(_folder: str) -> dict[str, Content]:
    """Return the folder's cache of file hashes, by relative path."""
    return {}
