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

from cluster_reconciler.executors.node.files import FOUND_FILE, file_fingerprint, list_outputs
from cluster_reconciler.executors.node.globs import glob_covers
from cluster_reconciler.executors.node.keeper.logs import encode_json_line, write_atomically
from cluster_reconciler.executors.node.machine import WORKDIR_FILE, names_in, workdir_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from cluster_reconciler.executors.node.protocol import WorkdirSettings

PATH_HASH_LENGTH = 7
"""The number of characters in the hash of an output file's path.  Hashes are sent instead of paths
so that even the longest list of files fits into one request.
"""


def path_hash(path: str) -> str:
    """Return a short hash of the path string.

    These hashes are a compact way to tell a job's new machine which files the job wrote on its
    previous machine.
    """
    from hashlib import sha256  # noqa: PLC0415 - each agent would load it

    return b2a_base64(sha256(os.fsencode(path)).digest())[:PATH_HASH_LENGTH].decode()


def use_workdir(folder: str, workdir: str, in_place: WorkdirSettings) -> None:
    """Prepare a node to run in the user's existing directory `workdir`.  Call this before each
    start.  Raises OSError if the directory is unusable.

    The first call notes, in the node's own `folder`, which files already match the output patterns
    in `in_place`.  They are then not mistaken for new results.
    """
    workdir = os.path.expanduser(workdir)
    check_workdir(workdir, in_place["inodes"])
    if workdir_of(folder):
        return
    # Record the metadata of the existing output files, to detect later which ones have changed.
    # Comparing mtimes with the start time would fail if the file server's clock differs.
    versions, marks = {}, in_place["own"]
    files = []
    own_marks = {marks[at : at + PATH_HASH_LENGTH] for at in range(0, len(marks), PATH_HASH_LENGTH)}
    is_fetched = re.compile(in_place["fetched"]).search
    existing = list_outputs(workdir, in_place["outputs"], lambda path: is_fetched(f"/{path}/"))
    for entry in existing.entries:
        full = os.path.join(workdir, entry.path)
        if not os.path.isdir(full):
            files.append(entry.path)
            with suppress(OSError):
                if not (own_marks and path_hash(entry.path) in own_marks):
                    versions[entry.path] = file_fingerprint(full)
    record = {
        "versions": versions,
        "fetched": in_place["fetched"],
        "outputs": in_place["outputs"],
        "absent": [] if existing.unreadable else _unmatched_globs(in_place["outputs"], files),
    }
    write_atomically(os.path.join(folder, FOUND_FILE), encode_json_line(record), sync=True)
    write_atomically(os.path.join(folder, WORKDIR_FILE), os.fsencode(workdir), sync=True)


def _unmatched_globs(globs: list[str], files: list[str]) -> list[str]:
    return [glob for glob in globs if not any(glob_covers(glob, path) for path in files)]


def check_workdir(workdir: str, inodes: dict[str, int]) -> None:
    """Check that this host can enter `workdir`, and that the path leads to the same folder here as
    on the reconciler's host.  Raises OSError otherwise.

    `inodes` maps paths relative to `workdir` to the inode numbers that the reconciler sees for
    them.
    """
    if not (os.path.isdir(workdir) and os.access(workdir, os.X_OK)):
        raise OSError(
            f"the workdir {os.path.normpath(workdir)} is not an accessible folder on the node's "
            "host; set `workdir` to a folder that the host has, or use `copy` instead"
        )
    for name, inode in inodes.items():
        path = os.path.normpath(os.path.join(workdir, name))
        # List the parent folder to refresh the NFS cache, which might hold an outdated inode for
        # `path`.
        names_in(os.path.dirname(path))
        if not os.path.exists(path) or os.stat(path).st_ino == inode:
            continue
        if name:
            raise OSError(
                f"{path} on the node's host is not the output that this run fetched from the "
                "earlier job; move it away, or use `copy` instead of `workdir`"
            )
        raise OSError(
            f"the workdir {path} on the node's host is not shared with this computer; use `copy` "
            "to send your files, or make `workdir` an absolute path to use the host's own folder"
        )
