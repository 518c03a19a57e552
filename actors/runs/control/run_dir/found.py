"""Checks that a shape file is trusted, if a search or a record found it instead of the user."""

import os
import shlex
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path, inode_of
from cluster_reconciler.executors.node import trust
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import default_state_dir
from cluster_reconciler.executors.support.text import printable


def trusted_opener(file: str) -> Callable[[str, int], int] | None:
    """Return an `opener` for safely reading a shape file that the user did not name explicitly.

    Raises RequestRefused if another user may control the file.  The opener repeats that check.
    Return None for a file that is trusted anyway, such as one from which the user has started a
    run.
    """
    why = trust.why_file_untrusted(file)
    if not why:
        return trust.open_trusted
    path = Path(canonical_path(file))
    if _is_in_state_folder(path) or _is_trusted_by_earlier_run(path):
        return None
    raise RequestRefused(
        printable(
            f"{file} is not used, because {why}, and a shape file can run programs as you; "
            f"if you trust it, set {trust.VARIABLE}={shlex.quote(str(path))}"
        )
    )


def _is_in_state_folder(file: Path) -> bool:
    """Return whether the file is in the state directory, where a controller stores uploads.

    Uploaded files keep the permissions that they had on the user's machine.
    """
    with suppress(ProviderError):
        return file.is_relative_to(os.path.realpath(default_state_dir()))
    return False


def _is_trusted_by_earlier_run(file: Path) -> bool:
    """Return whether this user has shown trust in the shape file by starting a run from it.

    Return False if any user could have replaced the file or its folder since.
    """
    with suppress(OSError):
        if file.parent.stat().st_mode & 0o002 or file.parent.parent.stat().st_mode & 0o002:
            return False
        origins = (folder.origin() for folder in (*active_run_folders(), *ended_runs()))
        return any(file in run.files and run.inode == inode_of(file.parent) for run in origins)
    return False
