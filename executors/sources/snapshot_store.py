"""Stores snapshots of file trees on disk, without duplicate content.  For the snapshot
`FOLDER/NAME`:

    FOLDER/trees/NAME.list      its entries; it appears last, and in one step
    FOLDER/trees/content/KEY    whole and synced before it gets this name

Earlier releases remove every file in FOLDER that they do not know, but no folder.  One process
owns a FOLDER.  Functions are safe for threads, and raise OSError.
"""

import os
import shutil
import tempfile
import threading
import weakref
import zlib
from collections.abc import Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property

from cluster_reconciler.executors.node.trees import listing
from cluster_reconciler.executors.node.trees.listing import BadStream, Entry, FileSource, Tree
from cluster_reconciler.executors.support.synced import sync_files, sync_folder, write_synced

TREES, CONTENT, LIST = "trees", "content", ".list"
REMOVING_THREADS, FILES_PER_BATCH = 8, 32


class _SnapshotSources(dict[str, FileSource]):
    """Says where each file of a saved copy of the user's code is stored, by the hash of the file's
    content.

    That copy is not deleted from disk as long as this object exists.
    """

    snapshot = ""


_read: weakref.WeakValueDictionary[int, _SnapshotSources] = weakref.WeakValueDictionary()
_read_lock = threading.Lock()
_writing_locks: dict[str, threading.RLock] = {}


def lock_for_writing(folder: str) -> threading.RLock:
    """Return the lock for changing the saved copies of the user's code in this folder."""
    return _writing_locks.setdefault(folder, threading.RLock())


def snapshot_exists(snapshot: str) -> bool:
    """Return whether a copy of the user's code has been saved at the path `snapshot`."""
    return os.path.exists(_file_list_path(snapshot))


def is_intact(snapshot: str) -> bool:
    """Return whether this saved copy of the user's code exists, with no file missing or
    truncated.
    """
    with suppress(OSError):
        entries, sources = load(snapshot)
        return all(
            os.stat(sources[entry.key].path).st_size == entry.size for entry in entries if entry.key
        )
    return False


def load(snapshot: str) -> Tree:
    """Read the list of files in a saved copy of the user's code.  `snapshot` is the copy's path.

    The files' contents stay on disk.  They are not deleted while anything holds a reference to the
    result's `sources` attribute.
    """
    sources = _SnapshotSources()
    sources.snapshot = snapshot
    with _read_lock:
        _read[id(sources)] = sources
    entries = _read_entries(_file_list_path(snapshot))
    content = os.path.join(os.path.dirname(snapshot), TREES, CONTENT)
    sources.update(
        (entry.key, FileSource(f"{content}/{entry.key}")) for entry in entries if entry.key
    )
    return Tree(entries, sources)


class SnapshotDraft:
    """An unfinished snapshot of the user's code folder (`copy`).  It is discarded unless `commit`
    is called.
    """

    def __init__(self, folder: str, scratch: str) -> None:
        self._folder, self._content = folder, os.path.join(folder, TREES, CONTENT)
        self.scratch = scratch
        """The temporary folder for the unfinished snapshot's new files, each named by its hash."""

    @cached_property
    def stored_sizes(self) -> set[int]:
        """Return the sizes of the saved files.  A file of any other size is certainly new."""
        return {file.stat().st_size for file in os.scandir(self._content)}

    def lacks_content(self, entry: Entry) -> bool:
        """Return whether this file's content still has to be copied, because neither a saved
        snapshot nor this unfinished one has it.
        """
        with suppress(FileNotFoundError):
            if os.stat(f"{self._content}/{entry.key}").st_size == entry.size:
                return False
        return not os.path.exists(f"{self.scratch}/{entry.key}")

    def commit(self, name: str, entries: Collection[Entry]) -> None:
        """Save this copy of the user's code under `name`, and fsync it to survive a crash."""
        if is_intact(os.path.join(self._folder, name)):
            # Do not rewrite an intact snapshot, which may be in use.
            return
        records = zlib.compress(b"".join(listing.pack_entries(entries)), 1)
        new = {entry.key for entry in entries}.intersection(os.listdir(self.scratch))
        sync_files([f"{self.scratch}/{key}" for key in new])
        for key in new:
            os.replace(f"{self.scratch}/{key}", f"{self._content}/{key}")
        sync_folder(self._content)
        listed = f"{self.scratch}/{LIST}"
        write_synced(listed, os.O_CREAT, records)
        os.replace(listed, _file_list_path(os.path.join(self._folder, name)))
        for folder in os.path.dirname(self._content), self._folder:
            sync_folder(folder)


@contextmanager
def draft_snapshot(folder: str) -> Iterator[SnapshotDraft]:
    """Lock the snapshot store in `folder`, and yield a new, empty snapshot to fill.  It is
    discarded unless its `commit` is called.
    """
    with lock_for_writing(folder):
        os.makedirs(folder, 0o700, exist_ok=True)
        os.makedirs(os.path.join(folder, TREES, CONTENT), 0o700, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=os.path.join(folder, TREES), prefix="new-") as scratch:
            yield SnapshotDraft(folder, scratch)


def prune(folder: str, used: Iterable[str]) -> None:
    """Delete the saved copies of the user's code in `folder` that are no longer needed, including
    half-written ones.

    A copy is kept if it is named in `used`, or if this process is still reading it.
    """
    trees = os.path.join(folder, TREES)
    with lock_for_writing(folder):
        with _read_lock:
            kept = {
                _file_list_path(snapshot)
                for snapshot in (*used, *(sources.snapshot for sources in _read.values()))
            }
            present = {entry.path for entry in os.scandir(trees) if entry.name != CONTENT}
            for path in present - kept:
                if path.endswith(LIST):
                    os.unlink(path)
        for path in present - kept:
            shutil.rmtree(path, ignore_errors=True)
        if present - kept:
            # Sync the deletion of the snapshots before deleting their files' content.  Otherwise a
            # crash could bring back a snapshot whose content is gone.
            sync_folder(trees)
            needed = {entry.key for path in present & kept for entry in _read_entries(path)}
            for key in set(os.listdir(os.path.join(trees, CONTENT))) - needed:
                os.unlink(os.path.join(trees, CONTENT, key))


def remove(folder: str) -> None:
    """Delete `folder` with all its snapshots, ignoring errors."""
    content = os.path.join(folder, TREES, CONTENT)

    def unlink(keys: list[str]) -> None:
        """Delete the stored file contents that have these hashes."""
        for key in keys:
            os.unlink(f"{content}/{key}")

    # Delete in parallel: some disks take milliseconds to free each synced file, but can free
    # several at once.
    with suppress(OSError, RuntimeError), ThreadPoolExecutor(REMOVING_THREADS, "remove") as threads:
        keys = os.listdir(content)
        # Skip the first batch, which `rmtree` deletes below.  A small project then needs no
        # threads.
        for start in range(FILES_PER_BATCH, len(keys), FILES_PER_BATCH):
            threads.submit(unlink, keys[start : start + FILES_PER_BATCH])
    shutil.rmtree(folder, ignore_errors=True)


def _file_list_path(snapshot: str) -> str:
    """Return the path of the file that lists the snapshot's contents."""
    folder, name = os.path.split(snapshot)
    return os.path.join(folder, TREES, name + LIST)


def _read_entries(path: str) -> list[Entry]:
    """Read a snapshot's compressed list of files.  Raises OSError if it is damaged."""
    with open(path, "rb") as file:
        try:
            return listing.unpack_entries([zlib.decompress(file.read())])
        except (zlib.error, BadStream) as error:
            raise OSError(f"{path} is damaged ({error})") from error
