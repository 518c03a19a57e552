"""Repairs the state file of a run without a reconciler, after damage or a move of its project.

Call these functions with the run's folder locked, before anything is decided from the store.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.journal import EventReader
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.reader import Records
from cluster_reconciler.actors.results.records.spend import with_recorded_spend
from cluster_reconciler.actors.results.records.writer import (
    read_start_record,
    read_start_record_id,
    save_start_record,
)
from cluster_reconciler.actors.runs.control.api.jobs import with_row_order_from_status
from cluster_reconciler.actors.runs.control.run_dir import projects
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, RunOwner, RunRecord
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.resume.gathering import (
    record_to_state_command_hashes,
    unfinished_job_candidates,
)
from cluster_reconciler.actors.runs.resume.history import with_recovered_open_rows
from cluster_reconciler.actors.runs.resume.keeping import (
    EarlierWork,
    KeptWork,
    ReuseCandidate,
    StateFileCompleteness,
    decide_which_jobs_to_reuse,
    with_jobs_cancelled,
)
from cluster_reconciler.actors.runs.resume.kept_files import (
    ReusedFilesInstaller,
    copy_to_moved_project,
)
from cluster_reconciler.actors.runs.resume.lost_successes import find_recorded_successes
from cluster_reconciler.actors.runs.resume.progress import (
    History,
    Inform,
    read_job_history,
)
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state, write_run_state_file
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused, state_loss_warning
from cluster_reconciler.actors.store.moved import with_moved_paths
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.messages import ClusterShape, NodeGroupId
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.records import JobRecord


def detect_project_move(
    folder: RunFolder, record: RunRecord | RunOwner, loaded: LoadedShape
) -> Move | None:
    """Return how the run's project has moved, if `loaded` is its shape file in the new place."""
    before = record.owner or record.first_file
    move = Move(os.path.dirname(before), os.path.dirname(loaded.file))
    if move.old in {"", move.new} or os.path.exists(before):
        return None
    if record.inode == projects.inode_of(Path(move.new)):
        return move
    # A move to another disk changes the inode, so recognise the project by its records.
    start = read_start_record_id(folder.store)
    return move if start and read_job_history(loaded, start).starts else None


def apply_project_move(
    folder: RunFolder, record: RunRecord | RunOwner, loaded: LoadedShape, inform: Inform
) -> None:
    """Correct the paths in the run's state file if the project's folder has moved.

    Raises RequestRefused.
    """
    move = detect_project_move(folder, record, loaded)
    if move is None or (stored := read_stored_state(folder)) is None:
        return
    for life in filter(None, (entry.life for entry in (*stored.attempts, *stored.resting))):
        try:
            copy_to_moved_project(life, move)
        except OSError as error:
            inform(f"some outputs are still in {move.old}: {error}; copy them to {move.new}")
    history = read_job_history(loaded, read_start_record_id(folder.store))
    if (updated := with_moved_paths(stored, move)) != stored:
        write_run_state_file(folder, updated)
        inform(f"the project has moved from {move.old}; its results are kept")
    if noted := read_start_record(folder.store):
        # Ignore a disk error here, because the reconciler reports it when it starts.
        with suppress(OSError):
            save_start_record(folder.store, replace(noted, project=move.path(noted.project)))
    files = ReusedFilesInstaller(loaded, history.found)
    for past in history.starts:
        for job in past.latest_job_records().values():
            files.update_job_folders_metadata(job)


def rename_damaged_state_file(folder: RunFolder, loaded: LoadedShape, inform: Inform) -> None:
    """Move an embedding program's state file aside, if the file is damaged and its run has ended.

    The next run then resumes from the job records, which have all results and the spend.
    """
    store = RunStore(folder.state_file)
    if read_start_record_id(folder.store) or not store.path.is_file() or read_stored_state(folder):
        return
    starts = read_job_history(loaded).starts
    if starts and starts[-1].record.ended_at:
        aside = store.backup_path()
        # If the rename fails, the cluster reports the damaged file when it starts.
        with suppress(OSError):
            with suppress(FileNotFoundError):
                store.move_to(aside)
            inform(f"{store.path} is damaged; it is kept as {aside.name}, and the records are used")


def repair_state_file(folder: RunFolder, last: LoadedShape, inform: Inform) -> None:
    """Repair a damaged or outdated state file, so that jobs keep their results and saved work.

    The results come from the job records or the event log.  `last` is the shape file that the run
    last used, which is needed if the whole state is lost.
    """
    store = RunStore(folder.state_file)
    remains = _salvage_state_file(store)
    if remains.stored is not None and remains.stored.draining:
        return
    recovery = _recover_lost_state(remains, folder, last, inform)
    if not (remains.loss or recovery.proves_store_outdated):
        return

    warning = state_loss_warning(remains.loss or f"{store.path} is older than the run's events")
    repaired = recovery.repaired_state_with_spend()
    # Save the repair even if only the spend was recovered.  Otherwise the next write could produce
    # a valid state file with too low a spend, which would never be repaired.
    lacks_spend = remains.stored is not None and repaired != recovery.keeping.stored
    if recovery.has_recovered_jobs_or_rows or lacks_spend:
        # Ignore a failed write.  The cluster reports the damage and the disk error when it starts.
        with suppress(OSError):
            if remains.is_refused:
                with suppress(FileNotFoundError):
                    store.move_to(store.backup_path())
            store.write(with_jobs_cancelled(repaired, recovery.cancelled))
            inform(warning)
            if recovery.successes:
                jobs = counted(len(recovery.successes), "more job")
                inform(f"the records and events prove the success of {jobs}")
    elif remains.is_missing and _has_begun_attempts(folder):
        # Warn here, because the cluster will not: it assumes that a run without a state file is
        # new.
        inform(warning)


class _SalvagedStateFile(Struct, frozen=True):
    """What can still be read of a state file."""

    stored: Stored | None
    """The content, or None if the file is missing or unusable."""
    loss: str | None
    """A description of what is lost, or None if the file looks intact."""
    is_refused: bool = False
    """Whether the file exists, but is unusable."""

    @property
    def is_missing(self) -> bool:
        """Return whether the state file does not exist, as opposed to being unreadable."""
        return self.stored is None and not self.is_refused


class _RecoveredState(Struct, frozen=True):
    """The data that a damaged state file has lost, recovered from the run's records and events."""

    keeping: KeptWork
    proven: dict[str, int]
    """The newest attempt of each node whose success an up-to-date store would know."""
    cancelled: list[JobRecord]
    has_added_rows: bool
    start: StartRecord | None

    @property
    def successes(self) -> list[JobRecord]:
        """Return the successes that the state file lacks."""
        jobs = (offer.job for offer in self.keeping.kept.values())
        return [job for job in jobs if job.outcome == "succeeded"]

    @property
    def proves_store_outdated(self) -> bool:
        """Return whether a recovered success proves that the state file is an outdated copy."""
        return any(job.attempt <= self.proven.get(job.node, 0) for job in self.successes)

    @property
    def has_recovered_jobs_or_rows(self) -> bool:
        """Return whether a job, cancellation or matrix row was found that the state file lacks."""
        return bool(self.keeping.kept or self.cancelled or self.has_added_rows)

    def repaired_state_with_spend(self) -> Stored:
        """Return the repaired content for the state file, with the recovered jobs and spend.

        This reads all of the run's records.
        """
        if self.start is None:
            return self.keeping.stored
        return with_recorded_spend(self.keeping.stored, self.start)


def _salvage_state_file(store: RunStore) -> _SalvagedStateFile:
    """Read as much as possible of a state file that may be damaged, and describe what is lost."""
    try:
        stored = store.read()
    except StoreRefused as refused:
        loss = f"{refused}; it is kept as {store.backup_path().name}"
        return _SalvagedStateFile(None, loss, is_refused=True)
    if stored is None:
        return _SalvagedStateFile(None, f"{store.path} is missing")
    return _SalvagedStateFile(stored, store.loss)


def _recover_lost_state(
    remains: _SalvagedStateFile, folder: RunFolder, last: LoadedShape, inform: Inform
) -> _RecoveredState:
    """Gather what the run's records and events know beyond the `remains` of its state file.

    Rows and unfinished work are looked for only if a part of the file is known to be lost.
    """
    base = _with_fallback_shape(remains.stored, last.shape)
    start = read_start_record(folder.store)
    history = read_job_history(last, start.id) if start else History([], Records([], [], {}))
    if remains.loss:
        base = replace(base, shape=_with_recovered_rows(base.shape, folder, start, history))

    offers, proven = find_recorded_successes(folder, history, base)
    recorded = [job for past in history.starts for job in past.latest_job_records().values()]
    if remains.loss:
        offers = (*_lost_unfinished_jobs(recorded, history.found, base, inform), *offers)
    facts = EarlierWork(
        base,
        StateFileCompleteness.DOUBTED,
        base.shape,
        offers,
        record_to_state_command_hashes(base.shape),
    )
    return _RecoveredState(
        keeping=decide_which_jobs_to_reuse(facts, datetime.now(UTC)),
        proven=proven,
        cancelled=[job for job in recorded if job.outcome == "cancelled"],
        has_added_rows=any(base.shape.added_rows().values()),
        start=start,
    )


def _with_fallback_shape(stored: Stored | None, last: ClusterShape) -> Stored:
    """Return the saved state, and fill in the shape `last` if the saved shape was lost."""
    if stored is None:
        return Stored(last)
    # Also use `last` if the saved shape has lost its matrix rows.  That happens when only the state
    # file's change log has survived.
    if last.rows and not stored.shape.rows:
        return replace(stored, shape=last)
    return stored


def _has_begun_attempts(folder: RunFolder) -> bool:
    """Return whether the run's event log shows that any node has begun to start."""
    return any(event.attempt for event in EventReader(folder.path).read())


def _lost_unfinished_jobs(
    jobs: list[JobRecord], found: Records, stored: Stored, inform: Inform
) -> Iterator[ReuseCandidate]:
    """Yield the unfinished jobs that `stored` lacks, if they left checkpoints or outputs."""
    known = {entry.node for entry in (*stored.attempts, *stored.resting)}
    for job in jobs:
        if job.outcome != "succeeded" and job.node not in known:
            yield from unfinished_job_candidates(
                job, None, found.outputs_root_of(job), found, inform
            )


def _with_recovered_rows(
    shape: ClusterShape, folder: RunFolder, start: StartRecord | None, history: History
) -> ClusterShape:
    """Return the shape with its matrix rows and their numbers recovered from the run's history."""
    if start is None:
        return (
            with_row_order_from_status(StoredSource(folder).last_status(), shape)
            if shape.rows
            else shape
        )
    closed = (group for group in start.groups if group.name not in shape.added_rows())
    shape = shape.with_rows({NodeGroupId(group.name): group.rows for group in closed})
    return with_recovered_open_rows(shape, history.starts[-1]) if history.starts else shape
