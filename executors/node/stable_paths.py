"""Gives a job's working folder the same real path in each attempt.

Programs such as Lightning write resolved paths into their checkpoints, and forget their best model
if those change.  The path of a node directory names its host and attempt.  So the working folder
moves out of that directory before the first command, and moves back before the node is removed.

    STATE_DIR/job-NAME/work      the working folder
    STATE_DIR/job-NAME/.node     a link to the node directory that owns it
    STATE_DIR/*/NODE/job         a link to `job-NAME`; it is made first and removed last
    STATE_DIR/*/NODE/work        a link to `job/work`

No node takes a path from another, whose command may still write there from a lost host.  It gets
the first free one of `job-NAME.2`, `job-NAME.3` and so on.  The links are relative, because hosts
may mount the state directory at different paths.
"""

from __future__ import annotations

import errno
import itertools
import os
from contextlib import suppress

from cluster_reconciler.executors.node.machine import names_in, open_descriptor

LINK, _OWNER = "job", ".node"
_TAKEN = errno.EEXIST, errno.ENOTEMPTY, errno.ENOTDIR
"""The errors of renaming a folder to a path that is in use."""


def move_to_stable_path(folder: str, name: str, state_dir: str = "") -> str:
    """Move a job's working folder to a path that is the same in each attempt, so that absolute
    paths in checkpoints stay valid.  Return "", or why the folder did not get that path.

    `folder/work` becomes a link to `STATE_DIR/job-NAME/work`.  By default, `state_dir` is two
    levels above `folder`.  Call this only while the node has no processes.
    """
    folder = os.path.realpath(folder)
    wanted = os.path.join(os.path.realpath(state_dir or f"{folder}/../.."), f"job-{name}")
    try:
        # First undo any earlier move, which may have been interrupted halfway.
        move_back_from_stable_path(folder)
        path = _reserve_job_folder(folder, wanted)
        os.rename(f"{folder}/work", f"{path}/work")
        os.symlink(f"{LINK}/work", f"{folder}/work")
    except OSError as error:
        with suppress(OSError):
            move_back_from_stable_path(folder)
        return f"{wanted} cannot be made: {error.strerror}"
    return "" if path == wanted else f"{wanted} belongs to another attempt or run"


def _reserve_job_folder(folder: str, wanted: str) -> str:
    """Create the folder `wanted` to hold a job's working folder, mark the node directory `folder`
    as its owner, and return its path.

    If that path is taken, use the first free one of `wanted.2`, `wanted.3` and so on.
    """
    draft = _unused_path_in(folder)
    os.mkdir(draft, 0o700)
    os.symlink(os.path.relpath(folder, wanted), f"{draft}/{_OWNER}")
    path, others = wanted, (f"{wanted}.{number}" for number in itertools.count(2))
    while True:
        os.symlink(os.path.relpath(path, folder), f"{folder}/{LINK}")
        try:
            # Claim the path by a rename, because a lock may not work across the hosts of a shared
            # disk.
            os.rename(draft, path)
        except OSError as error:
            if error.errno not in _TAKEN:
                raise
        else:
            return path
        os.unlink(f"{folder}/{LINK}")
        taken = set(names_in(os.path.dirname(wanted)))
        path = next(other for other in others if os.path.basename(other) not in taken)


def find_work_folder(folder: str) -> str:
    """Return the current path of the working folder of the node in `folder`, even if moving it to
    or from the job's fixed path was interrupted.  Raises OSError.

    Look for outputs there before calling `move_back_from_stable_path`, which breaks the absolute
    links among them.
    """
    work, path = f"{folder}/work", _owned_stable_folder(folder)
    # Use the moved folder, `path/work`, only if `work` links to it, is empty or is missing.  If
    # `work` has files of its own, the node's commands have been running there instead.
    if (
        path
        and os.path.lexists(f"{path}/work")
        and (_is_link_to_stable_path(work) or not names_in(work))
    ):
        return f"{path}/work"
    return work


def move_back_from_stable_path(folder: str) -> None:
    """Move a job's working folder back into the node directory `folder`, which frees its fixed path
    for the job's next attempt.

    Call this only while the node has no processes.  It can be repeated after any interruption of
    itself or of `move_to_stable_path`.  Raises OSError.
    """
    work, path = f"{folder}/work", _owned_stable_folder(folder)
    if _is_link_to_stable_path(work):
        os.unlink(work)
    if path:
        try:
            os.rename(f"{path}/work", work)
        except OSError as error:
            if error.errno not in {errno.ENOENT, *_TAKEN}:
                raise
        # Move `path` out of the way, so that the job's next attempt can use that name.  `rmdir`
        # would fail if the command has created files there.
        os.rename(path, _unused_path_in(folder))
    if os.path.islink(f"{folder}/{LINK}"):
        os.unlink(f"{folder}/{LINK}")


def _is_link_to_stable_path(work: str) -> bool:
    """Return whether `work` is a symlink to the job's relocated working folder, whose path stays
    the same across attempts.
    """
    return os.path.islink(work) and os.readlink(work) == f"{LINK}/work"


def _owned_stable_folder(folder: str) -> str:
    """Return the folder `job-NAME`, which gives a job the same working path in each attempt, if the
    node directory `folder` owns one.  Otherwise return "".

    This also restores the permissions that a move needs, in case the command has removed them.
    """
    # List the folder before testing the link, so that NFS picks up changes made on other hosts.
    if LINK not in names_in(folder) or not os.path.islink(f"{folder}/{LINK}"):
        return ""
    with suppress(OSError), open_descriptor(f"{folder}/../.."):
        pass
    path = os.path.realpath(f"{folder}/{LINK}")
    with suppress(FileNotFoundError, NotADirectoryError):
        _restore_owner_permissions(path)
        if os.path.samefile(f"{path}/{_OWNER}", folder):
            _restore_owner_permissions(f"{path}/work")
            return path
    return ""


def _restore_owner_permissions(path: str) -> None:
    if not (os.access(path, os.R_OK | os.W_OK | os.X_OK) or os.path.islink(path)):
        with suppress(OSError):
            os.chmod(path, 0o700)


def _unused_path_in(folder: str) -> str:
    return f"{folder}/{LINK}.{os.urandom(6).hex()}"
