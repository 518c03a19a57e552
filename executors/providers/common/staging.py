"""Collects a node's outputs in a temporary folder beside their destination.

    .fetching-NAME-BOOT/content/KEY   the content of each file, under the key of its entry
    .fetching-NAME-BOOT/tree/         the tree, built from links to those when all are there

`content` survives an error or a kill, and the next fetch resumes from it.  It is not synced, so it
is valid only until a reboot.  A tar stream cannot be resumed, so its files are written straight
into `tree`, as are files that are in memory.  Functions raise OSError.
"""

import errno
import fcntl
import os
import posixpath
import shutil
import stat
import threading
import time
import uuid
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import cache, lru_cache
from time import monotonic

from cluster_reconciler.executors import origins
from cluster_reconciler.executors.node.globs import path_parts
from cluster_reconciler.executors.node.machine import boot_id, remove_flat_folder
from cluster_reconciler.executors.node.trees.delivery import (
    create_link_or_empty_file,
    is_folder,
    try_hard_link,
    write_file,
)
from cluster_reconciler.executors.node.trees.listing import PIECE_BYTES, BadStream, Entry
from cluster_reconciler.executors.node.trees.stream import DiskSpaceChecker, set_mode_and_mtime
from cluster_reconciler.executors.support.synced import sync_files

STAGED = origins.STAGED
STALE_S = 24 * 3600
"""The seconds for which an interrupted download of outputs is kept so that it can be resumed.
After that, the download of any other node may delete it.
"""
SEARCH_S = 60
"""The seconds between two searches of a folder for interrupted downloads."""
CLASHES_MAX = 100
_NO_SYMLINKS = errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS
_STAGING = threading.Lock()


class StagingFolder:
    """A temporary folder in which downloaded outputs are assembled before they move to their
    destination.

    The folder stays locked against other downloads until the constructor's `ExitStack` is closed.
    """

    def __init__(self, folder: str, stack: ExitStack) -> None:
        above, name = os.path.split(folder)
        if not os.path.isdir(above):
            os.makedirs(above, exist_ok=True)
        self.path = os.path.join(above, f"{STAGED}{name[:100]}-{_boot_key()}")
        with ExitStack() as stale, _STAGING, ExitStack() as making:
            # Lock the parent folder while staging folders are checked and created.  Continue
            # without the lock if the file system cannot lock folders.
            with suppress(OSError):
                fcntl.flock(_open_descriptor(above, making), fcntl.LOCK_EX)
            for other in _staging_folders(above, monotonic() // SEARCH_S):
                if other != self.path and _is_abandoned_staging(other, self.path, stale):
                    stale.callback(remove_tree, other)
            os.makedirs(self.path, 0o700, exist_ok=True)
            # If another run's download holds this staging folder, use one with a random name.
            if _try_lock_folder(self.path, stack) is False:
                self.path += uuid.uuid4().hex
                os.mkdir(self.path, 0o700)
                _try_lock_folder(self.path, stack)
        self.content, self.tree = f"{self.path}/content", f"{self.path}/tree"
        self.refused: list[str] = []
        """The symbolic links that were skipped, because they leave the tree or this disk has no
        links.
        """
        self.renamed: dict[str, str] = {}
        """The new path of each entry whose name clashed, as `Log` and `log` do on a Mac.  The later
        entry gets a suffix such as `~2`.
        """
        self._folders, self._disk_space = {""}, DiskSpaceChecker()
        self._files = 0
        self._to_sync: list[str] = []
        if os.path.lexists(self.tree):
            remove_tree(self.tree)
        os.mkdir(self.tree)

    def remove(self) -> None:
        """Delete the download's temporary folder with its contents, and ignore errors."""
        # After a successful fetch, only plain files in `content` remain, so try deleting just
        # those.  Fall back on the slower recursive removal if anything else is left.
        remove_flat_folder(self.content)
        try:
            os.rmdir(self.path)
        except OSError:
            remove_tree(self.path)

    def delete_unusable_leftovers(self, entries: Sequence[Entry]) -> None:
        """Prepare to resume an interrupted download, by deleting the leftover files that cannot be
        used.

        A file cannot be used if the new file list `entries` does not have it, or if it is
        hard-linked to a file that has since been edited.
        """
        os.makedirs(self.content, exist_ok=True)
        by_key = {entry.key: entry for entry in entries if entry.size}
        for file in list(os.scandir(self.content)):
            info, entry = file.stat(), by_key.get(file.name)
            if entry is None or (
                info.st_nlink > 1
                and (info.st_size, info.st_mtime_ns) != (entry.size, entry.mtime_ns)
            ):
                os.unlink(file.path)

    def staged_path(self, path: str) -> str:
        """Return where the downloaded file `path` is within the temporary folder.  That is `path`
        itself, unless a name clash forced a rename.
        """
        above = path
        while self.renamed and above:
            if above in self.renamed:
                return self.renamed[above] + path[len(above) :]
            above = above.rpartition("/")[0]
        return path

    def add(self, entry: Entry, pieces: Iterable[tuple[int, bytes]] | None = None) -> None:
        """Create one downloaded file or folder in the temporary folder.  Symbolic links are ignored
        until `finish`.

        `pieces` yields the file's data as (offset, bytes) pairs.  Omit it if the data has already
        been downloaded to `self.content`.

        This does not check that the path is safe.  Pass all entries to a `ListingValidator`
        first, in the same order.
        """
        if not stat.S_ISLNK(entry.mode):
            self._create(entry, pieces)

    def finish(self, entries: Collection[Entry], go_on: Callable[[], None]) -> tuple[int, int]:
        """Create the symbolic links and set the folders' modes, once all `entries` have been added.

        Returns the number of files and their total size.
        """
        for entry in (entry for entry in entries if stat.S_ISLNK(entry.mode)):
            go_on()
            self._create_symlink_if_safe(entry)
        counted = self._count_files()
        for entry in reversed([entry for entry in entries if stat.S_ISDIR(entry.mode)]):
            set_mode_and_mtime(self._full_path(entry.path), entry)
        return counted

    def sync(self) -> None:
        """Flush all downloaded files and folders to disk.  Call this after `finish`."""
        try:
            sync_files(self._to_sync)
        except OSError as error:
            # Flush all disks instead if a file's permissions prevent opening it (EACCES), or if the
            # file system cannot flush a folder (EINVAL).
            if error.errno not in {errno.EACCES, errno.EINVAL}:
                raise
            os.sync()

    def _count_files(self) -> tuple[int, int]:
        """Return the number and total size of the files in the temporary folder.  Also collect
        their paths, which `sync` later flushes to disk.

        This walks the folder instead of keeping a tally, because other code may have added or
        deleted files.  Raises OSError if there are fewer files than were written.
        """
        files, sizes, folders = 0, {}, [self.tree]
        while folders:
            folder = folders.pop()
            self._to_sync.append(folder)
            for name in os.listdir(folder):
                path = f"{folder}/{name}"
                info = os.lstat(path)
                if stat.S_ISDIR(info.st_mode):
                    folders.append(path)
                    continue
                files += 1
                if stat.S_ISREG(info.st_mode):
                    self._to_sync.append(path)
                    sizes[info.st_ino if info.st_nlink > 1 else path] = info.st_size
        if files < self._files:
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
        return files, sum(sizes.values())

    def _full_path(self, path: str) -> str:
        """Return the location on disk of the output `path`, inside the temporary folder."""
        return f"{self.tree}/{self.staged_path(path)}"

    def _create_symlink_if_safe(self, entry: Entry) -> None:
        """Create a downloaded symlink.  If it might lead outside the download folder, or the disk
        has no symlinks, add it to `self.refused` instead.
        """
        try:
            if link := self._safe_link_target(entry):
                self._create(entry._replace(link=link), None)
                return
        except OSError as error:
            # Skip the link if the file system has no symlinks.  No content is lost, because the
            # link's target is fetched too.
            if error.errno not in _NO_SYMLINKS:
                raise
        self.refused.append(entry.path)

    def _create(self, entry: Entry, pieces: Iterable[tuple[int, bytes]] | None) -> None:
        """Create the downloaded file, folder or link `entry` in the temporary folder.  If its name
        is taken, add a suffix such as `~2`.

        An existing path is never opened, so a symbolic link cannot redirect the write.
        """
        destination = plain = self.staged_path(entry.path)
        if pieces is not None or not entry.size:
            self._disk_space.reserve_space(self.tree, entry.size)
        for number in range(2, CLASHES_MAX):
            try:
                self._write_entry(entry, pieces, f"{self.tree}/{destination}")
                break
            except FileExistsError:
                destination = f"{plain}~{number}"
        else:
            raise BadStream(
                f"cannot save the output {entry.path[:200]!r}: its name collides with too many "
                "other outputs on the destination file system; rename them on the node"
            )
        self._files += not stat.S_ISDIR(entry.mode)
        if destination != plain:
            self.renamed[entry.path] = destination

    def _write_entry(
        self, entry: Entry, pieces: Iterable[tuple[int, bytes]] | None, full: str
    ) -> None:
        """Create the downloaded file, folder or link `entry` at the path `full`.  A file's data
        comes from `pieces`, or else from its copy in the folder `self.content`.
        """
        if stat.S_ISDIR(entry.mode):
            os.mkdir(full, 0o700)
            self._folders.add(entry.path)
        elif not entry.size:
            create_link_or_empty_file(entry, full, self._full_path(entry.link))
        elif pieces is not None:
            write_file(entry, pieces, full)
        elif not try_hard_link(source := f"{self.content}/{entry.key}", full):
            os.close(os.open(full, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
            os.replace(source, full)

    def _safe_link_target(self, entry: Entry) -> str:
        """Return the target to give the downloaded symbolic link `entry`, or "" if the link might
        point outside the download folder.

        The target is normalized, so that `../a/../b` becomes `../b`.  A `..` in the middle would be
        unsafe, because `a` might itself be a link to somewhere else.
        """
        at = above = posixpath.dirname(entry.path)
        for name in path_parts(entry.link):
            if name == ".." and not (at and at in self._folders):
                return ""
            at = posixpath.dirname(at) if name == ".." else posixpath.join(at, name)
        if entry.link.startswith("/"):
            return ""
        if (self.staged_path(at), self.staged_path(above)) != (at, above):
            return os.path.relpath(self._full_path(at), self._full_path(above))
        plain = posixpath.normpath(entry.link)
        return entry.link if path_parts(entry.link) == path_parts(plain) else plain


def remove_tree(path: str) -> None:
    """Delete a folder recursively, including read-only subfolders, and ignore errors."""
    shutil.rmtree(path, ignore_errors=True)
    if is_folder(path):
        for above, folders, _ in os.walk(path):
            for folder in filter(is_folder, (os.path.join(above, name) for name in folders)):
                with suppress(OSError):
                    os.chmod(folder, 0o700)
        shutil.rmtree(path, ignore_errors=True)


def remove_checkpoint_copy(folder: str) -> None:
    """Delete a saved copy of checkpoints, and ignore errors.

    The folder is renamed first, so that a partly deleted copy never looks complete.
    """
    home, name = os.path.split(folder)
    with suppress(OSError):
        origins.remove_origin_file(folder)
        old = f"{home}/{STAGED}{name}"
        os.rename(folder, old)
        remove_tree(old)


def remove_empty_checkpoint_folder(home: str) -> None:
    """Remove a node's checkpoint folder and its parent, if they are empty."""
    for empty in f"{home}/{origins.BESIDE}", home, os.path.dirname(home):
        with suppress(OSError):
            os.rmdir(empty)


def remove_staging_unless_locked(path: str) -> None:
    """Delete a download's temporary folder, unless a running download has it locked."""
    with ExitStack() as stack:
        if _try_lock_folder(path, stack) is not False:
            remove_tree(path)


def are_same_folders(ours: str, theirs: str) -> bool:
    """Return whether two folders have the same names, modes and content."""
    try:
        names = sorted(os.listdir(ours))
        return (
            is_folder(theirs)
            and names == sorted(os.listdir(theirs))
            and all(
                _has_same_content_and_mode(f"{ours}/{name}", f"{theirs}/{name}") for name in names
            )
        )
    except PermissionError, NotADirectoryError:
        return False


def copy_mtimes(ours: str, theirs: str) -> None:
    """Give each file under the folder `theirs` the mtime of the matching file under `ours`.

    The mtimes matter because they are later used to tell whether a job wrote a file before or after
    a restart.
    """
    for above, _, names in os.walk(ours):
        for path in (f"{above}/{name}" for name in names):
            with suppress(OSError):
                other, mtime = theirs + path.removeprefix(ours), os.lstat(path).st_mtime_ns
                if (info := os.lstat(other)).st_mtime_ns != mtime:
                    os.utime(other, ns=(info.st_atime_ns, mtime), follow_symlinks=False)


def remove_duplicates(folder: str, result: str) -> None:
    """Delete each file under `folder` that has an identical copy at the same path under the folder
    `result`.  Folders that end up empty are deleted too.
    """
    os.chmod(folder, os.stat(folder).st_mode | 0o700)
    for name in os.listdir(folder):
        ours, theirs = f"{folder}/{name}", f"{result}/{name}"
        with suppress(OSError):
            if is_folder(ours) and is_folder(theirs):
                remove_duplicates(ours, theirs)
            elif _has_same_content_and_mode(ours, theirs):
                os.unlink(ours)
    if not os.listdir(folder):
        os.rmdir(folder)


def _has_same_content_and_mode(ours: str, theirs: str) -> bool:
    info, other_info = os.lstat(ours), os.lstat(theirs)
    if os.path.samestat(info, other_info):
        return True
    if stat.S_ISLNK(info.st_mode):
        return stat.S_ISLNK(other_info.st_mode) and os.readlink(ours) == os.readlink(theirs)
    if info.st_mode & ~stat.S_ISGID != other_info.st_mode & ~stat.S_ISGID:
        return False
    if stat.S_ISDIR(info.st_mode):
        return are_same_folders(ours, theirs)
    if info.st_size != other_info.st_size:
        return False
    with open(ours, "rb") as file, open(theirs, "rb") as other:
        while data := file.read(PIECE_BYTES):
            if data != other.read(PIECE_BYTES):
                return False
    return True


@cache
def _boot_key() -> str:
    """Return an id that changes at each reboot.  A partial download is resumed only under the same
    id, since a reboot may have corrupted its files.

    If the kernel has no boot id, as on macOS, the id is random and lasts only for this process.
    """
    return boot_id().replace("-", "") or uuid.uuid4().hex


@lru_cache(maxsize=64)
def _staging_folders(folder: str, _period: float) -> tuple[str, ...]:
    """List the unfinished downloads in `folder`.  The list is cached until `_period` changes.

    Without the cache, a sweep would take quadratic time: each task's fetch would list a folder that
    has an entry for each task.
    """
    return tuple(
        os.path.join(folder, name) for name in os.listdir(folder) if name.startswith(STAGED)
    )


def _is_abandoned_staging(path: str, ours: str, stack: ExitStack) -> bool:
    """Return whether the temporary folder `path` is left over from an old download.

    If so, it stays locked, where possible, until `stack` is closed.  `ours` is the current
    download's temporary folder.
    """
    stem, _, boot = path.rpartition("-")
    with suppress(OSError):
        if boot == _boot_key() and time.time() < os.stat(f"{path}/content").st_mtime + STALE_S:
            return False
    has_lock = _try_lock_folder(path, stack)
    # Getting the lock proves that the folder is abandoned.  On a file system without locks
    # (`has_lock` is None), count only this node's own folders as abandoned, because another node's
    # download might still be running.
    return stem == ours.rpartition("-")[0] if has_lock is None else has_lock


def _try_lock_folder(path: str, stack: ExitStack) -> bool | None:
    """Try to lock the folder until `stack` is closed, without waiting.

    Return True on success and False if someone else holds the lock.  Return None on any other
    error, for example if the file system has no locks.
    """
    try:
        fcntl.flock(_open_descriptor(path, stack), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return None
    return True


def _open_descriptor(path: str, stack: ExitStack) -> int:
    """Open `path` for reading, and return a descriptor that is closed together with `stack`."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    stack.callback(os.close, descriptor)
    return descriptor
