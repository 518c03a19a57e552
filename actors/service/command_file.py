"""Keeps the shape file that `run` generates in the state directory while its run exists."""

import fcntl
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path

from cluster_reconciler.actors.control.client.selection import current_project, hint
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import commands_dir, private, run_folders
from cluster_reconciler.actors.control.run_dir.projects import declared_name, full_name
from cluster_reconciler.executors.provider import ProviderError

START_S = 3600.0
"""The seconds to keep a shape file that the `run` subcommand generated but that no run uses yet, in
case its run is still starting.
"""


@contextmanager
def command_file(name: str, here: Path, content: str) -> Iterator[Path]:
    """Write and lock the shape file that the `run` subcommand has generated, and yield its path.

    The path depends only on the run's `name` and the working directory `here`, so repeating a
    killed command resumes its run.  Raises RequestRefused.
    """
    try:
        folder = commands_dir() / sha256(ascii((name, str(here))).encode()).hexdigest()[:16]
        for directory in (folder.parent.parent, folder.parent, folder):
            directory.mkdir(0o700, parents=True, exist_ok=True)
        lock = os.open(folder, os.O_RDONLY)
    except (OSError, ProviderError) as error:
        advice = "set XDG_STATE_HOME to another folder"
        raise RequestRefused(f"the run cannot be stored: {error}; {advice}") from None
    file = Path(full_name(str(folder / "job.json")))
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RequestRefused(f"run {name} is up already; choose another --name") from None
        try:
            _refuse_taken(name, file, content)
            _write(file, content)
            yield file
        finally:
            _remove_unused(file.parent)
    finally:
        os.close(lock)


def _remove_unused(own_folder: Path) -> None:
    """Delete the generated shape files that no stored run uses any more."""
    used = {file.parent for stored in run_folders() for file in stored.origin().files}
    with suppress(OSError):
        for folder in {*own_folder.parent.iterdir()} - used:
            if folder == own_folder or time.time() - folder.stat().st_mtime > START_S:
                shutil.rmtree(folder, ignore_errors=True)


def _write(file: Path, content: str) -> None:
    try:
        with open(file, "w", encoding="utf-8", opener=private) as opened:
            opened.write(content)
    except UnicodeError:
        raise RequestRefused("an argument is no text; write it in UTF-8") from None
    except OSError as error:
        cause = f"{file} cannot be written: {error.strerror}"
        raise RequestRefused(f"{cause}; make room, or set XDG_STATE_HOME") from None


def _refuse_taken(name: str, file: Path, content: str) -> None:
    """Raise RequestRefused if another run or the project's shape file already uses `name`.

    The caller is about to write `content` to the generated shape file `file`.  An earlier run of
    that file is no conflict if it has the same content, is idle, or has no reconciler.
    """
    is_same = file.exists() and file.read_bytes() == content.encode(errors="replace")
    for folder in run_folders():
        origin = folder.origin()
        is_free = is_same or folder.pid() is None
        is_free = is_free or (origin.name == name and folder.last_status().is_warm)
        if origin.name == name and not (origin.own_file == str(file) and is_free):
            end = hint(folder, "down", anywhere=True)
            raise RequestRefused(f"there is a run {name}; choose another --name, or end it: {end}")
    project = current_project()
    if project and declared_name(project) == name:
        raise RequestRefused(f"{name} is the name in {project}; choose another --name")
