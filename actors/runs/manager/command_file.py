"""Keeps a generated shape file in the state directory while its run exists."""

import fcntl
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path

from cluster_reconciler.actors.runs.control.client.selection import current_project_file, hint
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    RunFolder,
    active_run_folders,
    generated_shapes_dir,
)
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path, declared_name
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.executors.kinds.paths import BASE_LINK, FROM_PYTHON, FROM_RUN
from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.support.synced import write_atomically
from cluster_reconciler.messages import ShapeError

START_S = 3600.0
"""The seconds to keep a generated shape file that no run uses yet, as its run may be starting."""


@contextmanager
def shape_file_for_command(name: str, here: Path, content: str) -> Iterator[Path]:
    """Write and lock the shape file that the `run` subcommand has generated, and yield its path.

    The path depends only on the run's `name` and the working directory `here`, so repeating a
    killed command resumes its run.  Raises RequestRefused.
    """
    with _locked_shape_file_folder(
        (name, str(here)), f"run {name} is up already; choose another --name"
    ) as folder:
        file = Path(canonical_path(str(folder / FROM_RUN)))
        _refuse_taken_name(name, file, content)
        _write_shape_file(file, content)
        yield file


@contextmanager
def shape_file_for_python(name: str, here: Path, content: str) -> Iterator[Path]:
    """Write and lock the shape file for a shape that was made in Python, and yield its path.

    Its relative paths begin at `here`.  If the new content is refused, the earlier content is put
    back, because a later reconciler of the run reads it.  Raises RequestRefused.
    """
    busy = f"another program is starting run {name}; try again, or choose another name"
    with _locked_shape_file_folder((name, str(here), FROM_PYTHON), busy) as folder:
        file = Path(canonical_path(str(folder / FROM_PYTHON)))
        _refuse_name_of_other_run(name, "name", lambda run: run.origin().own_file == str(file))
        before = file.read_text(encoding="utf-8") if file.exists() else content
        _write_shape_file(file, content, base=here)
        try:
            yield file
        except RequestRefused, ShapeError:
            _write_shape_file(file, before)
            raise


@contextmanager
def _locked_shape_file_folder(key: tuple[str, ...], busy: str) -> Iterator[Path]:
    """Create and lock the folder for a generated file.  If it is locked, refuse with `busy`."""
    try:
        folder = generated_shapes_dir() / sha256(ascii(key).encode()).hexdigest()[:16]
        make_private_folder(folder)
        lock = os.open(folder, os.O_RDONLY)
    except (OSError, ProviderError) as error:
        advice = "set XDG_STATE_HOME to another folder"
        raise RequestRefused(f"the run cannot be stored: {error}; {advice}") from None
    try:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RequestRefused(busy) from None
        try:
            yield folder
        finally:
            _remove_unused_shape_files(folder.resolve())
    finally:
        os.close(lock)


def _remove_unused_shape_files(own_folder: Path) -> None:
    """Delete the generated shape files that no stored run uses any more."""
    used = {file.parent for stored in active_run_folders() for file in stored.origin().files}
    with suppress(OSError):
        for folder in {*own_folder.parent.iterdir()} - used:
            if folder == own_folder or time.time() - folder.stat().st_mtime > START_S:
                shutil.rmtree(folder, ignore_errors=True)


def _write_shape_file(file: Path, content: str, base: Path | None = None) -> None:
    """Write a generated shape file atomically, or raise RequestRefused.

    `base`, the folder in which the file's relative paths begin, is saved as a symlink beside it.
    """
    link = file.with_name(BASE_LINK)
    try:
        if base and not link.is_symlink():
            link.symlink_to(base)
        write_atomically(file, content.encode(), mode=0o600, sync=False, make_folder=False)
    except UnicodeError:
        raise RequestRefused(
            "cannot save the run's settings: an argument is not valid UTF-8; retype the argument"
        ) from None
    except OSError as error:
        cause = f"{file} cannot be written: {error.strerror}"
        raise RequestRefused(
            f"{cause}; free some disk space (`gc --disk`), or set XDG_STATE_HOME"
        ) from None


def _refuse_taken_name(name: str, file: Path, content: str) -> None:
    """Raise RequestRefused if another run or the project's shape file already uses `name`.

    The caller is about to write `content` to the generated shape file `file`.  An earlier run of
    that file is no conflict if it has the same content, is idle, or has no reconciler.
    """
    is_same = file.exists() and file.read_bytes() == content.encode(errors="replace")

    def is_reusable_run(folder: RunFolder) -> bool:
        """Return whether the new command may continue the run in `folder`, which has its name.

        That run must come from the same generated file, and must be unchanged, idle or without a
        reconciler.
        """
        is_free = is_same or not folder.is_up() or StoredSource(folder).last_status().is_warm
        return is_free and folder.origin().own_file == str(file)

    _refuse_name_of_other_run(name, "--name", is_reusable_run)


def _refuse_name_of_other_run(name: str, option: str, is_own: Callable[[RunFolder], bool]) -> None:
    """Raise RequestRefused if another run or the project's shape file already uses `name`.

    Runs for which `is_own` is true are ignored.  The message tells the user to change `option`.
    """
    for folder in active_run_folders():
        if folder.origin().name == name and not is_own(folder):
            end = hint(folder, "down", anywhere=True)
            raise RequestRefused(
                f"a run named {name} already exists; choose another {option}, or end that run: "
                f"{end}"
            )
    project = current_project_file()
    if project and declared_name(project) == name:
        raise RequestRefused(
            f"{name} is already the name of the run in {project}; choose another {option}"
        )
