"""Gives records to the ended runs in the archive that lack them.

Those are the runs of version 0.4.0 and before, and runs whose records could not be written.  All
ids follow from the archived run, so it does no harm if two processes take in the same run.
"""

import os
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from hashlib import sha256

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.details import (
    mask_text_values,
    with_origin,
    with_outputs_and_metrics,
)
from cluster_reconciler.actors.results.records.format import (
    GroupRecord,
    StartRecord,
    is_safe_relative_path,
    new_start_id,
)
from cluster_reconciler.actors.results.records.homes import relative_if_inside
from cluster_reconciler.actors.results.records.reader import Records
from cluster_reconciler.actors.results.records.start_files import RunRecordWriter
from cluster_reconciler.actors.results.records.writer import read_start_record
from cluster_reconciler.actors.runs.control.api.jobs import job_nodes
from cluster_reconciler.actors.runs.control.api.reports import GroupView, NodeView, RunStatus
from cluster_reconciler.actors.runs.control.run_dir.archive import (
    ended_at,
    ended_runs,
    lacks_records,
)
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, RunRecord
from cluster_reconciler.actors.runs.control.run_dir.locations import project_folder_of
from cluster_reconciler.actors.runs.control.run_dir.masking import may_have_secrets
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import (
    current_outputs_folder,
    original_outputs_folder,
)
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages import BootSpec, Lifecycle
from cluster_reconciler.messages.lifecycle import summary_path_with_row_values
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.records import (
    EarlierStep,
    JobRecord,
    MadeFrom,
    Outcome,
    TaskKey,
    command_digest,
    hash_earlier_step,
    task_key,
)
from cluster_reconciler.messages.row_files import row_with_node_paths

_NEVER = datetime.fromtimestamp(0, UTC)
_OUTCOMES: dict[str, Outcome] = {
    "succeeded": "succeeded",
    "failed": "failed",
    "skipped": "skipped",
    "cancelled": "cancelled",
}


def import_archived_runs(project: str = "") -> list[str]:
    """Import ended runs that have no job records, such as those of version 0.4.0, from the state
    directory.  `project` limits this to the runs in or below that folder.

    Return a message for each run whose records cannot be written.  The next call tries again.
    """
    return [
        fault
        for folder in reversed(ended_runs())
        if (fault := import_archived_run(folder, project))
    ]


def import_archived_run(
    folder: RunFolder, project: str = "", *, skips_deleted: bool = False
) -> str:
    """Write the records that an archived run lacks, if it ran in or below the folder `project`.

    With `skips_deleted`, write nothing if the user has deleted each `outputs_to` of the run.
    Return why the records cannot be written, or "".
    """
    if (run := folder.record()) is None:
        return ""
    own, inside = project_folder_of(run), os.path.join(os.path.realpath(project or "/"), "")
    if not (os.path.isdir(own) and f"{os.path.realpath(own)}/".startswith(inside)):
        return ""
    status = StoredSource(folder).results(finds_outputs=False) if lacks_records(folder) else None
    if not (status and job_nodes(status)):
        return ""
    start = read_start_record(folder.store) or _rebuild_start_record(folder, run, status, own)
    homes = [os.path.join(own, group.outputs_to) for group in start.groups if group.outputs_to]
    if skips_deleted and homes and not any(map(os.path.lexists, homes)):
        return ""
    try:
        files = _queue_missing_records(folder, start, status)
        files.write(syncs=True)
    except OSError as error:
        text = f"the results of run {status.run.name} cannot be recorded: {error}"
        return printable(f"{text}; check that folder and its disk")
    # Ignore a failure to save the logs, because the results are already recorded.
    with suppress(OSError):
        files.save_logs()
    return ""


def add_unrecorded_results(folder: RunFolder, found: Records) -> None:
    """Add to the job records `found` any results that exist only in an ended run's folder.

    No file is written.
    """
    run, status = folder.record(), StoredSource(folder).results(finds_outputs=False)
    if not (run and status and (jobs := job_nodes(status))):
        return
    start = read_start_record(folder.store) or _rebuild_start_record(
        folder, run, status, project_folder_of(run)
    )
    ended = (past for past in found.starts if past.record.id == start.id and past.record.ended_at)
    known = {task for past in ended for task in past.latest_job_records()}
    if not known or any(
        j.result and task_key(j.group, j.node, j.values) not in known for j in jobs
    ):
        files = _queue_missing_records(folder, start, status)
        found.add_run(files.start, files.jobs())


def _queue_missing_records(
    folder: RunFolder, start: StartRecord, status: RunStatus
) -> RunRecordWriter:
    """Queue a record for each job in an archived run's `status` that has no final record yet."""
    start = replace(start, ended_at=datetime.fromtimestamp(ended_at(folder), UTC))
    if spend := status.run.spend:
        start = replace(
            start, spent=spend.total, budget_total=spend.budget_total, is_spent=spend.is_spent
        )
    files = RunRecordWriter(folder.store, start)
    latest = {job.task: job for job in files.load()[0]}
    groups, listed = {group.group: group for group in status.groups}, cache(origins.names_in)
    new = []
    for view in (*job_nodes(status), *status.removed):
        if view.group not in groups or (view.attempt is None and not view.result):
            continue
        job = _rebuild_job_record(view, groups[view.group], start, listed)
        if (known := latest.get(job.task)) and known.attempt == job.attempt:
            if known.outcome != "started":
                continue
            job = replace(job, id=known.id, made_from=known.made_from, patch=known.patch)
            job = replace(job, untracked=known.untracked, untracked_patch=known.untracked_patch)
        latest[job.task] = job
        new.append((job, os.path.dirname(original_outputs_folder(view)) if job.outputs else ""))
    # The archived run does not include the groups' `after` keys, so assume that each job depends on
    # all other groups.
    steps = {group.name: _group_result_hashes(group, latest) for group in start.groups}
    for job, home in new:
        # This job cannot have used the results of a group whose last task began after this job.
        # For such a group, record only the tasks and not their results.
        others = {
            name: step if began_at <= (job.began_at or _NEVER) else EarlierStep(step.tasks)
            for name, (step, began_at) in steps.items()
            if name != job.group
        }
        after = others if job.made_from.after is None else job.made_from.after
        files.add(replace(job, made_from=replace(job.made_from, after=after)), home)
    return files


def _group_result_hashes(
    group: GroupRecord, latest: dict[TaskKey, JobRecord]
) -> tuple[EarlierStep, datetime]:
    """Return hashes that identify what a group's jobs produced, and when its last job began."""
    tasks = [task_key(group.name, *task) for task in group.tasks.items()]
    times = (latest[task].began_at or _NEVER for task in tasks if task in latest)
    return hash_earlier_step(tasks, latest), max(times, default=_NEVER)


def _rebuild_start_record(
    folder: RunFolder, run: RunRecord, status: RunStatus, project: str
) -> StartRecord:
    """Reconstruct the record that describes an ended run and its groups, from its saved status."""
    jobs = job_nodes(status)
    groups = (
        GroupRecord(
            name=group.group,
            provider=group.provider,
            tasks={job.node: job.values for job in jobs if job.group == group.group},
            rows=_matrix_rows(
                [job for job in (*jobs, *status.removed) if job.group == group.group]
            ),
            together=group.together,
            outputs=group.outputs,
            outputs_to=relative_if_inside(group.outputs_to or "", project),
            summary=group.summary or "",
            workdir=relative_if_inside(group.workdir or "", project),
        )
        for group in status.groups
        if any(job.group == group.group for job in jobs)
    )
    return StartRecord(
        id=new_start_id(run.started_at, _short_hash(folder.path.name)[:8]),
        run=run.label,
        run_id=run.run_id,
        is_named=bool(run.name),
        project=project,
        file="" if run.is_command else os.path.basename(run.file),
        began_at=run.started_at,
        is_continuation=folder.was_started_with_up_failed(),
        groups=tuple(groups),
    )


def _matrix_rows(jobs: list[NodeView]) -> tuple[Row, ...]:
    """Return the jobs' matrix variables in node order, so that index 3 belongs to `train-3`.

    Gaps in the numbering get an empty dictionary.
    """
    rows = {int(job.node.rpartition("-")[2]): job.values for job in jobs if job.values}
    return tuple(rows.get(number, {}) for number in range(max(rows, default=-1) + 1))


def _rebuild_job_record(
    view: NodeView, group: GroupView, start: StartRecord, listed: origins.Listing
) -> JobRecord:
    """Reconstruct a job's missing record from its saved status and its outputs folder."""
    outcome = _OUTCOMES.get(view.state, "stopped")
    # Derive a successful job's record id from the result itself, and not from `start.id`.
    # `up --failed` copies the result into later runs, and all copies must get the same id.
    owner = (start.run_id, view.origin, view.duration) if outcome == "succeeded" else start.id
    checkpoint = relative_if_inside(view.checkpoint or "", group.outputs_to or "")
    outputs = "" if view.outputs == view.checkpoint else original_outputs_folder(view)
    job = JobRecord(
        id=_short_hash((owner, view.node, view.attempt)),
        run=start.run,
        start=start.id,
        group=view.group,
        node=view.node,
        values=view.values,
        attempt=view.attempt or 0,
        outcome=outcome,
        cause=view.error or "",
        exit_code=view.exit_code,
        began_at=view.started_at,
        duration=view.duration,
        cost=view.cost,
        outputs=os.path.basename(outputs),
        missing_outputs=view.missing_outputs,
        unwritten_outputs=view.unwritten_outputs,
        fetch=view.origin or "",
        checkpoint=checkpoint if is_safe_relative_path(checkpoint) else "",
        checkpoint_at=view.checkpoint_at,
        is_torn=view.is_torn,
        provider=view.provider,
        made_from=MadeFrom(code=view.code, command=view.command_digest),
    )
    folder = current_outputs_folder(view, listed) if outputs else None
    if origin := origins.read(folder or view.checkpoint or ""):
        job = replace(
            with_origin(job, origin, start.project), made_from=_rebuild_source_hashes(view, origin)
        )
    values = row_with_node_paths(view.values, group.row_files)
    summary = (
        "" if outcome == "skipped" else summary_path_with_row_values(group.summary or "", values)
    )
    job = with_outputs_and_metrics(job, folder, summary, in_workdir=bool(group.workdir))
    return mask_text_values(job) if job.numbers and may_have_secrets(view, listed) else job


def _rebuild_source_hashes(view: NodeView, origin: origins.Origin) -> MadeFrom:
    """Reconstruct the code and command hashes of a job that has no record, as in release 0.4.0.

    The command hash in `view` covers the paths of inputs and `.env` files, so it is recomputed
    without them.  It becomes None if a masked secret makes that impossible.
    """

    def hash_command(env_file: tuple[str, ...], inputs: dict[str, str]) -> str:
        """Hash the job's command, setup, variables and image, with these env files and inputs."""
        boot = BootSpec(
            start_swactor_command=origin.command,
            args=origin.args,
            env=origin.env,
            env_file=env_file,
            lifecycle=Lifecycle(setup=origin.setup, inputs=inputs),
        )
        return command_digest(boot, origin.image)

    command = view.command_digest
    if origin.env_file or origin.inputs:
        is_complete = hash_command(origin.env_file, origin.inputs) == command
        command = hash_command((), dict.fromkeys(origin.inputs, "")) if is_complete else None
    return MadeFrom(
        code=view.code or origin.code or (None if origin.source else ""),
        command=command,
        env_file=None if origin.env_file else "",
        inputs=dict.fromkeys(origin.inputs),
    )


def _short_hash(value: object) -> str:
    return sha256(ascii(value).encode()).hexdigest()[:16]
