"""Builds a tree in a node's working folder, from sources on the same machine.

Each node gets files of its own, so none can change another's, or their source.  The node's folder
has these records for each kind of tree, "code" or "inputs":

    KIND.name      which tree was delivered completely; it is written last
    KIND.list      the paths delivered so far, each ended by a NUL
    KIND.entries   the entries of that tree, so that the next one leaves equal files alone; a small
                   local tree has none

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
    Source,
    content_of,
    packed,
    unpacked,
)
from cluster_reconciler.executors.node.trees.stream import CHECK_BYTES, begin_flush, stamp, write_at

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Iterable

    from cluster_reconciler.executors.node.trees.listing import Entry, Tree

CODE, INPUTS = "code", "inputs"
SENT_FILE = "sent.json"
"""The record of the delivered files as the command has found them.  See `files.note_start`."""
_FICLONE = 0x40049409
_NO_LINKS = errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.EXDEV, errno.EMLINK


def delivered(folder: str, kind: str = CODE) -> str:
    """Return the version name of the code or inputs (`kind`) last uploaded to the node in `folder`,
    or "" if there is no complete upload.
    """
    return os.fsdecode(read_file(os.path.join(folder, f"{kind}.name")))


def brought(folder: str, kind: str) -> list[str]:
    """Return the paths in the working folder that were delivered as `kind` ("code" or "inputs")."""
    return os.fsdecode(read_file(os.path.join(folder, f"{kind}.list"))).split("\0")[:-1]


def forget_sent(folder: str) -> None:
    """Discard `SENT_FILE`, because something other than the command will change those files."""
    with suppress(FileNotFoundError):
        os.unlink(os.path.join(folder, SENT_FILE))


def unchanged_files(folder: str, work: str, kind: str) -> set[Entry]:
    """Return the files of the node's latest upload that are still unchanged in its working folder,
    `work`.
    """
    unchanged, folders = set(), {""}
    with suppress(BadStream):
        for entry in unpacked([read_file(os.path.join(folder, f"{kind}.entries"))]):
            if os.path.dirname(entry.path) not in folders:
                continue  # What lies behind a link goes when a folder takes that link's place.
            with suppress(OSError):
                info = os.lstat(os.path.join(work, entry.path))
                is_same = entry[1:4] == (info.st_mode, info.st_size, info.st_mtime_ns)
                if stat.S_ISDIR(info.st_mode):
                    folders.add(entry.path)
                elif is_same and entry.size and info.st_nlink == 1:
                    unchanged.add(entry)
    return unchanged


def copy_file(entry: Entry, source: Source, full: str, *, is_synced: bool = False) -> None:
    """Copy `source` to the new file `full`, as a copy-on-write clone if the file system can.

    `is_synced` says that the caller will sync the file, so that the disk should begin early.
    """
    descriptor = os.open(full, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        if entry.size > PIECE_BYTES and _clone(entry, source, descriptor):
            stamp(descriptor, entry)
        else:
            _fill(descriptor, entry, content_of(entry, source), is_synced=is_synced)
    finally:
        os.close(descriptor)


def write_file(entry: Entry, pieces: Iterable[tuple[int, bytes]], full: str) -> None:
    """Create a new file from pairs of offset and data.  Gaps between the pieces become holes."""
    descriptor = os.open(full, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        _fill(descriptor, entry, pieces)
    finally:
        os.close(descriptor)


def _fill(
    descriptor: int, entry: Entry, pieces: Iterable[tuple[int, bytes]], *, is_synced: bool = False
) -> None:
    end = flushed = 0
    for offset, piece in pieces:
        write_at(descriptor, offset, piece)
        end = offset + len(piece)
        if is_synced and end - flushed >= CHECK_BYTES:
            begin_flush(descriptor, flushed)
            flushed = end
    if end < entry.size:
        os.ftruncate(descriptor, entry.size)
    stamp(descriptor, entry)


def _clone(entry: Entry, source: Source, descriptor: int) -> bool:
    if sys.platform != "linux":
        return False
    with open(source.path, "rb", buffering=0) as file:
        try:
            fcntl.ioctl(descriptor, _FICLONE, file.fileno())
        except OSError:
            return False
        source.check(file.fileno())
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
    make: Callable[[Entry, Source, str], None] = copy_file,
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
    earlier, same = set(brought(folder, kind)), unchanged_files(folder, work, kind)
    folders = [entry for entry in tree.entries if stat.S_ISDIR(entry.mode)]
    _outdate_records(folder, kind)
    if gone := earlier.difference(entry.path for entry in tree.entries):
        _take_back(os.path.realpath(work), gone)
    others = _folders_of_others(folders, work, earlier)
    paths = (entry.path for entry in tree.entries if entry.path not in others)
    write_atomically(f"{record}.list", os.fsencode("\0".join([*sorted(paths), ""])))
    for entry in tree.entries:
        full = f"{work}/{entry.path}"
        if stat.S_ISDIR(entry.mode):
            if entry.path not in others:
                _make_folder(full)
        elif entry not in same:
            try:
                _make(tree, entry, work, make)
            except FileExistsError:  # It is replaced and not written to: it may be a link.
                (os.rmdir if is_folder(full) else os.unlink)(full)
                _make(tree, entry, work, make)
    for entry in reversed(folders):
        if entry.path not in others:
            stamp(f"{work}/{entry.path}", entry)
    if notes_entries:
        with suppress(OSError):  # This record only speeds up the next delivery.
            write_atomically(f"{record}.entries", b"".join(packed(tree.entries)))
    write_atomically(f"{record}.name", os.fsencode(name))


def _outdate_records(folder: str, kind: str) -> None:
    record = os.path.join(folder, kind)
    for outdated in f"{record}.name", f"{record}.entries":
        if os.path.lexists(outdated):  # Replacing a file makes ext4 write it to the disk at once.
            write_atomically(outdated, b"")
    if kind in {CODE, INPUTS}:
        forget_sent(folder)


def _folders_of_others(folders: list[Entry], work: str, earlier: set[str]) -> set[str]:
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


def _make(tree: Tree, entry: Entry, work: str, make: Callable[[Entry, Source, str], None]) -> None:
    if entry.size:
        make(entry, tree.sources[entry.key], f"{work}/{entry.path}")
    else:
        make_bare(entry, f"{work}/{entry.path}", f"{work}/{entry.link}")


def make_bare(entry: Entry, full: str, first: str) -> None:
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
    elif not hard_link(first, full):
        copy_file(entry._replace(size=os.lstat(first).st_size), Source(first), full)


def hard_link(first: str, full: str) -> bool:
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
            os.chmod(full, 0o700)  # Its files are still to come.
        else:
            os.unlink(full)
            os.mkdir(full, 0o700)


def _take_back(work: str, paths: set[str]) -> None:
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


def is_folder(path: str) -> bool:
    """Return whether the path is a real folder, and not a symbolic link to one."""
    return os.path.isdir(path) and not os.path.islink(path)
