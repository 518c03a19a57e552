"""Records the git commit of each snapshot when it is taken, since HEAD may move before a fetch."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster_reconciler.executors.code import fingerprint_in
from cluster_reconciler.executors.copied_files import MIRRORED_COMMIT, run_git
from cluster_reconciler.executors.origins import Commit

PREFIX = "commit."
GIT_S = 2.0
_STATUS = ("status", "--porcelain=v2", "--branch", "-uno", "--ignore-submodules=dirty", "--", ".")


def note_commit(folder: str, snapshot: str) -> None:
    """Save the git commit that `folder` has checked out, in a file next to `snapshot`, the saved
    copy of that folder.

    Do nothing if the commit is unknown or the file cannot be written.
    """
    if commit := commit_in(folder):
        with suppress(OSError):
            _file_of(snapshot).write_bytes(msgspec.json.encode(commit))


def commit_in(folder: str) -> Commit | None:
    """Return the folder's git commit, or None without a repository or if git is missing or slow."""
    path = Path(folder).expanduser().absolute()
    with suppress(OSError, ValueError):
        return msgspec.json.decode((path / MIRRORED_COMMIT).read_bytes(), type=Commit)
    if not any(os.path.exists(above / ".git") for above in (path, *path.parents)):
        return None
    with suppress(OSError, subprocess.SubprocessError):
        lines = _status(str(path)).splitlines()
        ids = [line.split()[-1].decode() for line in lines if line.startswith(b"# branch.oid ")]
        if ids and ids[0] != "(initial)":
            is_dirty = any(not line.startswith(b"#") for line in lines)
            return Commit(ids[0], is_dirty)
    return None


def _status(folder: str) -> bytes:
    """Return the output of `git status`, or empty bytes on failure.

    The `filter.*` commands in the git config are disabled, because they could run any program.
    """
    config = run_git(folder, "config", "-z", "--name-only", "--list", seconds=GIT_S)
    filters = [key for key in os.fsdecode(config.stdout).split("\0") if key.startswith("filter.")]
    if config.returncode or any("=" in key for key in filters):
        return b""
    settings = ("status.aheadBehind=false", *(f"{key}=" for key in filters))
    options = (word for setting in settings for word in ("-c", setting))
    status = run_git(folder, *options, *_STATUS, seconds=GIT_S)
    return b"" if status.returncode else status.stdout


def commit_of(snapshot: str) -> Commit | None:
    """Return the git commit that was recorded for the snapshot, or None."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode(_file_of(snapshot).read_bytes(), type=Commit)
    return None


def _file_of(snapshot: str) -> Path:
    return Path(snapshot).with_name(PREFIX + fingerprint_in(snapshot))
