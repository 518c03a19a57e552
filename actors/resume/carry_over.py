"""Begins a new run from the records of earlier starts, for `--resume`, `--stale` and `--failed`."""

import os
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.jobs import short_path
from cluster_reconciler.actors.control.api.reports import SpendView
from cluster_reconciler.actors.control.api.wording import Wording
from cluster_reconciler.actors.control.errors import BudgetUsedUp, RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, is_command
from cluster_reconciler.actors.records.groups import portable_digest
from cluster_reconciler.actors.records.homes import homes_of
from cluster_reconciler.actors.records.reader import Records, with_each_checkpoint
from cluster_reconciler.actors.records.writer import hand_over
from cluster_reconciler.actors.reports.versions import command_digest
from cluster_reconciler.actors.resume import advice
from cluster_reconciler.actors.resume.history import spent_in, tasks_of
from cluster_reconciler.actors.resume.kept_files import KeptFiles
from cluster_reconciler.actors.resume.progress import (
    History,
    Inform,
    Progress,
    history_of,
    project_folder,
    results_under_old_name,
)
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused
from cluster_reconciler.actors.store.rerun import EarlierJob, continued, with_cancelled
from cluster_reconciler.decider.freshness import Running
from cluster_reconciler.decider.life import Version
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import (
    NotDone,
    OldCheckpoint,
    Verdict,
)


def checked_history(loaded: LoadedShape, mode: Mode, wording: Wording) -> History:
    """Read the records of the shape file's earlier runs, and check that they can be resumed.

    Raises BudgetUsedUp if the budget is spent.  For `--failed`, raises RequestRefused if there is
    no earlier run, or if the user has changed the number of jobs (`run -n`).
    """
    history = history_of(loaded, restores_deleted=mode is Mode.FAILED)
    if not history.starts:
        if mode is Mode.FAILED:
            refusal = advice.no_earlier_run(loaded.file, wording)
            renamed = results_under_old_name(loaded, history)
            raise RequestRefused("\n".join([*history.found.faults, *renamed, refusal]))
        return history
    shape = loaded.shape
    if mode is Mode.FAILED and is_command(loaded.file) and not shape.rows:
        before = len(tasks_of(history.starts[-1]))
        if before != sum(group.count for group in shape.groups):
            raise RequestRefused(advice.other_count(before, wording))
    check_budget(shape, history, mode, wording)
    return history


def check_budget(shape: ClusterShape, history: History, mode: Mode, wording: Wording) -> None:
    """Raise BudgetUsedUp if the earlier starts have left nothing of the shape's `budget.total`."""
    total = shape.budget and shape.budget.total
    if not (total and history.starts):
        return
    last = history.starts[-1].record
    used_up = (last.budget_total or 0) if last.is_spent else 0
    so_far = spent_in(history.starts)
    if total <= max(so_far, used_up):
        spent = SpendView(so_far, 0, 0, budget_total=last.budget_total)
        raise BudgetUsedUp(advice.budget_is_spent(spent, mode, wording))


def carry_over(
    loaded: LoadedShape,
    progress: Progress,
    mode: Mode,
    folder: RunFolder,
    inform: Inform,
    wording: Wording,
) -> None:
    """Set up a new run in `folder` with the results, costs and logs of earlier runs, so that it
    skips the jobs that are done.  Raises RequestRefused.
    """
    shape, history, dropped = progress.shape, progress.history, set(progress.from_scratch(mode))
    if mode is Mode.FAILED:
        _refuse_without_inputs(progress, progress.to_run(mode), wording)
    found, nodes, digests = history.found, _nodes_in(shape), command_digests(shape, loaded)
    files, homes = KeptFiles(loaded, found), homes_of(shape, project_folder(loaded))
    kept: dict[TaskKey, JobRecord] = {}
    jobs: dict[str, EarlierJob] = {}
    for task, job in progress.records.items():
        node = nodes.get(task)
        if node is None or node in dropped:
            continue
        if job.outcome == "succeeded":
            kept[task] = kept_as(files, found, job, node, homes[job.group])
            jobs[node] = success_of(kept[task], homes[job.group], digests)
        elif job.outcome == "cancelled":
            kept[task], jobs[node] = _cancelled(files, found, job, node, homes[job.group])
        elif node == job.node:
            usable = _with_usable_checkpoint(job, found, inform)
            if (unfinished := _unfinished(usable, found)) is None:
                continue
            files.label(usable)
            if homes[job.group] != found.home_of(job):
                unfinished = _placed_work(files, usable, unfinished, homes[job.group])
            unfinished = replace(unfinished, copies=(*files.copies(job, homes[job.group]),))
            verdict = progress.assessment.verdicts.get(task)
            kept[task], jobs[job.node] = job, _newest_if_edited(unfinished, verdict)
    last = history.starts[-1]
    logged = [job for job in (last.latest() | kept).values() if nodes.get(job.task) == job.node]
    stored = continued(shape, jobs, datetime.now(UTC), spent_in(history.starts))
    stored = with_cancelled(stored, [node for node, job in jobs.items() if job.is_cancelled])
    following = max((job.attempt for job in logged), default=0) + 1
    with suppress(StoreRefused):  # A program's own store outlasts its runs, and so do its notes.
        if ended := RunStore(folder.state_file).read():
            stored, following = (
                replace(stored, notes=ended.notes),
                max(following, ended.next_attempt),
            )
    write_store(folder, replace(stored, next_attempt=following), kept.values())
    files.copy_logs(logged, folder)
    awaited = {name: tuple(filter(None, shape.rows[name])) for name in shape.added_rows()}
    sources = {
        task: jobs[nodes[task]].saved_to or found.outputs_of(job) or ""
        for task, job in kept.items()
        if found.checkpoint_of(job) or found.outputs_of(job)
    }
    notes = (
        advice.summary_lines(progress, mode, wording),
        advice.old_work(progress, sources, wording),
        advice.left_folders(history, shape.with_added_rows(awaited)),
    )
    for lines in notes:
        for line in lines:
            inform(line)


def write_store(folder: RunFolder, stored: Stored, kept: Iterable[JobRecord] | None = None) -> None:
    """Write the run's state file, or raise RequestRefused.

    For a new run, `kept` has the job records that it takes over from earlier runs.
    """
    try:
        if kept is not None:
            hand_over(folder.store, kept)
        RunStore(folder.state_file).write(stored)
    except OSError as error:
        cause = f"{folder.state_file} cannot be written: {error.strerror}"
        raise RequestRefused(f"{cause}; make room, or set XDG_STATE_HOME") from None


def command_digests(
    shape: ClusterShape, file: LoadedShape | None = None
) -> dict[tuple[str, str], str]:
    """Map `(group name, command hash in job records)` to the command's hash in the state file.

    The two hashes differ because only the state file's includes local paths.  A command that ran
    on another provider of `file` counts as the same.
    """
    elsewhere = file.elsewhere if file else {}
    return {
        (group.group_id, portable_digest(spec)): command_digest(group.boot, group.shape.image)
        for group in shape.groups
        for spec in (group, *elsewhere.get(group.group_id, {}).values())
    }


def success_of(job: JobRecord, home: str, digests: dict[tuple[str, str], str]) -> EarlierJob:
    """Convert the record of a successful job to an entry for the run's state file.

    `home` is the directory that contains the job's output folder.  `digests` translates the
    record's command hash to the hash that the state file uses.
    """
    command = job.made_from.command or ""
    return EarlierJob(
        job.attempt,
        True,
        None if job.duration is None else timedelta(seconds=job.duration),
        job.outputs and f"{home}/{job.outputs}",
        job.fetch,
        Version(job.made_from.code or "", digests.get((job.group, command), command)),
        values=job.values,
        cost=job.cost,
    )


def _nodes_in(shape: ClusterShape) -> dict[TaskKey, str]:
    """Return each task's node name, even for tasks that the user has removed from a `matrix`."""
    nodes = {}
    for group in shape.groups:
        if group.boot.lifecycle and group.boot.lifecycle.is_job:
            whole = replace(group, matrix=tuple(filter(None, shape.rows.get(group.group_id, ()))))
            for node, row in shape.tasks_of(whole).items():
                nodes[task_key(group.group_id, node, row)] = str(node)
    return nodes


def kept_as(files: KeptFiles, found: Records, job: JobRecord, node: str, home: str) -> JobRecord:
    """Make a success the result of `node` in `home`, and return its record.

    Raises RequestRefused.
    """
    files.label(job)
    if (node, home) == (job.node, found.home_of(job)):
        return job
    try:
        return files.placed(job, node, home)
    except OSError as error:
        cause = f"the kept outputs of {node} cannot be put into {home}: {error.strerror or error}"
        raise RequestRefused(f"{cause}; move its folder there away, or make room") from None


def _cancelled(
    files: KeptFiles, found: Records, job: JobRecord, node: str, home: str
) -> tuple[JobRecord, EarlierJob]:
    """Keep a cancelled job's files for `node` in `home`, and return its record and stored form.

    They include its checkpoints, since the user may start it again.  Raises RequestRefused.
    """
    job = _with_usable_checkpoint(job, found, lambda _: None)
    kept, saved_to = kept_as(files, found, job, node, home), ""
    with suppress(OSError):  # The job will probably never need them.
        saved_to = files.place_checkpoint(job, home)
    work = replace(success_of(kept, home, {}), is_done=False, is_cancelled=True)
    work = replace(work, saved_to=saved_to, saved_at=job.checkpoint_at, is_torn=job.is_torn)
    return kept, replace(work, copies=(*files.copies(job, home),), is_suspect=job.is_suspect)


def _placed_work(files: KeptFiles, job: JobRecord, work: EarlierJob, home: str) -> EarlierJob:
    """Link or copy an unfinished job's checkpoints and outputs into `home`, its new `outputs_to`.

    Return `work` with the new paths.  The job's next record can only name files inside `home`.
    """
    with suppress(OSError):  # This start can still use the files in their old place.
        work = replace(work, saved_to=files.place_checkpoint(job, home))
    if work.outputs:
        with suppress(OSError):
            work = replace(work, outputs=f"{home}/{files.placed(job, job.node, home).outputs}")
    return work


def _is_taken(folder: str, job: JobRecord, found: Records) -> bool:
    """Return whether another `matrix` row has since had the job's number, and filled `folder`."""
    if found.outputs_of(job) == folder or not os.path.isdir(folder):
        return False
    other = held.job if (held := found.holding_in(folder)) else None
    return other is not None and other.run == job.run and other.task != job.task


def _with_usable_checkpoint(job: JobRecord, found: Records, inform: Inform) -> JobRecord:
    """Return the job's record with a `checkpoint` folder that still exists, or with none.

    If the recorded folder is gone, warn, and choose the newest copy that is left.
    """
    if not job.checkpoint:
        return job
    usable, then = replace(job, checkpoint=""), "starts without them"
    if not job.is_torn and (outputs := found.outputs_of(job)):
        then = f"continues from {short_path(outputs)}"
    for choice in with_each_checkpoint(job):
        if (folder := found.checkpoint_of(choice)) and not _is_taken(folder, job, found):
            usable, then = choice, f"continues from {short_path(folder)}"
            break
    if usable.checkpoint != job.checkpoint:
        gone = short_path(f"{found.home_of(job)}/{job.checkpoint}")
        inform(f"warning: the checkpoints of {job.node} in {gone} are gone, so it {then}")
    return usable


def _unfinished(job: JobRecord, found: Records) -> EarlierJob | None:
    """Describe the checkpoint and partial outputs from which an unfinished job can resume.

    Return None if the job has left neither.
    """
    # The job's start finds out whether the folder was moved, removed or restored, and says so.
    outputs = f"{found.home_of(job)}/{job.outputs}" if job.outputs and not job.is_torn else ""
    if outputs and _is_taken(outputs, job, found):
        outputs = ""
    copy = found.checkpoint_of(job) or ""
    if not (outputs or copy):
        return None
    earlier = EarlierJob(job.attempt, False, None, outputs, job.fetch, values=job.values)
    is_suspect = job.is_suspect or job.outcome == "started"
    return replace(earlier, saved_to=copy, saved_at=job.checkpoint_at, is_suspect=is_suspect)


def _newest_if_edited(work: EarlierJob, verdict: Verdict | None) -> EarlierJob:
    """Undo a job's return to older checkpoints if its code, command or data was edited since.

    The newest checkpoints may be fine, and the edit may have mended the real cause of the failure.
    """
    reasons = verdict.reasons if isinstance(verdict, NotDone) else ()
    is_edited = any(type(reason) is not OldCheckpoint for reason in reasons)
    if is_edited and any(copy.folder == work.saved_to for copy in work.copies[:-1]):
        return replace(work, saved_to=work.copies[-1].folder, saved_at=work.copies[-1].at)
    return work


def _refuse_without_inputs(progress: Progress, running: Running, wording: Wording) -> None:
    """Raise RequestRefused if a task in `running` needs an earlier job's deleted outputs.

    `--resume` would run that earlier job again, but `--failed` must not.
    """
    for task, cause in reversed(running.items()):
        if cause and cause.why == "needed":
            job = progress.records[task]
            home = progress.history.found.home_of(job)
            raise RequestRefused(advice.inputs_are_gone(cause.group, job, home, wording))
