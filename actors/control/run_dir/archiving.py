"""Moves an ended run's output, events and results to the archive, and limits the archive's size."""

import os
import shutil
import time
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.run_dir.archive import (
    archived_name,
    ended_runs,
    has_expired,
    leads_to_old_path,
)
from cluster_reconciler.actors.control.run_dir.folder import ENDED_RUNS, RunFolder
from cluster_reconciler.executors.providers.state_dir import private

RUNS_MAX = 50
BYTES_MAX = 512 * 1024 * 1024
"""The disk space limit for the archive of ended runs.  Above it, the oldest runs are deleted, but
never the latest one.
"""

_SIZE = "size"
"""The file in an archived run's folder that notes its bytes, so that they are counted once."""
_KEPT = {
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


def archive(folder: RunFolder) -> None:
    """Move an ended run's folder to the archive, or delete the folder if the move fails."""
    root = folder.path.parent.with_name(ENDED_RUNS)
    # Do the slow pruning first: once the folder moves, clients assume that the reconciler has
    # exited.
    earlier = ended_runs(folder)
    size = own_size = _size_of(folder.path, _KEPT) if earlier else 0
    for number, past in enumerate(earlier, 1):
        size += _archived_size(past.path)
        is_due = number >= RUNS_MAX or size > BYTES_MAX or has_expired(past)
        if is_due and not leads_to_old_path(past) and _secure_results(past):
            shutil.rmtree(past.path, ignore_errors=True)
    target = root / archived_name(folder, time.time_ns(), earlier)
    try:
        root.mkdir(0o700, exist_ok=True)
        folder.path.rename(target)
    except OSError:
        folder.remove()
        return
    with suppress(OSError):
        for path in [target / name for name in {*os.listdir(target)} - _KEPT]:
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink()
        if record := RunFolder(target).record():  # Its files may spell out secrets.
            RunFolder(target).write_record(replace(record, version=1, files={}, providers={}))
    if own_size:
        _note_size(target, own_size)


def _secure_results(folder: RunFolder) -> bool:
    """Write any records that the archived run lacks, and return whether it may now be deleted."""
    from cluster_reconciler.actors.control.run_dir import intake  # noqa: PLC0415  # slow

    return not intake.take_in_run(folder, skips_deleted=True)


def _archived_size(path: Path) -> int:
    with suppress(OSError, ValueError):
        return int((path / _SIZE).read_bytes())
    size = _size_of(path, _KEPT)
    _note_size(path, size)
    return size


def _note_size(path: Path, size: int) -> None:
    with suppress(OSError), open(path / _SIZE, "wb", opener=private) as file:
        file.write(b"%d" % size)


def _size_of(path: Path | str, only: Container[str] | None = None) -> int:
    try:
        return sum(
            entry.stat(follow_symlinks=False).st_size
            + (_size_of(entry.path) if entry.is_dir(follow_symlinks=False) else 0)
            for entry in list(os.scandir(path))
            if only is None or entry.name in only
        )
    except OSError:  # Another process is removing it.
        return 0
