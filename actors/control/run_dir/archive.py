"""Keeps the output, events and results of ended runs, for a limited time and up to a size."""

import os
import shutil
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from zlib import crc32

from msgspec.structs import replace

from cluster_reconciler.actors.control.run_dir.folder import (
    ENDED_RUNS,
    RunFolder,
    run_folders,
    runs_dir,
)
from cluster_reconciler.executors.provider import ProviderError

KEPT_FOR = timedelta(days=7)
RUNS_MAX = 50
BYTES_MAX = 512 * 1024 * 1024
"""Of all together.  The oldest go first, and the latest stays whatever its size."""

_KEPT = {
    "output",
    "events",
    "status.json",
    "results.json",
    "run.json",
    "reconciler.log",
    "reconciler.log.1",
    "untold",
    "continuation",
}


def archive(folder: RunFolder) -> None:
    """Move the folder of a run that has ended.  If that fails, it is removed."""
    root = folder.path.parent.with_name(ENDED_RUNS)
    # The slow part comes first, because clients take the move for the reconciler's end.
    earlier = _unexpired(root)
    size = _size_of(folder.path) if earlier else 0
    for number, path in enumerate(earlier, 1):
        size += _size_of(path)
        if number >= RUNS_MAX or size > BYTES_MAX:
            shutil.rmtree(path, ignore_errors=True)
    target = root / f"{time.time_ns()}.{folder.path.name}"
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


def ended_runs() -> list[RunFolder]:
    """The latest first."""
    try:
        return [RunFolder(path) for path in _unexpired(runs_dir().with_name(ENDED_RUNS))]
    except ProviderError:
        return []


def is_archived(folder: RunFolder) -> bool:
    """Whether it is one of `ended_runs`."""
    return folder.path.parent.name == ENDED_RUNS


def ended_at(folder: RunFolder) -> float:
    """When one of `ended_runs` has ended, in seconds since the epoch."""
    return int(folder.path.name.partition(".")[0]) / 1e9


def id_of(folder: RunFolder) -> str:
    """The id that the run has, or had before its end."""
    return folder.path.name.rpartition(".")[2]


def ended_id(folder: RunFolder) -> str:
    """Tells one of `ended_runs` from all others, also from those of the same file."""
    number = id_of(folder).rpartition("-")[0]
    name = name if (name := folder.origin().name).isprintable() else ""
    return f"{name or number}@{crc32(folder.path.name.encode()) % 16**6:06x}"


def is_superseded(folder: RunFolder) -> bool:
    """Whether it has ended, and another run has had its id since."""
    same = (one for one in (*run_folders(), *ended_runs()) if id_of(one) == id_of(folder))
    return is_archived(folder) and next(same, folder).path != folder.path


def _unexpired(root: Path) -> list[Path]:
    """Also removes the others: no process stays behind to do that on time."""
    found, oldest = [], (time.time() - KEPT_FOR.total_seconds()) * 1e9
    with suppress(OSError):
        for path in sorted(root.iterdir(), reverse=True):
            if not (stamp := path.name.partition(".")[0]).isdecimal():
                continue
            if int(stamp) < oldest:
                shutil.rmtree(path, ignore_errors=True)
            else:
                found.append(path)
    return found


def _size_of(path: Path | str) -> int:
    try:
        return sum(
            entry.stat(follow_symlinks=False).st_size
            + (_size_of(entry.path) if entry.is_dir(follow_symlinks=False) else 0)
            for entry in list(os.scandir(path))
        )
    except OSError:  # Another process is removing it.
        return 0
