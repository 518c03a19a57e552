"""Lists and names the ended runs in the archive, and deletes those that have expired."""

import os
import shutil
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Protocol
from zlib import crc32

from cluster_reconciler.actors.runs.control.run_dir.folder import (
    ENDED_RUNS,
    RunFolder,
    RunOwner,
    active_run_folders,
    runs_dir,
)
from cluster_reconciler.executors.provider import ProviderError
lazy from cluster_reconciler.actors.results.records.finder import records_written_by
lazy from cluster_reconciler.actors.results.records.writer import read_start_record

RETENTION = timedelta(days=7)


class NamedRun(Protocol):
    """The interface for identifying a run, whether its folder or only its job records exist."""

    path: Path

    def origin(self) -> RunOwner:
        """Return the run's name, shape file and project folder."""


def ended_runs(beside: RunFolder | None = None) -> list[RunFolder]:
    """Return the folders of the ended runs in the archive, latest first.

    With `beside`, read the archive to which that run's folder moves.
    """
    try:
        runs = beside.path.parent if beside else runs_dir()
        return [RunFolder(path) for path in _delete_expired_and_list(runs.with_name(ENDED_RUNS))]
    except ProviderError:
        return []


def is_archived(folder: NamedRun) -> bool:
    """Return whether the folder is in the archive of ended runs."""
    return folder.path.parent.name == ENDED_RUNS


def ended_at(folder: NamedRun) -> float:
    """Return when an archived run ended, in seconds since the epoch."""
    times = folder.path.name.split(".")[:-1]
    if len(times) == 2 and times[1].isdecimal():
        return int(times[1]) / 1e9
    return sort_time_ns(folder) / 1e9


def sort_time_ns(folder: NamedRun) -> int:
    """Return the time by which archived runs are ordered, and from which they expire."""
    return int(folder.path.name.partition(".")[0])


def archive_folder_name(folder: RunFolder, now_ns: int, earlier: Iterable[RunFolder]) -> str:
    """Return the name for a run's folder in the archive of ended runs, in the form END.ID.

    END is `now_ns`, and ID is the folder's present name.  If the clock was set back, another number
    is put in front, so that the name still sorts after the `earlier` runs.
    """
    name = f"{now_ns}.{folder.path.name}"
    last_ns = max(map(sort_time_ns, earlier), default=0)
    return name if now_ns > last_ns else f"{last_ns + 1}.{name}"


def run_id_from_folder(folder: NamedRun) -> str:
    """Return the run's id, without the timestamp that archiving adds to the folder's name."""
    return folder.path.name.rpartition(".")[2]


def ended_run_id(folder: NamedRun) -> str:
    """Return an id of the form NAME@HASH that distinguishes this ended run from all others."""
    number = run_id_from_folder(folder).rpartition("-")[0]
    name = folder.origin().name
    if not name.isprintable():
        name = ""
    return f"{name or number}@{crc32(folder.path.name.encode()) % 16**6:06x}"


def is_superseded(folder: NamedRun) -> bool:
    """Return whether the run has ended and a later run has used the same id."""
    same = (
        run
        for run in (*active_run_folders(), *ended_runs())
        if run_id_from_folder(run) == run_id_from_folder(folder)
    )
    return is_archived(folder) and next(same, folder).path != folder.path


def _delete_expired_and_list(root: Path) -> list[Path]:
    """Return the archived run folders that have not expired, latest first, and delete the others.

    The cleanup happens here because there is no background process to do it.  A run whose results
    have no records stays until `archive` has written those, which can be slow.
    """
    kept = []
    with suppress(OSError):
        for path in sorted(root.iterdir(), reverse=True):
            if not path.name.partition(".")[0].isdecimal():
                continue
            folder = RunFolder(path)
            if has_expired(folder) and not (
                lacks_records(folder) or has_records_at_old_path(folder)
            ):
                shutil.rmtree(path, ignore_errors=True)
            else:
                kept.append(path)
    return kept


def has_expired(folder: RunFolder) -> bool:
    """Return whether an ended run's archived folder is old enough to be deleted."""
    return sort_time_ns(folder) / 1e9 < time.time() - RETENTION.total_seconds()


def has_records_at_old_path(folder: RunFolder) -> bool:
    """Return whether the run left records at its project's old path, after a rename mid-run.

    Such a run must stay in the archive, because its folder holds the only pointer to that path.
    """
    noted = read_start_record(folder.store) if folder.origin().is_project_replaced else None
    return bool(noted and records_written_by(noted).starts)


def lacks_records(folder: RunFolder) -> bool:
    """Return whether an ended run may have results that were not yet saved as job records."""
    noted = read_start_record(folder.store)
    return not (noted and noted.ended_at) and os.path.exists(folder.path / "results.json")
