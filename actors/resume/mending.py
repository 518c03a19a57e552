"""Mends the state file of a run without a reconciler, after damage or a move of its project.

Call these functions with the run's folder locked, before anything is decided from the store.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.jobs import with_rows_of
from cluster_reconciler.actors.control.run_dir import projects
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, RunOwner, RunRecord
from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.logs.journal import EventReader
from cluster_reconciler.actors.records.format import StartRecord
from cluster_reconciler.actors.records.reader import Records, read
from cluster_reconciler.actors.records.spend import with_recorded_spend
from cluster_reconciler.actors.records.writer import note_start, noted_start, start_id
from cluster_reconciler.actors.resume.gathering import command_digests, unfinished_offers
from cluster_reconciler.actors.resume.history import with_lost_rows
from cluster_reconciler.actors.resume.keeping import (
    EarlierWork,
    Keeping,
    OfferedJob,
    StoreTrust,
    keep,
    with_cancelled,
)
from cluster_reconciler.actors.resume.kept_files import KeptFiles, bring_along
from cluster_reconciler.actors.resume.lost_successes import known_successes
from cluster_reconciler.actors.resume.progress import (
    History,
    Inform,
    history_of,
)
from cluster_reconciler.actors.resume.state_file import stored_in, write_store
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused, warning_of
from cluster_reconciler.actors.store.moved import moved
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.messages import ClusterShape, NodeGroupId
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.records import JobRecord


def move_of(folder: RunFolder, record: RunRecord | RunOwner, loaded: LoadedShape) -> Move | None:
    """Return how the run's project has moved, if `loaded` is its shape file in the new place."""
    before = record.owner or record.first_file
    move = Move(os.path.dirname(before), os.path.dirname(loaded.file))
    if move.old in {"", move.new} or os.path.exists(before):
        return None
    if record.inode == projects.inode_of(Path(move.new)):
        return move
    # After a move to another disk, the records tell the project from another one.
    start = start_id(folder.store)
    return move if start and history_of(loaded, start).starts else None


def follow_move(
    folder: RunFolder, record: RunRecord | RunOwner, loaded: LoadedShape, inform: Inform
) -> None:
    """Correct the paths in the run's state file if the project's folder has moved.

    Raises RequestRefused.
    """
    move = move_of(folder, record, loaded)
    if move is None or (stored := stored_in(folder)) is None:
        return
    for life in filter(None, (entry.life for entry in (*stored.attempts, *stored.resting))):
        try:
            bring_along(life, move)
        except OSError as error:
            inform(f"some outputs are still in {move.old}: {error}; copy them to {move.new}")
    history = history_of(loaded, start_id(folder.store))
    if (updated := moved(stored, move)) != stored:
        write_store(folder, updated)
        inform(f"the project has moved from {move.old}; its results are kept")
    if noted := noted_start(folder.store):
        with suppress(OSError):  # The reconciler reports the disk.
            note_start(folder.store, replace(noted, project=move.path(noted.project)))
    files = KeptFiles(loaded, history.found)
    for past in history.starts:
        for job in past.latest().values():
            files.label(job)


def set_aside_ended_store(folder: RunFolder, loaded: LoadedShape, inform: Inform) -> None:
    """Rename a program's own state file if it is damaged and its run has ended.

    The next start then resumes from the records, which have all results and the spend.
    """
    store = RunStore(folder.state_file)
    if start_id(folder.store) or not store.path.is_file() or stored_in(folder):
        return
    starts = history_of(loaded).starts
    if starts and starts[-1].record.ended_at:
        aside = store.backup_path()
        with suppress(OSError):  # The cluster reports the damage then.
            with suppress(FileNotFoundError):
                store.move_to(aside)
            inform(f"{store.path} is damaged; it is kept as {aside.name}, and the records are used")


def mend_store(folder: RunFolder, last: LoadedShape, inform: Inform) -> None:
    """Repair a damaged or outdated state file, so that jobs keep their results and saved work.

    The results come from the job records or the event log.  `last` is the shape file that the run
    last used, which is needed if the whole state is lost.
    """
    store = RunStore(folder.state_file)
    remains = _remains_of(store)
    if remains.stored is not None and remains.stored.draining:
        return
    recovery = _recover(remains, folder, last, inform)
    if not (remains.loss or recovery.proves_store_outdated):
        return

    warning = warning_of(remains.loss or f"{store.path} is older than the run's events")
    mended = recovery.stored_with_spend()
    # A file that is partly intact may be written again before the cluster has seen its damage.
    lacks_spend = remains.stored is not None and mended != recovery.keeping.stored
    if recovery.has_jobs_or_rows or lacks_spend:
        with suppress(OSError):  # The cluster reports both the loss and the disk error.
            if remains.is_refused:
                with suppress(FileNotFoundError):
                    store.move_to(store.backup_path())
            store.write(with_cancelled(mended, recovery.cancelled))
            inform(warning)
            if recovery.successes:
                jobs = counted(len(recovery.successes), "more job")
                inform(f"the records and events prove the success of {jobs}")
    elif remains.is_missing and _has_begun_attempts(folder):
        inform(warning)  # The cluster cannot tell this from a first start.


class _StoreRemains(Struct, frozen=True):
    """What can still be read of a state file."""

    stored: Stored | None
    """The content, or None if the file is missing or unusable."""
    loss: str | None
    """A description of what is lost, or None if the file looks intact."""
    is_refused: bool = False
    """Whether the file exists, but is unusable."""

    @property
    def is_missing(self) -> bool:
        return self.stored is None and not self.is_refused


class _Recovery(Struct, frozen=True):
    """What a run's records and events add to the remains of its state file."""

    keeping: Keeping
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
        """Return whether the state file lacks a success that it must have had at some time."""
        return any(job.attempt <= self.proven.get(job.node, 0) for job in self.successes)

    @property
    def has_jobs_or_rows(self) -> bool:
        return bool(self.keeping.kept or self.cancelled or self.has_added_rows)

    def stored_with_spend(self) -> Stored:
        """Return the state with the recovered jobs and the spend.  This reads all records."""
        if self.start is None:
            return self.keeping.stored
        return with_recorded_spend(self.keeping.stored, self.start)


def _remains_of(store: RunStore) -> _StoreRemains:
    try:
        stored = store.read()
    except StoreRefused as refused:
        loss = f"{refused}; it is kept as {store.backup_path().name}"
        return _StoreRemains(None, loss, is_refused=True)
    if stored is None:
        return _StoreRemains(None, f"{store.path} is missing")
    return _StoreRemains(stored, store.loss)


def _recover(
    remains: _StoreRemains, folder: RunFolder, last: LoadedShape, inform: Inform
) -> _Recovery:
    """Gather what the run's records and events know beyond the `remains` of its state file.

    Rows and unfinished work are looked for only if a part of the file is known to be lost.
    """
    base = _with_shape(remains.stored, last.shape)
    start = noted_start(folder.store)
    history = history_of(last, start.id) if start else History([], read([]))
    if remains.loss:
        base = replace(base, shape=_with_known_rows(base.shape, folder, start, history))

    offers, proven = known_successes(folder, history, base)
    recorded = [job for past in history.starts for job in past.latest().values()]
    if remains.loss:
        offers = (*_lost_work(recorded, history.found, base, inform), *offers)
    facts = EarlierWork(base, StoreTrust.DOUBTED, base.shape, offers, command_digests(base.shape))
    return _Recovery(
        keeping=keep(facts, datetime.now(UTC)),
        proven=proven,
        cancelled=[job for job in recorded if job.outcome == "cancelled"],
        has_added_rows=any(base.shape.added_rows().values()),
        start=start,
    )


def _with_shape(stored: Stored | None, last: ClusterShape) -> Stored:
    """Return the stored state, with the run's `last` shape if it has lost its own."""
    if stored is None:
        return Stored(last)
    if last.rows and not stored.shape.rows:  # Only the store's change log has survived.
        return replace(stored, shape=last)
    return stored


def _has_begun_attempts(folder: RunFolder) -> bool:
    return any(event.attempt for event in EventReader(folder.path).read())


def _lost_work(
    jobs: list[JobRecord], found: Records, stored: Stored, inform: Inform
) -> Iterator[OfferedJob]:
    """Offer the checkpoints and partial outputs of the unfinished jobs that `stored` lacks."""
    known = {entry.node for entry in (*stored.attempts, *stored.resting)}
    for job in jobs:
        if job.outcome != "succeeded" and job.node not in known:
            yield from unfinished_offers(job, None, found.home_of(job), found, inform)


def _with_known_rows(
    shape: ClusterShape, folder: RunFolder, start: StartRecord | None, history: History
) -> ClusterShape:
    """Give the shape of a damaged store the rows and numbers that its run is known to have had."""
    if start is None:
        return with_rows_of(StoredSource(folder).last_status(), shape) if shape.rows else shape
    closed = (group for group in start.groups if group.name not in shape.added_rows())
    shape = shape.with_rows({NodeGroupId(group.name): group.rows for group in closed})
    return with_lost_rows(shape, history.starts[-1]) if history.starts else shape
