"""Moves an ended run's output, events and results to the archive, and limits the archive's size."""

import os
import shutil
import time
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.run_dir.archive import (
    archive_folder_name,
    ended_runs,
    has_expired,
    has_records_at_old_path,
)
from cluster_reconciler.actors.runs.control.run_dir.folder import ENDED_RUNS, RunFolder
from cluster_reconciler.executors.providers.state_dir import private_opener
lazy from cluster_reconciler.actors.runs.control.run_dir import intake

RUNS_MAX = 50
BYTES_MAX = 512 * 1024 * 1024
"""The disk space limit for the archive of ended runs.  Above it, the oldest runs are deleted, but
never the latest one.
"""

_SIZE = "size"
"""The file in an archived run's folder that notes its bytes, so that they are counted once."""
_ARCHIVED_FILES = {
    "output",
    "events",
    "status.json",
    "status-changes.jsonl",
    "results.json",
    "run.json",
    "reconciler.log",
    "reconciler.log.1",
    "untold",
    "continuation",
    "store.json.start",
    "store.json.kept",
    "store.json.records",
}


def archive_run_folder(folder: RunFolder) -> None:
    """Move an ended run's folder to the archive, or delete the folder if the move fails."""
    root = folder.path.parent.with_name(ENDED_RUNS)
    # Clients assume that the reconciler has exited as soon as the run's folder has moved.  So do
    # the slow deletion of old archived runs before the move.
    earlier = ended_runs(folder)
    size = own_size = _folder_size(folder.path, _ARCHIVED_FILES) if earlier else 0
    for number, past in enumerate(earlier, 1):
        size += _archived_size(past.path)
        is_due = number >= RUNS_MAX or size > BYTES_MAX or has_expired(past)
        if is_due and not has_records_at_old_path(past) and _save_records_before_deletion(past):
            shutil.rmtree(past.path, ignore_errors=True)
    target = root / archive_folder_name(folder, time.time_ns(), earlier)
    try:
        root.mkdir(0o700, exist_ok=True)
        folder.path.rename(target)
    except OSError:
        folder.remove()
        return
    with suppress(OSError):
        for path in [target / name for name in {*os.listdir(target)} - _ARCHIVED_FILES]:
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink()
        # Erase the shape files and provider settings from the record, since they may contain
        # secrets.
        if record := RunFolder(target).record():
            RunFolder(target).write_record(replace(record, files={}, providers={}))
    if own_size:
        _write_size_file(target, own_size)


def _save_records_before_deletion(folder: RunFolder) -> bool:
    """Write any records that the archived run lacks, and return whether it may now be deleted."""
    return not intake.import_archived_run(folder, skips_deleted=True)


def _archived_size(path: Path) -> int:
    """Return the size in bytes of an ended run's archived files, which is cached in its folder."""
    with suppress(OSError, ValueError):
        return int((path / _SIZE).read_bytes())
    size = _folder_size(path, _ARCHIVED_FILES)
    _write_size_file(path, size)
    return size


def _write_size_file(path: Path, size: int) -> None:
    """Cache the size of a run's archived files in the run's folder, ignoring write errors."""
    with suppress(OSError), open(path / _SIZE, "wb", opener=private_opener) as file:
        file.write(b"%d" % size)


def _folder_size(path: Path | str, only: Container[str] | None = None) -> int:
    """Return a folder's total bytes, or 0 on an error.  `only` selects top-level names to count."""
    try:
        return sum(
            entry.stat(follow_symlinks=False).st_size
            + (_folder_size(entry.path) if entry.is_dir(follow_symlinks=False) else 0)
            for entry in list(os.scandir(path))
            if only is None or entry.name in only
        )
    except OSError:
        # Another process may be removing the folder.
        return 0
