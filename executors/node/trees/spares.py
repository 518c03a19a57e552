"""Lets an upload use the files that earlier nodes have left in the upload cache.

    CACHE/spares/KEY.ID    a removed node's copy of the cached input KEY, which saves a copy
    CACHE/spares/HASH.out  a downloaded output, which saves an upload to a later pipeline step.
                           Until its node is removed, it is a symbolic link to the node's file.

A command has had these files, so their metadata proves nothing: it may miss a write through a
memory map, or within one tick of the clock.  An input is compared with the cached file before it is
used, and an output with the hash of the file that would be uploaded.  So any spare may be missing,
outdated or damaged.  `agent/recycling.py` adds and replaces spares.  Deleting one needs the
cache's lock.
"""

from __future__ import annotations

import fcntl
import os
import signal
from contextlib import suppress
from itertools import zip_longest

from cluster_reconciler.executors.node.machine import names_in, open_descriptor
from cluster_reconciler.executors.node.trees.delivery import try_reflink, write_file
from cluster_reconciler.executors.node.trees.listing import FileSource, read_file_pieces
from cluster_reconciler.executors.node.trees.stream import (
    Digest,
    check_disk_space,
    set_mode_and_mtime,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

    from cluster_reconciler.executors.node.trees.listing import Entry
    from cluster_reconciler.executors.node.trees.stream import TransferProgress

SPARES, OUTPUT = "spares", ".out"
SPARE_BYTES_MIN = 32 * 1024
"""Less data is copied or sent as fast as it is checked."""


def spare_name_of_output(path: str) -> str:
    """Return the name of the spare for the output that a later step gets at `path`."""
    from hashlib import sha256  # noqa: PLC0415 - each keeper would carry it

    return sha256(os.fsencode(path)).hexdigest()[:32] + OUTPUT


def is_unshared(path: str) -> bool:
    """Return whether the file certainly has no other name, and no process has it open or mapped.

    Linux grants a write lease only on such a file.  NFS and other systems grant none.
    """
    with suppress(OSError, AttributeError), open_descriptor(path, os.O_NONBLOCK) as file:
        # The default signal for a broken lease, SIGIO, would end this process.
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        return os.fstat(file).st_nlink == 1 and not os.path.islink(path)
    return False


class Spares:
    """The spares of one upload cache, for the duration of one upload."""

    def __init__(self, folder: str, progress: TransferProgress) -> None:
        """Open the spares of the locked cache `folder`.  Reading them counts as `progress`."""
        self._folder, self._progress = f"{folder}/{SPARES}", progress
        self._inputs: dict[str, list[str]] = {}
        for name in names_in(self._folder):
            self._inputs.setdefault(name.partition(".")[0], []).append(name)

    def move_input(self, entry: Entry, cached: FileSource, full: str) -> bool:
        """Move a spare that equals `cached` to the new path `full`.  Return False if none does."""
        while self._inputs.get(entry.key):
            spare = f"{self._folder}/{self._inputs[entry.key].pop()}"
            with suppress(OSError):
                if self._is_like_a_new_copy(spare, entry, cached):
                    os.rename(spare, full)
                    set_mode_and_mtime(full, entry)
                    return True
            with suppress(OSError):
                os.unlink(spare)
        return False

    def _is_like_a_new_copy(self, spare: str, entry: Entry, cached: FileSource) -> bool:
        if not is_unshared(spare):
            return False
        # Use the same mode for the comparison, because an ACL attribute includes the mode.
        os.chmod(spare, os.stat(cached.path).st_mode)
        if _attributes(spare) != _attributes(cached.path):
            return False
        # Clone the cached file if the file system can, which is faster than reading both files.
        os.chmod(spare, 0o600)
        with open_descriptor(spare, os.O_WRONLY) as file:
            if try_reflink(entry, cached, file):
                return True
        pairs = zip_longest(self._read(entry, spare), self._read(entry, cached.path))
        return all(ours == theirs for ours, theirs in pairs)

    def copy_output(self, entry: Entry, digest: str, stored: Entry, full: str) -> None:
        """Use up the spare for the output `entry`.  If its content has this `digest`, copy it to
        `full`, with the mode and mtime of `stored`.
        """
        spare, found = f"{self._folder}/{spare_name_of_output(entry.path)}", Digest()
        draft = f"{self._folder}/{os.urandom(8).hex()}"

        def hash_pieces() -> Iterator[tuple[int, bytes]]:
            for offset, piece in self._read(entry, spare):
                found.add(offset, piece)
                yield offset, piece

        # Hash the bytes that are written, because a process might still change the spare.
        with suppress(OSError):
            check_disk_space(self._folder, entry.size - entry.holes, 1)
            write_file(stored, hash_pieces(), draft)
            if found.value().hex() == digest:
                os.rename(draft, full)
        for used in spare, draft:
            with suppress(OSError):
                os.unlink(used)

    def _read(self, entry: Entry, path: str) -> Iterator[tuple[int, bytes]]:
        for offset, piece in read_file_pieces(entry, FileSource(path)):
            self._progress.size += len(piece)
            yield offset, piece


def _attributes(path: str) -> object:
    """Return what a command can change about a file, other than its bytes, mode and times."""
    info = os.lstat(path)
    extended = {name: os.getxattr(path, name) for name in os.listxattr(path)}
    return info.st_size, info.st_uid, info.st_gid, extended
