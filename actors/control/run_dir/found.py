"""Admits a shape file that the user has not named, but that a search or a record has led to."""

import os
import shlex
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.control.run_dir.folder import run_folders
from cluster_reconciler.actors.control.run_dir.projects import full_name, inode_of
from cluster_reconciler.executors.node import trust
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.text import printable


def admitted(file: str) -> Callable[[str, int], int] | None:
    """Return the `opener` with which to read a found shape file, or None if any will do.

    Raises RequestRefused if the file is foreign.  The opener fails if it becomes so meanwhile.
    """
    why = trust.why_foreign(file)
    if not why:
        return trust.open_trusted
    path = Path(full_name(file))
    if _is_in_state_folder(path) or _was_started_from(path):
        return None
    raise RequestRefused(
        printable(
            f"{file} is not used, because {why}, and a shape file can run programs as you; "
            f"if you trust it, set {trust.VARIABLE}={shlex.quote(str(path))}"
        )
    )


def _is_in_state_folder(file: Path) -> bool:
    """Return whether the file is in a controller's mirror, which keeps the modes of the laptop."""
    with suppress(ProviderError):
        return file.is_relative_to(os.path.realpath(default_state_dir()))
    return False


def _was_started_from(file: Path) -> bool:
    """Return whether this user has started a run from the file, and so has chosen to use it.

    That says nothing about the present file if anybody may have replaced it or its folder since.
    """
    with suppress(OSError):
        if file.parent.stat().st_mode & 0o002 or file.parent.parent.stat().st_mode & 0o002:
            return False
        origins = (folder.origin() for folder in (*run_folders(), *ended_runs()))
        return any(file in run.files and run.inode == inode_of(file.parent) for run in origins)
    return False
