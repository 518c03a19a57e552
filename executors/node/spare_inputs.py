"""Removes the unchanged inputs from a working folder that is kept after its node has been removed.

The node's folder has the record `inputs.originals`, with the uploaded paths that are copies of the
user's files.  "" stands for all paths.  Without that record, nothing is removed.
"""

from __future__ import annotations

import os
from contextlib import suppress

from cluster_reconciler.executors.node.files import is_fetch_pending
from cluster_reconciler.executors.node.keeper.logs import encode_json_line, try_write_atomically
from cluster_reconciler.executors.node.machine import mount_entry, read_json_object
from cluster_reconciler.executors.node.trees.delivery import (
    INPUTS,
    path_and_parents,
    remove_paths,
    unchanged_files,
)
from cluster_reconciler.executors.node.trees.renewal import RENEWAL_FILE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Sequence

ORIGINALS_FILE = "inputs.originals"


def record_originals(folder: str, paths: Sequence[str]) -> None:
    """Record which of the inputs of the node in `folder` are copies of the user's files."""
    try_write_atomically(f"{folder}/{ORIGINALS_FILE}", encode_json_line({"paths": paths}))


def spare_inputs(folder: str, work: str, machine: str) -> set[str]:
    """Return the files in `work` that are certainly unchanged copies of the user's inputs.

    `folder` belongs to the node or task, and `machine` to its machine, which may have received
    inputs too.  Return none unless the outputs were fetched.  Call this before moving any file,
    because that changes its ctime.
    """
    spare: set[str] = set()
    with suppress(OSError):
        if is_fetch_pending(folder) or _hides_mapped_writes(work):
            return spare
        for receiver in {folder, machine}:
            if tops := set(read_json_object(receiver, ORIGINALS_FILE).get("paths", ())):
                paths = {entry.path for entry in unchanged_files(receiver, work, INPUTS)}
                paths -= {*read_json_object(receiver, RENEWAL_FILE).get("altered", ())}
                spare.update(path for path in paths if tops & {"", *path_and_parents(path)})
    return spare


def _hides_mapped_writes(path: str) -> bool:
    """Return whether `path` is on a tmpfs, where a write through a memory map changes no time."""
    return " - tmpfs " in mount_entry(path)


def remove_spare_inputs(kept: str, spare: set[str]) -> None:
    """Remove the files `spare` from the folder `kept`, and the folders that this leaves empty.  No
    link is followed, even if `kept` is one.
    """
    above, name = os.path.split(kept)
    paths = {part for path in spare for part in path_and_parents(path)}
    remove_paths(os.path.join(os.path.realpath(above), name), paths)
