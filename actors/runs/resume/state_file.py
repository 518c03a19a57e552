"""Reads and writes the state file of a run before its cluster does."""

from collections.abc import Iterable
from contextlib import suppress

from cluster_reconciler.actors.results.records.writer import save_kept_records
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused
from cluster_reconciler.messages.records import JobRecord


def read_stored_state(folder: RunFolder) -> Stored | None:
    """Read the run's state file.  Return None if it is missing or damaged; the cluster reports the
    damage when it starts.
    """
    with suppress(StoreRefused):
        return RunStore(folder.state_file).read()
    return None


def write_run_state_file(
    folder: RunFolder, stored: Stored, kept: Iterable[JobRecord] | None = None
) -> None:
    """Write the run's state file, or raise RequestRefused.

    For a new run, `kept` has the job records that it takes over from earlier runs.
    """
    try:
        if kept is not None:
            save_kept_records(folder.store, kept)
        RunStore(folder.state_file).write(stored)
    except OSError as error:
        cause = f"{folder.state_file} cannot be written: {error.strerror}"
        raise RequestRefused(
            f"{cause}; free some disk space (`gc --disk`), or set XDG_STATE_HOME"
        ) from None
