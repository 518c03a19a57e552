"""Keeps one copy of a run's code on a shared disk, from which all its nodes get their files.

    ROOT/code/RUN/KEY   a whole file, synced before it got that name, and never changed
    NODE/code.due       a tree that a queued node builds from these files when it starts

Locks may not reach another host, so none is used: a node receives missing files in its own folder,
and renames them into place.  Only the login host makes and removes `ROOT/code/RUN`, so nothing
stays on a disk that it does not see.  Functions raise OSError.
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import write_atomically
from cluster_reconciler.executors.node.machine import names_in, open_descriptor, read_file
from cluster_reconciler.executors.node.trees.cache import is_intact_in_cache, refresh_mtime
from cluster_reconciler.executors.node.trees.delivery import (
    INPUTS,
    deliver,
    delivered_paths,
    delivered_version,
)
from cluster_reconciler.executors.node.trees.listing import (
    BadStream,
    FileSource,
    Tree,
    disk_bytes_needed,
    pack_entries,
    unpack_entries,
)
from cluster_reconciler.executors.node.trees.stream import free_bytes

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Container, Sequence

    from cluster_reconciler.executors.node.trees.listing import Entry

FOLDER, DUE_FILE = "code", "code.due"
FORGOTTEN_S = 7 * 24 * 3600
"""The age in seconds at which a run's unused code on a shared disk counts as abandoned, and is
deleted.  It is long, because a run may wait in a queue for days.
"""


class SharedCode:
    """A folder on a shared disk that holds one copy of a run's code for all its nodes.  Each upload
    uses its own instance of this class.
    """

    def __init__(self, root: str, run: str, entries: Sequence[Entry]) -> None:
        self.folder = os.path.join(root, FOLDER, run)
        # Check whether the run's folder exists by listing its parent.  On NFS, a listing asks the
        # server, whereas `os.path.exists` may return an outdated answer from the cache.
        self.is_used = run in names_in(os.path.dirname(self.folder))
        names = set(names_in(self.folder))
        self.present = {
            entry
            for entry in entries
            if entry.key in names and is_intact_in_cache(self.path_of(entry), entry)
        }
        self._keys = {entry.key for entry in self.present}
        if self.is_used and (lacking := [entry for entry in entries if entry not in self.present]):
            self.is_used = (
                disk_bytes_needed(lacking) + disk_bytes_needed(entries)
                <= free_bytes(self.folder) // 2
            )

    def path_of(self, entry: Entry) -> str:
        """Return the path at which the uploaded file `entry` is stored on the shared disk."""
        return f"{self.folder}/{entry.key}"

    def store_file(self, entry: Entry, received: str) -> None:
        """Move the uploaded file at the path `received` into the shared folder.  Skip the move if
        the folder already has the same content.
        """
        if entry.key not in self._keys and not is_intact_in_cache(self.path_of(entry), entry):
            with open_descriptor(received) as file:
                os.fsync(file)
            refresh_mtime(received)
            os.rename(received, self.path_of(entry))
        self._keys.add(entry.key)

    def stage_for_queued_node(self, tree: Tree, folder: str, version: str) -> None:
        """Make the code `tree` available to a queued node, without giving the node its own copy
        yet.

        The files go to the run's shared folder, and the node's `folder` gets only a list of them.
        The node copies them when it starts.  This saves disk space when many jobs are queued.
        """
        for entry in (entry for entry in tree.entries if entry.size):
            self.store_file(entry, tree.sources[entry.key].path)
        head = os.fsencode(f"{self.folder}\0{version}\0")
        write_atomically(
            os.path.join(folder, DUE_FILE), b"".join([head, *pack_entries(tree.entries)])
        )


def copy_deferred_code(folder: str, work: str) -> None:
    """Copy the node's code from the shared disk into `work`, if that was postponed while the node
    was queued.  See `SharedCode.stage_for_queued_node`.
    """
    path = os.path.join(folder, DUE_FILE)
    if os.path.exists(path) and not delivered_version(folder):
        try:
            files, version, listed = read_file(path).split(b"\0", 2)
            entries = unpack_entries([listed])
        except (ValueError, BadStream) as error:
            raise OSError(f"{path} cannot be read") from error
        # Skip code files that would overwrite one of the node's input files.
        inputs = set(delivered_paths(folder, INPUTS))
        entries = [
            entry for entry in entries if stat.S_ISDIR(entry.mode) or entry.path not in inputs
        ]
        sources = {entry.key: FileSource(f"{os.fsdecode(files)}/{entry.key}") for entry in entries}
        deliver(Tree(entries, sources), folder, work, os.fsdecode(version))


def create_shared_code_folder(root: str, run: str) -> None:
    """Create the folder on a shared disk that holds one copy of a run's code for all its nodes."""
    os.makedirs(root, 0o700, exist_ok=True)
    folder = os.path.join(root, FOLDER, run)
    os.makedirs(folder, 0o700, exist_ok=True)
    os.utime(folder)


def remove_shared_code(root: str, ended: str, runs_with_nodes: Container[str]) -> None:
    """Delete the uploaded code of the finished run named `ended` from the shared disk at `root`.

    Also delete the code of any run that has not touched it for `FORGOTTEN_S` seconds, as happens
    when a reconciler is killed.  Nothing is deleted for the runs in `runs_with_nodes`.
    """
    above = os.path.join(root, FOLDER)
    for run in names_in(above):
        with suppress(OSError):
            folder = f"{above}/{run}"
            is_forgotten = os.stat(folder).st_mtime < time.time() - FORGOTTEN_S
            if (run == ended or is_forgotten) and run not in runs_with_nodes:
                for name in os.listdir(folder):
                    os.unlink(f"{folder}/{name}")
                os.rmdir(folder)
    with suppress(OSError):
        os.rmdir(above)
