"""Builds a tree in a node's working folder, from sources on the same machine.

Each node gets files of its own, so none can change another's, or their source.  The node's folder
has these records for each kind of tree, "code" or "inputs":

    KIND.name      which tree was delivered completely; it is written last
    KIND.list      the paths delivered so far, each ended by a NUL
    KIND.entries   the entries of that tree, so that the next one leaves equal files alone; a small
                   local tree has none.  A file with a ctime after this record's mtime has changed.

The tree is the user's own, so its links may lead anywhere.  Functions raise OSError.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import sys
import time
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import write_atomically
from cluster_reconciler.executors.node.machine import read_file
from cluster_reconciler.executors.node.trees.listing import (
    PIECE_BYTES,
    BadStream,
    Changed,
    FileSource,
    pack_entries,
    read_file_pieces,
    unpack_entries,
)
from cluster_reconciler.executors.node.trees.stream import (
    CHECK_BYTES,
    set_mode_and_mtime,
    start_writeback,
    write_at,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterable, Iterator

    from cluster_reconciler.executors.node.trees.listing import Entry, Tree

CODE, INPUTS = "code", "inputs"
SENT_FILE = "sent.json"
"""The record of the delivered files as the command has found them.  See
`files.mark_outputs_unfetched`."""
LINKS_FILE = "inputs.links"
"""See `node/setup_links.py`."""
_FICLONE = 0x40049409
_NO_LINKS = errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.EXDEV, errno.EMLINK


def delivered_version(folder: str, kind: str = CODE) -> str:
    """Return the version name of the code or inputs (`kind`) last uploaded to the node in `folder`,
    or "" if there is no complete upload.
    """
    return os.fsdecode(read_file(os.path.join(folder, f"{kind}.name")))


def delivered_paths(folder: str, kind: str) -> list[str]:
    """Return the relative paths that the last upload of `kind` ("code" or "inputs") put into the
    node's working folder.
    """
    return os.fsdecode(read_file(os.path.join(folder, f"{kind}.list"))).split("\0")[:-1]


def forget_uploaded_file_states(folder: str) -> None:
    """Delete the record of how the uploaded files looked when the node's command started.

    Call this before changing those files, so that the changes are not attributed to the command.
    """
    with suppress(FileNotFoundError):
        os.unlink(os.path.join(folder, SENT_FILE))


def delivered_at(folder: str, kind: str) -> int:
    """Return when the last upload of `kind` was complete, in nanoseconds, or 0 if that is unknown.

    Compare this with a file's ctime, which reveals a write that kept the size and the mtime.
    """
    with suppress(OSError):
        info = os.stat(os.path.join(folder, f"{kind}.entries"))
        return info.st_mtime_ns if info.st_size else 0
    return 0


def unchanged_files(folder: str, work: str, kind: str) -> set[Entry]:
    """Return the files of the node's latest upload that are still unchanged in its working folder,
    `work`.
    """
    unchanged, folders, since = set(), {""}, delivered_at(folder, kind)
    with suppress(BadStream):
        for entry in unpack_entries([read_file(os.path.join(folder, f"{kind}.entries"))]):
            if os.path.dirname(entry.path) not in folders:
                # The entry's parent is no longer a real folder, so treat the entry as changed.  If
                # the parent is a symbolic link, the upload might replace it with an empty folder.
                continue
            with suppress(OSError):
                info = os.lstat(os.path.join(work, entry.path))
                is_same = entry[1:4] == (info.st_mode, info.st_size, info.st_mtime_ns)
                if stat.S_ISDIR(info.st_mode):
                    folders.add(entry.path)
                elif is_same and entry.size and info.st_nlink == 1 and info.st_ctime_ns <= since:
                    unchanged.add(entry)
    return unchanged


def copy_file(entry: Entry, source: FileSource, full: str, *, is_synced: bool = False) -> None:
    """Copy `source` to the new file `full`, as a copy-on-write clone if the file system can.

    `is_synced` says that the caller will sync the file, so that the disk should begin early.
    """
    descriptor = os.open(full, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        if entry.size > PIECE_BYTES and try_reflink(entry, source, descriptor):
            set_mode_and_mtime(descriptor, entry)
        else:
            _write_pieces(descriptor, entry, read_file_pieces(entry, source), is_synced=is_synced)
    finally:
        os.close(descriptor)


def write_file(entry: Entry, pieces: Iterable[tuple[int, bytes]], full: str) -> None:
    """Create a new file from pairs of offset and data.  Gaps between the pieces become holes."""
    descriptor = os.open(full, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        _write_pieces(descriptor, entry, pieces)
    finally:
        os.close(descriptor)


def _write_pieces(
    descriptor: int, entry: Entry, pieces: Iterable[tuple[int, bytes]], *, is_synced: bool = False
) -> None:
    """Write (offset, data) pairs to the open file, and give it the size, mode and mtime of
    `entry`.
    """
    end = flushed = 0
    for offset, piece in pieces:
        write_at(descriptor, offset, piece)
        end = offset + len(piece)
        if is_synced and end - flushed >= CHECK_BYTES:
            start_writeback(descriptor, flushed)
            flushed = end
    if end < entry.size:
        os.ftruncate(descriptor, entry.size)
    set_mode_and_mtime(descriptor, entry)


def try_reflink(entry: Entry, source: FileSource, descriptor: int) -> bool:
    """Make the open file a copy-on-write clone of `source`, and return whether that worked."""
    if sys.platform != "linux":
        return False
    with open(source.path, "rb", buffering=0) as file:
        try:
            fcntl.ioctl(descriptor, _FICLONE, file.fileno())
        except OSError:
            return False
        source.check_unchanged(file.fileno())
    if os.fstat(descriptor).st_size != entry.size:
        raise Changed(f"{source.path} has changed while it was read")
    return True


def deliver(
    tree: Tree,
    folder: str,
    work: str,
    name: str,
    kind: str = CODE,
    *,
    make: Callable[[Entry, FileSource, str], None] = copy_file,
    notes_entries: bool = True,
) -> None:
    """Update the node's working folder `work` to match the upload `tree`: write new and changed
    files, and delete files of the previous upload that `tree` no longer has.

    `kind` says whether the upload is code or inputs, and `name` identifies its version.  The record
    of what was delivered is kept in `folder`.  Unchanged files are not read, if the previous call
    had `notes_entries`.  It is safe to call this again after a crash or an error.
    """
    if not os.path.isdir(work):
        os.makedirs(os.path.realpath(work), 0o700, exist_ok=True)
    record = os.path.join(folder, kind)
    earlier, same = set(delivered_paths(folder, kind)), unchanged_files(folder, work, kind)
    folders = [entry for entry in tree.entries if stat.S_ISDIR(entry.mode)]
    _invalidate_delivery_records(folder, kind)
    if gone := earlier.difference(entry.path for entry in tree.entries):
        remove_paths(os.path.realpath(work), gone)
    others = _preexisting_folders(folders, work, earlier)
    paths = (entry.path for entry in tree.entries if entry.path not in others)
    write_atomically(f"{record}.list", os.fsencode("\0".join([*sorted(paths), ""])))
    for entry in tree.entries:
        full = f"{work}/{entry.path}"
        if stat.S_ISDIR(entry.mode):
            if entry.path not in others:
                _make_folder(full)
        elif entry not in same:
            try:
                _create_entry(tree, entry, work, make)
            except FileExistsError:
                # Replace the existing path instead of writing to it, because it may be a link.
                (os.rmdir if is_folder(full) else os.unlink)(full)
                _create_entry(tree, entry, work, make)
    for entry in reversed(folders):
        if entry.path not in others:
            set_mode_and_mtime(f"{work}/{entry.path}", entry)
    if notes_entries:
        # Save the file list, so that the next upload can skip unchanged files.  A failure is
        # ignored.
        with suppress(OSError):
            write_atomically(f"{record}.entries", b"".join(pack_entries(tree.entries)))
    write_atomically(f"{record}.name", os.fsencode(name))


def _invalidate_delivery_records(folder: str, kind: str) -> None:
    """Erase the saved version and file metadata of the node's last upload of `kind`, such as "code"
    or "inputs".  Call this before changing the uploaded files.
    """
    record = os.path.join(folder, kind)
    for outdated in f"{record}.name", f"{record}.entries":
        # Empty the file only if it exists.  Creating it would slow down the next atomic write,
        # because ext4 flushes to disk whenever a rename replaces an existing file.
        if os.path.lexists(outdated):
            write_atomically(outdated, b"")
    if kind in {CODE, INPUTS}:
        forget_uploaded_file_states(folder)


def _preexisting_folders(folders: list[Entry], work: str, earlier: set[str]) -> set[str]:
    """Find which of an upload's `folders` someone else, such as the node's command, has already
    created in `work`.  Return their paths, so that the upload can leave those folders as they are.

    `earlier` holds the paths that the previous upload created.  A symbolic link to a folder counts
    as a folder.
    """
    others, staying = set(), {""}
    for path in (entry.path for entry in folders):
        full = f"{work}/{path}"
        if os.path.dirname(path) in staying and os.path.isdir(full):
            if path not in earlier:
                others.add(path)
            if path in others or is_folder(full):
                staying.add(path)
    return others


def _create_entry(
    tree: Tree, entry: Entry, work: str, make: Callable[[Entry, FileSource, str], None]
) -> None:
    """Create one uploaded file or link in the folder `work`.  `make` writes a file that has
    data.
    """
    if entry.size:
        make(entry, tree.sources[entry.key], f"{work}/{entry.path}")
    else:
        create_link_or_empty_file(entry, f"{work}/{entry.path}", f"{work}/{entry.link}")


def create_link_or_empty_file(entry: Entry, full: str, first: str) -> None:
    """Create an entry that has no data of its own at the path `full`: a symbolic link, a hard link
    or an empty file.

    `first` is the existing file that a hard link refers to.  Raises FileExistsError if `full`
    exists.
    """
    if stat.S_ISLNK(entry.mode):
        os.symlink(entry.link, full)
        with suppress(OSError, OverflowError, NotImplementedError):
            os.utime(full, ns=(time.time_ns(), entry.mtime_ns), follow_symlinks=False)
    elif not entry.link:
        write_file(entry, (), full)
    elif not try_hard_link(first, full):
        copy_file(entry._replace(size=os.lstat(first).st_size), FileSource(first), full)


def try_hard_link(first: str, full: str) -> bool:
    """Create a hard link to `first` at `full`.  Return False if the file system cannot do that."""
    try:
        os.link(first, full)
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        return False
    return True


def _make_folder(full: str) -> None:
    try:
        os.mkdir(full, 0o700)
    except FileExistsError:
        if is_folder(full):
            # Make the folder writable, since its files are written next.
            os.chmod(full, 0o700)
        else:
            os.unlink(full)
            os.mkdir(full, 0o700)


def remove_paths(work: str, paths: set[str]) -> None:
    """Delete the relative `paths` from the directory `work`, ignoring errors.

    A folder is deleted only if it is empty.  A path is skipped if one of its parents is a symbolic
    link.
    """
    for path in sorted(paths, reverse=True):
        full = os.path.join(work, path)
        above = os.path.dirname(full)
        if os.path.realpath(above) == above:
            with suppress(OSError):
                if not os.access(above, os.W_OK):
                    os.chmod(above, os.stat(above).st_mode | 0o700)
                (os.rmdir if is_folder(full) else os.unlink)(full)


def path_and_parents(path: str) -> Iterator[str]:
    """Yield a relative path, and then each folder above it."""
    while path:
        yield path
        path = os.path.dirname(path)


def is_folder(path: str) -> bool:
    """Return whether the path is a real folder, and not a symbolic link to one."""
    return os.path.isdir(path) and not os.path.islink(path)
