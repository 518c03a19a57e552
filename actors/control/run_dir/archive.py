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

from cluster_reconciler.actors.control.run_dir.folder import (
    ENDED_RUNS,
    RunFolder,
    RunOwner,
    run_folders,
    runs_dir,
)
from cluster_reconciler.executors.provider import ProviderError

KEPT_FOR = timedelta(days=7)


class NamedRun(Protocol):
    """A run that can be told from others, by its folder or by its records."""

    path: Path

    def origin(self) -> RunOwner:
        """Return the run's name, shape file and project folder."""


def ended_runs(beside: RunFolder | None = None) -> list[RunFolder]:
    """Return the folders of the ended runs in the archive, latest first.

    With `beside`, read the archive to which that run's folder moves.
    """
    try:
        runs = beside.path.parent if beside else runs_dir()
        return [RunFolder(path) for path in _unexpired(runs.with_name(ENDED_RUNS))]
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
    return sorts_at_ns(folder) / 1e9


def sorts_at_ns(folder: NamedRun) -> int:
    """Return the time by which archived runs are ordered, and from which they expire."""
    return int(folder.path.name.partition(".")[0])


def archived_name(folder: RunFolder, now_ns: int, earlier: Iterable[RunFolder]) -> str:
    """Return the name END.ID, which a run that ends now gets in the archive.

    If the clock was set back, it is ORDER.END.ID, so that it still follows the `earlier` runs.
    """
    name = f"{now_ns}.{folder.path.name}"
    last_ns = max(map(sorts_at_ns, earlier), default=0)
    return name if now_ns > last_ns else f"{last_ns + 1}.{name}"


def id_of(folder: NamedRun) -> str:
    """Return the run's id, without the timestamp that archiving adds to the folder's name."""
    return folder.path.name.rpartition(".")[2]


def ended_id(folder: NamedRun) -> str:
    """Return an id of the form NAME@HASH that distinguishes this ended run from all others."""
    number = id_of(folder).rpartition("-")[0]
    name = folder.origin().name
    if not name.isprintable():
        name = ""
    return f"{name or number}@{crc32(folder.path.name.encode()) % 16**6:06x}"


def is_superseded(folder: NamedRun) -> bool:
    """Return whether the run has ended and a later run has used the same id."""
    same = (run for run in (*run_folders(), *ended_runs()) if id_of(run) == id_of(folder))
    return is_archived(folder) and next(same, folder).path != folder.path


def _unexpired(root: Path) -> list[Path]:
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
            if has_expired(folder) and not (lacks_records(folder) or leads_to_old_path(folder)):
                shutil.rmtree(path, ignore_errors=True)
            else:
                kept.append(path)
    return kept


def has_expired(folder: RunFolder) -> bool:
    """Return whether an archived run has been kept for long enough."""
    return sorts_at_ns(folder) / 1e9 < time.time() - KEPT_FOR.total_seconds()


def leads_to_old_path(folder: RunFolder) -> bool:
    """Return whether the run's project was renamed as it ran, and has records at its old path.

    Such a run must stay in the archive, since nothing else leads the project to those results.
    """
    from cluster_reconciler.actors.records.homes import homes_for  # noqa: PLC0415  # slow
    from cluster_reconciler.actors.records.reader import read  # noqa: PLC0415
    from cluster_reconciler.actors.records.writer import noted_start  # noqa: PLC0415

    noted = noted_start(folder.store) if folder.origin().is_displaced else None
    if noted is None:
        return False
    return bool(read(homes_for(noted.outputs_to, noted.project).values(), noted.id).starts)


def lacks_records(folder: RunFolder) -> bool:
    """Return whether an archived run may have job results that are not yet in `.results/`."""
    from cluster_reconciler.actors.records.writer import noted_start  # noqa: PLC0415  # slow

    noted = noted_start(folder.store)
    return not (noted and noted.ended_at) and os.path.exists(folder.path / "results.json")
