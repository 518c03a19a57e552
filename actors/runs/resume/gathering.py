"""Gathers the facts for `keeping.decide_which_jobs_to_reuse`.  It changes no file."""

import os
from collections.abc import Iterator

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.groups import portable_command_digest
from cluster_reconciler.actors.results.records.homes import record_folders_of_shape
from cluster_reconciler.actors.results.records.reader import Records, records_per_checkpoint
from cluster_reconciler.actors.results.records.spend import (
    exhausted_budget_total,
    recorded_spend,
    recorded_spend_by_provider,
)
from cluster_reconciler.actors.runs.control.api.jobs import relative_if_under_cwd
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.resume.keeping import (
    EarlierWork,
    ReuseCandidate,
    StateFileCompleteness,
    empty_stored_state,
)
from cluster_reconciler.actors.runs.resume.progress import (
    History,
    Inform,
    ResumeProgress,
    assess_progress,
    project_folder,
    read_job_history,
)
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.actors.runs.shape_files.former_settings import specs_on_unlisted_providers
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.sources.code import has_nothing_to_restore
from cluster_reconciler.messages import ClusterShape, LogicalNodeId
from cluster_reconciler.messages.freshness import expected_upstream_results
from cluster_reconciler.messages.lifecycle import output_folder_name
from cluster_reconciler.messages.lives import Copy
from cluster_reconciler.messages.records import JobRecord, TaskKey, command_digest, task_key
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import (
    NotDone,
    OldCheckpoint,
    Verdict,
)


def earlier_work_for_new_run(
    loaded: LoadedShape, progress: ResumeProgress, mode: Mode, folder: RunFolder, inform: Inform
) -> EarlierWork:
    """Collect the earlier results, checkpoints and spend that a resumed run may keep."""
    shape = progress.shape
    history = progress.history
    homes = record_folders_of_shape(shape, project_folder(loaded))
    nodes = node_names_by_task(shape)
    afresh = frozenset(progress.nodes_to_run_from_scratch(mode))
    offers = []
    for task, job in progress.records.items():
        node = nodes.get(task)
        if node is None or node in afresh:
            continue
        if job.is_succeeded_or_cancelled:
            offers.append(reuse_candidate_for_ended_job(job, node, homes[job.group], history.found))
        elif node == job.node:
            verdict = progress.assessment.verdicts.get(task)
            offers += unfinished_job_candidates(
                job, verdict, homes[job.group], history.found, inform
            )

    # Find the highest attempt number of the earlier jobs.  A new attempt that reused a number would
    # overwrite the earlier attempt's log.
    logged = (
        job
        for job in history.starts[-1].latest_job_records().values()
        if nodes.get(job.task) == job.node
    )
    newest = max((job.attempt for job in (*logged, *(offer.job for offer in offers))), default=0)
    continued = {nodes.get(task) for task, job in progress.records.items() if job.is_exempt}
    exempt = (LogicalNodeId(node) for node in continued - afresh if node)
    stored = replace(
        empty_stored_state(replace(shape, exempt=tuple(exempt))),
        next_attempt=newest + 1,
        spent=recorded_spend(history.starts),
        spent_by_provider=recorded_spend_by_provider(history.starts),
    )
    if shape.lists_providers:
        stored = replace(stored, rented_up_to=exhausted_budget_total(history.starts))
    # A program that embeds the library keeps its state file after a run ends.  Carry over the
    # attempt counter, and the values that the program saved with `RunStore.note`.
    if ended := read_stored_state(folder):
        next_attempt = max(stored.next_attempt, ended.next_attempt)
        stored = replace(stored, notes=ended.notes, next_attempt=next_attempt)
    digests = record_to_state_command_hashes(shape, loaded)
    presumed = expected_upstream_results(progress.assessment, mode)
    return EarlierWork(
        stored, StateFileCompleteness.NEW, shape, tuple(offers), digests, mode, afresh, presumed
    )


def rerun_request_records(progress: ResumeProgress) -> Iterator[JobRecord]:
    """Yield a record that discards the old result of each job selected with `--rerun`.

    Otherwise the old result would count again if the new run ended before repeating the job.  The
    field `start` stays empty, because the new `up` has no id yet.
    """
    if not progress.rerun:
        return
    last = {job.task: job for start in progress.history.starts for job in start.jobs.values()}
    for task, node in node_names_by_task(progress.shape).items():
        if task in progress.rerun and (job := last.get(task)):
            yield JobRecord(
                id=os.urandom(8).hex(),
                run=job.run,
                group=job.group,
                node=node,
                values=job.values,
                outcome="stopped",
                replaces=job.id,
                earlier_success="withdrawn",
            )


def rerun_records_at_takeover(progress: ResumeProgress) -> Iterator[JobRecord]:
    """Yield a record for each job chosen with `--rerun`, marking its old success as not reusable.

    Without this mark, the new reconciler could not distinguish these jobs from those that `--stale`
    repeats.
    """
    if not progress.rerun:
        return
    start = progress.history.starts[-1]
    latest = start.latest_job_records()
    for task, node in node_names_by_task(progress.shape).items():
        if task in progress.rerun:
            group, values = task
            job = latest.get(task) or JobRecord(
                id=os.urandom(8).hex(),
                run=start.record.run,
                start=start.record.id,
                group=group,
                node=node,
                values={} if isinstance(values, str) else dict(values),
                outcome="stopped",
            )
            yield replace(job, earlier_success="withdrawn")


def assess_jobs_at_takeover(
    loaded: LoadedShape,
    facts: EarlierWork,
    start: str,
    inform: Inform,
) -> ResumeProgress | None:
    """Work out which jobs are done, stale or unfinished in the run that is being taken over.

    This includes the rows for which `facts` has earlier results.
    Return None if that start has no records.
    """
    own = read_job_history(loaded, start).starts
    if not own:
        return None
    returning = {offer.job.id: offer.source for offer in facts.offers if offer.source}
    own[-1] = replace(own[-1], jobs=own[-1].jobs | returning)
    # `own` limits the assessment to this run.  The records of all runs (`found`) are still needed,
    # to detect that a repeated job has produced different files than before.
    history = History(own, read_job_history(loaded).found)
    progress = assess_progress(
        replace(loaded, shape=facts.shape), facts.mode, inform, history, restores=False
    )
    return replace(progress.for_takeover(), shape=facts.shape)


def with_takeover_jobs(facts: EarlierWork, progress: ResumeProgress) -> EarlierWork:
    """Add the jobs of the run being taken over to the earlier work, `facts`, that may be reused.

    The returned copy also names the jobs that must run from scratch.
    """
    found = progress.history.found
    returning = {offer.job.task for offer in facts.offers}
    own = (
        ReuseCandidate(job, found.outputs_root_of(job))
        for task, job in progress.records.items()
        if task not in returning
    )
    afresh = frozenset(progress.nodes_to_run_from_scratch(facts.mode))
    presumed = expected_upstream_results(progress.assessment, facts.mode)
    return replace(facts, offers=(*own, *facts.offers), afresh=afresh, presumed=presumed)


def reuse_candidate_for_ended_job(
    job: JobRecord, node: str, home: str, found: Records
) -> ReuseCandidate:
    """Make a succeeded or cancelled job a candidate for reuse as `node`, in the folder `home`."""
    kept = job
    # Keep a cancelled job's checkpoints, because the user may start the job again.
    if job.outcome == "cancelled":
        kept = _with_usable_checkpoint(job, found, lambda _: None)
        kept = replace(kept, copies=tuple(_usable_checkpoint_copies(job, found)))
    if (node, home) != (job.node, found.outputs_root_of(job)):
        kept = replace(kept, node=node, outputs=job.outputs and output_folder_name(node))
    if node != job.node:
        kept = replace(kept, ran_as=job.ran_as or job.node)
    return ReuseCandidate(kept, home, job)


def record_to_state_command_hashes(
    shape: ClusterShape, file: LoadedShape | None = None
) -> dict[tuple[str, str], str]:
    """Map `(group name, command hash in job records)` to the command's hash in the state file.

    The two hashes differ because only the state file's includes local paths.  A command that ran
    on another provider of `file` counts as the same.
    """
    elsewhere = specs_on_unlisted_providers(file, shape) if file else {}
    digests: dict[tuple[str, str], str] = {}
    for group in shape.groups:
        others = elsewhere.get(group.group_id, {})
        for provider in (*others, *group.provider_names):
            recorded = portable_command_digest(others.get(provider) or group.on(provider))
            stored = shape.group_on(group, provider)
            key = group.group_id, recorded
            if provider in shape.providers_so_far(group) or key not in digests:
                digests[key] = command_digest(stored.boot, stored.shape.image)
    return digests


def node_names_by_task(shape: ClusterShape) -> dict[TaskKey, str]:
    """Return each task's node name, even for tasks that the user has removed from a `matrix`."""
    nodes = {}
    for group in shape.job_groups():
        whole = replace(group, matrix=tuple(filter(None, shape.rows.get(group.group_id, ()))))
        for node, row in shape.tasks_of(whole).items():
            nodes[task_key(group.group_id, node, row)] = str(node)
    return nodes


def with_rows_from_state_file(shape: ClusterShape, stored: Stored) -> ClusterShape:
    """Return the shape with the rows of all jobs in the state file added to its open matrices.

    A client may add those rows again later, so their results must be checked for staleness too.
    """
    if not (groups := shape.added_rows()):
        return shape
    specs = {job.node: stored.spec_of(job) for job in (*stored.resting, *stored.attempts)}.values()
    rows = {g: tuple(s.values for s in specs if s.group_id == g and s.values) for g in groups}
    return shape.with_added_rows(rows).with_rows(stored.shape.rows)


def unfinished_job_candidates(
    job: JobRecord, verdict: Verdict | None, home: str, found: Records, inform: Inform
) -> Iterator[ReuseCandidate]:
    """Yield an unfinished job as a candidate for reuse, if it left checkpoints or outputs."""
    work = _with_usable_checkpoint(job, found, inform)
    # Do not reuse the outputs if they might hold a half-written checkpoint (`is_torn`), or if
    # another task has overwritten them.
    folder = f"{found.outputs_root_of(job)}/{job.outputs}"
    if job.outputs and (
        job.is_torn or has_nothing_to_restore(folder) or _is_used_by_other_task(folder, job, found)
    ):
        work = replace(work, outputs="")
    if not (work.outputs or work.checkpoint):
        return
    work = replace(work, copies=tuple(_usable_checkpoint_copies(job, found)))
    yield ReuseCandidate(_with_newest_checkpoint_if_edited(work, verdict), home, job)


def _usable_checkpoint_copies(job: JobRecord, found: Records) -> Iterator[Copy]:
    """Yield the job's saved copies of checkpoints whose folders still hold its files."""
    for copy in job.copies:
        if "/" in copy.folder:
            if found.checkpoint_folder_of(replace(job, checkpoint=copy.folder)):
                yield copy
            continue
        # A name without "/" is the job's outputs folder.  Check that the folder still holds this
        # job's download, because a later download may have replaced it.
        origin = origins.read(f"{found.outputs_root_of(job)}/{copy.folder}")
        if origin and job.fetch in origin.ids:
            yield copy


def _is_used_by_other_task(folder: str, job: JobRecord, found: Records) -> bool:
    """Return whether `folder` now holds the outputs of a different task of the same run.

    That happens when an edit of the `matrix` gives the job's node name to another row.
    """
    if found.outputs_folder_of(job) == folder or not os.path.isdir(folder):
        return False
    other = held.job if (held := found.find_job_of_folder(folder)) else None
    return other is not None and other.run == job.run and other.task != job.task


def _with_usable_checkpoint(job: JobRecord, found: Records, inform: Inform) -> JobRecord:
    """Return the job's record with a `checkpoint` folder that still exists, or with none.

    If the recorded folder is gone, warn, and choose the newest copy that is left.
    """
    if not job.checkpoint:
        return job
    usable = replace(job, checkpoint="")
    then = "starts without them"
    if not job.is_torn and (outputs := found.outputs_folder_of(job)):
        then = f"continues from {relative_if_under_cwd(outputs)}"
    for choice in records_per_checkpoint(job):
        if (folder := found.checkpoint_folder_of(choice)) and not _is_used_by_other_task(
            folder, job, found
        ):
            usable = choice
            then = f"continues from {relative_if_under_cwd(folder)}"
            break
    if usable.checkpoint != job.checkpoint:
        gone = relative_if_under_cwd(f"{found.outputs_root_of(job)}/{job.checkpoint}")
        inform(f"warning: the checkpoints of {job.node} in {gone} are gone, so it {then}")
    return usable


def _with_newest_checkpoint_if_edited(work: JobRecord, verdict: Verdict | None) -> JobRecord:
    """Make a job resume from its newest checkpoint if its code, command or data was edited.

    After a failure, the job may have fallen back to an older checkpoint.  But the newest may be
    fine, and the edit may have fixed the real cause.
    """
    reasons = verdict.reasons if isinstance(verdict, NotDone) else ()
    is_edited = any(type(reason) is not OldCheckpoint for reason in reasons)
    if is_edited and any(copy.folder == work.checkpoint for copy in work.copies[:-1]):
        return replace(work, checkpoint=work.copies[-1].folder, checkpoint_at=work.copies[-1].at)
    return work
