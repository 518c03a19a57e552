"""Lets a remote node's commands run in an existing folder of the user's (`workdir`).

This package never writes to that folder.  The node directory names it in a record, and keeps its
own `work`, which stays empty.  So whatever removes, keeps or fills `work` cannot reach the user's
files.
"""

from __future__ import annotations

import os
import re
from binascii import b2a_base64
from contextlib import suppress

from cluster_reconciler.executors.node.files import FOUND_FILE, list_outputs, version_of
from cluster_reconciler.executors.node.globs import covers
from cluster_reconciler.executors.node.keeper.logs import encoded, write_atomically
from cluster_reconciler.executors.node.machine import WORKDIR_FILE, names_in, workdir_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from cluster_reconciler.executors.node.protocol import InPlace

MARK = 7
"""The number of characters in the hash of an output file's path.  Hashes are sent instead of paths
so that even the longest list of files fits into one request.
"""


def mark_of(path: str) -> str:
    """Return a short hash of the path string.

    These hashes are a compact way to tell a job's new machine which files the job wrote on its
    previous machine.
    """
    from hashlib import sha256  # noqa: PLC0415 - each agent would load it

    return b2a_base64(sha256(os.fsencode(path)).digest())[:MARK].decode()


def use_workdir(folder: str, workdir: str, in_place: InPlace) -> None:
    """Prepare a node to run in the user's existing directory `workdir`.  Call this before each
    start.  Raises OSError if the directory is unusable.

    The first call notes, in the node's own `folder`, which files already match the output patterns
    in `in_place`.  They are then not mistaken for new results.
    """
    workdir = os.path.expanduser(workdir)
    check_workdir(workdir, in_place["inodes"])
    if workdir_of(folder):
        return
    # Versions are compared, and not times: the clock of that disk may differ from all others.
    versions, marks = {}, in_place["own"]
    files = []
    own_marks = {marks[at : at + MARK] for at in range(0, len(marks), MARK)}
    is_fetched = re.compile(in_place["fetched"]).search
    existing = list_outputs(workdir, in_place["outputs"], lambda path: is_fetched(f"/{path}/"))
    for entry in existing.entries:
        full = os.path.join(workdir, entry.path)
        if not os.path.isdir(full):
            files.append(entry.path)
            with suppress(OSError):
                if not (own_marks and mark_of(entry.path) in own_marks):
                    versions[entry.path] = version_of(full)
    record = {
        "versions": versions,
        "fetched": in_place["fetched"],
        "outputs": in_place["outputs"],
        "absent": [] if existing.unreadable else _without_files(in_place["outputs"], files),
    }
    write_atomically(os.path.join(folder, FOUND_FILE), encoded(record), sync=True)
    write_atomically(os.path.join(folder, WORKDIR_FILE), os.fsencode(workdir), sync=True)


def _without_files(globs: list[str], files: list[str]) -> list[str]:
    return [glob for glob in globs if not any(covers(glob, path) for path in files)]


def check_workdir(workdir: str, inodes: dict[str, int]) -> None:
    """Check that this host can enter `workdir`, and that the path leads to the same folder here as
    on the reconciler's host.  Raises OSError otherwise.

    `inodes` maps paths relative to `workdir` to the inode numbers that the reconciler sees for
    them.
    """
    if not (os.path.isdir(workdir) and os.access(workdir, os.X_OK)):
        cause = f"its workdir {os.path.normpath(workdir)} is no folder that it can enter there"
        raise OSError(f"{cause}; name a folder that this host has, or use copy")
    for name, inode in inodes.items():
        path = os.path.normpath(os.path.join(workdir, name))
        names_in(os.path.dirname(path))  # NFS may remember a folder that has been replaced.
        if not os.path.exists(path) or os.stat(path).st_ino == inode:
            continue
        if name:
            cause = f"{path} there is not what this run has fetched from that job"
            raise OSError(f"{cause}; move it away, or use copy")
        cause = f"its workdir {path} is another folder there than the one beside the shape file"
        raise OSError(f"{cause}; use copy, or write the absolute path to run in that other folder")
