"""Brings the store of a run without a reconciler up to date before the run is taken over.

Call these functions with the run's folder locked, before the cluster reads the store.
"""

import os
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.jobs import with_rows_of
from cluster_reconciler.actors.control.api.wording import Wording
from cluster_reconciler.actors.control.run_dir import projects
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, RunRecord
from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.logs.journal import EventReader
from cluster_reconciler.actors.records.writer import note_start, noted_start, start_id
from cluster_reconciler.actors.resume import advice
from cluster_reconciler.actors.resume.carry_over import (
    carry_over,
    command_digests,
    success_of,
    write_store,
)
from cluster_reconciler.actors.resume.history import with_lost_rows
from cluster_reconciler.actors.resume.kept_files import KeptFiles
from cluster_reconciler.actors.resume.lost_successes import lost_successes
from cluster_reconciler.actors.resume.progress import (
    History,
    Inform,
    history_of,
    progress_of,
)
from cluster_reconciler.actors.resume.returning_rows import return_to_store
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused, warning_of
from cluster_reconciler.actors.store.moved import moved
from cluster_reconciler.actors.store.rerun import (
    with_cancelled,
    with_reruns,
    with_successes,
    with_unseen_ends,
)
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.messages import ClusterShape, NodeGroupId
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.start_mode import Mode


def follow_move(folder: RunFolder, record: RunRecord, loaded: LoadedShape, inform: Inform) -> None:
    """Correct the paths in the run's state file if the project's folder has moved.

    Raises RequestRefused.
    """
    before = record.owner or record.first_file
    old, new = os.path.dirname(before), os.path.dirname(loaded.file)
    if old in {"", new} or os.path.exists(before) or (stored := stored_in(folder)) is None:
        return
    start = start_id(folder.store)
    history = history_of(loaded, start)
    if not (start and history.starts) and record.inode != projects.inode_of(Path(new)):
        return  # This is another project, which lacks the results.
    if (updated := moved(stored, Move(old, new))) != stored:
        write_store(folder, updated)
        inform(f"the project has moved from {old}; its results are kept")
    if noted := noted_start(folder.store):
        with suppress(OSError):  # The reconciler reports the disk.
            note_start(folder.store, replace(noted, project=Move(old, new).path(noted.project)))
    files = KeptFiles(loaded, history.found)
    for past in history.starts:
        for job in past.latest().values():
            files.label(job)


def restore_results(folder: RunFolder, last: LoadedShape, inform: Inform) -> None:
    """Repair a damaged or outdated state file, so that successful jobs do not run again.

    The results come from the job records or the event log.  `last` is the shape file that the run
    last used, which is needed if the whole state is lost.
    """
    store, stored, is_refused = RunStore(folder.state_file), None, False
    try:
        stored = store.read()
        loss = store.loss if stored else f"{store.path} is missing"
    except StoreRefused as refused:
        loss, is_refused = f"{refused}; it is kept as {store.backup_path().name}", True
    base, start = stored or Stored(last.shape), noted_start(folder.store)
    if base.draining:
        return
    if last.shape.rows and not base.shape.rows:  # Only the store's change log has survived.
        base = replace(base, shape=last.shape)
    if loss and start:
        rows = {NodeGroupId(group.name): group.rows for group in start.groups}
        rows = {name: rows[name] for name in rows.keys() - base.shape.added_rows().keys()}
        base = replace(base, shape=base.shape.with_rows(rows))
    elif loss and last.shape.rows:
        base = replace(base, shape=with_rows_of(StoredSource(folder).last_status(), base.shape))
    history = history_of(last, start.id) if start else None
    if loss and history and history.starts:
        base = replace(base, shape=with_lost_rows(base.shape, history.starts[-1]))
    lost, is_outdated = lost_successes(folder, history, base)
    recorded = (
        job for past in (history.starts if history else ()) for job in past.latest().values()
    )
    cancelled = [job.node for job in recorded if job.outcome == "cancelled"]
    if not loss and is_outdated:
        loss = f"{store.path} is older than the run's events"
    if loss and (lost or cancelled or any(base.shape.added_rows().values())):
        with suppress(OSError):  # The cluster reports both the loss and the disk error.
            if is_refused:
                with suppress(FileNotFoundError):
                    store.move_to(store.backup_path())
            repaired = with_successes(base, base.shape, lost, datetime.now(UTC))
            store.write(with_cancelled(repaired, cancelled))
            inform(warning_of(loss))
            if lost:
                jobs = counted(len(lost), "more job")
                inform(f"the records and events prove the success of {jobs}")
    elif loss and stored is None and not is_refused:
        events = EventReader(folder.path).read()
        if any(event.attempt for event in events):
            inform(warning_of(loss))  # The cluster cannot tell this from a first start.


def with_earlier_work(
    folder: RunFolder,
    start: LoadedShape,
    mode: Mode,
    history: History | None,
    inform: Inform,
    wording: Wording,
) -> ClusterShape:
    """Write the results that a start keeps to its state file, and return the shape to start with.

    Pass `history` if a new run begins from the records, and None for a takeover.  Raises
    RequestRefused.
    """
    if mode.resumes and history:
        progress = progress_of(start, mode, inform, history)
        if history.starts:
            carry_over(start, progress, mode, folder, inform, wording)
            return progress.shape
    elif folder.state_file.exists():
        start = replace(start, shape=return_to_store(folder, start, mode, inform))
        if mode.resumes:
            resume_stored(folder, start, mode, inform, wording)
    return start.shape


def resume_stored(
    folder: RunFolder, loaded: LoadedShape, mode: Mode, inform: Inform, wording: Wording
) -> None:
    """Mark in the state file which jobs keep their results under `mode`, and which run again.

    This prepares the takeover of a run whose reconciler has died.  Without it, an edit of the shape
    file would repeat successful jobs.  Raises RequestRefused.
    """
    stored, start = stored_in(folder), start_id(folder.store)
    # With `--failed`, a takeover is the same as without it.
    if mode is Mode.FAILED or stored is None or stored.draining:
        return
    stored, history = with_unseen_ends(stored, loaded.shape), history_of(loaded, start)
    if not (start and history.starts):
        if mode is Mode.STALE and any(
            entry.life and entry.life.is_done for entry in stored.resting
        ):
            inform(advice.cannot_tell_stale(wording))
        write_store(folder, with_reruns(stored, ()))
        return
    loaded = replace(loaded, shape=_with_kept_rows(loaded.shape, stored))
    # Only this start's results count, but older records tell whether a repeat changes any file.
    whole = replace(history, found=history_of(loaded).found)
    progress = replace(progress_of(loaded, mode, inform, whole).of_takeover(), shape=loaded.shape)
    running, digests = progress.to_run(mode), command_digests(loaded.shape, loaded)
    ended = {
        (str(entry.node), int(entry.attempt))
        for entry in (*stored.resting, *stored.attempts)
        if entry.life and entry.life.is_done and not entry.life.is_overtaken
    }
    kept = {
        job.node: success_of(job, history.found.home_of(job), digests)
        for task, job in progress.records.items()
        if job.outcome == "succeeded" and task not in running and (job.node, job.attempt) in ended
    }
    stored = with_successes(stored, loaded.shape, kept, datetime.now(UTC))
    stored = with_reruns(stored, set(progress.from_scratch(mode)))
    for line in advice.summary_lines(progress, mode, wording):
        inform(line)
    write_store(folder, stored)


def _with_kept_rows(shape: ClusterShape, stored: Stored) -> ClusterShape:
    """Return the shape as if its open matrices had every row whose job is in the state file.

    A resumed run keeps results for rows that a client may add again.  These can go stale too.
    """
    if not (groups := shape.added_rows()):
        return shape
    specs = {job.node: stored.spec_of(job) for job in (*stored.resting, *stored.attempts)}.values()
    rows = {g: tuple(s.values for s in specs if s.group_id == g and s.values) for g in groups}
    return shape.with_added_rows(rows).with_rows(stored.shape.rows)
