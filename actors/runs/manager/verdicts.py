"""Asks the decider which results of a live run are stale."""

import os
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import repeat
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.contents import has_untouched_outputs
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.homes import record_folders_by_group
from cluster_reconciler.actors.results.records.judge import (
    FreshnessJudge,
    new_file_notices,
    sources_by_group,
)
from cluster_reconciler.actors.results.records.reader import Records
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.api.short_status import (
    CollapsedTasks,
    ShortStatus,
    unlisted_tasks,
)
from cluster_reconciler.actors.runs.control.api.stale_jobs import with_staleness_verdict
from cluster_reconciler.actors.runs.control.run_dir.locations import named_folders
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import (
    current_outputs_folder,
    original_outputs_folder,
    with_located_outputs,
)
from cluster_reconciler.actors.runs.control.run_dir.recorded import records_of_noted_start
from cluster_reconciler.actors.runs.control.run_dir.results import (
    task_key_of,
    with_recorded_provider,
)
from cluster_reconciler.actors.runs.shape_files.former_settings import specs_on_unlisted_providers
from cluster_reconciler.actors.runs.shape_files.inherited_variables import with_inherited_digests
from cluster_reconciler.actors.runs.shape_files.referenced_secrets import referenced_secret_files
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.freshness import (
    FreshnessAssessment,
    WantedTasks,
    assess_task_freshness,
    wanted_tasks,
)
from cluster_reconciler.messages.matrix import Rows
from cluster_reconciler.messages.records import Condition, JobRecord, TaskKey, task_key
from cluster_reconciler.messages.verdicts import Stale, Verdict
lazy from cluster_reconciler.actors.results.records import edited_tables
lazy from cluster_reconciler.actors.results.records.edited_tables import TableEdit
lazy from cluster_reconciler.actors.runs.shape_files.syntax.table import BadTable, read_csv_table
lazy from cluster_reconciler.actors.runtime.cluster import RunningCluster


class _StalenessBatch(Struct, frozen=True):
    """A set of similar successful tasks, for which one staleness check (of `task`) is enough."""

    like: str
    """The listed task that they are like."""
    task: TaskKey
    names: list[str]
    condition: Condition | None = None
    """The condition of their outputs, if they have been checked."""


def with_staleness(
    status: RunStatus,
    cluster: RunningCluster,
    fingerprinter: Fingerprinter,
    file: LoadedShape,
    nodes: Mapping[Any, ManagedNode] = frozendict(),
) -> RunStatus:
    """Return the status with each successful job marked as up to date or out of date.

    If the status gives some tasks only by name, pass the `nodes` that it was built from.  This
    scans the project's code and data, so it is too slow for a status that is polled.
    """
    successes = {job.node: job for job in status.nodes if job.result == "succeeded"}
    if not (successes or status.run.cancelled):
        return status
    recorder = cluster.internals.recorder
    before = cluster.internals.before_drain
    shape = before.desired.shape if before else cluster.internals.shape
    recorder.flush()
    latest = recorder.latest_job_records()
    records = _LiveRecords(recorder.start_record, recorder.record_folders())
    outputs = _OutputsChecker(successes, nodes, records)

    edits, unread_tables = _matrix_csv_edits(shape)
    trimmed = _batchable_groups(status, shape, latest.values())
    trimmed -= {edit.group for edit in edits if edit.removed}
    batches, done = _batch_successes(
        unlisted_tasks(status), trimmed, latest, nodes, outputs.check_latest_outputs
    )

    judge = FreshnessJudge(
        fingerprinter, records.folders(), outputs.make_outputs_check(done, batches)
    )
    wanted = _tasks_to_check_for_staleness(
        status, shape, [batch.task for batch in batches], trimmed
    )
    elsewhere = specs_on_unlisted_providers(file, shape)
    sources = sources_by_group(
        shape, elsewhere, referenced_secret_files(file.file, file.shape, file)
    )
    sources = with_inherited_digests(sources, file)
    assessment = judge.assess(wanted, sources, done, _past_job_records(latest, done, records.read))
    for edit in edits:
        assessment.verdicts.update(edit.mark_removed_rows_stale(assessment.verdicts))

    views = tuple(with_recorded_provider(job, latest.get(task_key_of(job))) for job in status.nodes)
    views = tuple(map(outputs.with_present_folder, views)) if outputs.found else views
    marked = _mark_all_stale_jobs(replace(status, nodes=views), batches, assessment)
    # `before` is set only while the run is shutting down.  Add no warnings then, because they would
    # be saved permanently with the run's results.
    if before:
        return marked
    marked = replace(marked, warnings=(*marked.warnings, *records.warnings(), *unread_tables))
    return _with_new_input_warnings(marked, assessment, edits)


class _LiveRecords:
    """Reads a live run's records as those of an ended run are read, but only once they are needed.

    They are not needed while all outputs lie untouched where they were fetched.
    """

    def __init__(self, start: StartRecord | None, homes: Collection[str]) -> None:
        self._start, self._homes = start, homes
        self._records: Records | None = None
        self.homes: dict[str, str] = {}
        """The folder that the shape file now gives each group."""
        if start:
            self.homes = record_folders_by_group(start.outputs_to, start.project)
            self.homes |= named_folders(start.project, start.file, start.outputs_to)

    def read(self) -> Records:
        """Return the records."""
        if self._records is None:
            start = self._start
            self._records = (
                records_of_noted_start(start, start.project) if start else Records([], [], {})
            )
        return self._records

    def folders(self) -> Iterator[str]:
        """Yield the run's folders, and any others in which outputs have been found by then."""
        yield from self._homes
        yield from self._records.record_folders() if self._records else ()

    def warnings(self) -> list[str]:
        """Return the warnings about the folders in which outputs were found."""
        return self._records.folder_warnings if self._records else []


class _OutputsChecker:
    """Tells whether the fetched outputs of a live run's jobs are still as the jobs left them."""

    def __init__(
        self,
        listed: Mapping[str, NodeView],
        nodes: Mapping[str, ManagedNode],
        records: _LiveRecords,
    ) -> None:
        self._listed = listed
        """The successes that the status lists.  The others are found in `nodes`."""
        self._nodes = nodes
        self._records = records
        self.found: dict[str, str | None] = {}
        """The present folder of the outputs that someone has touched, by the node's name."""

    def check_latest_outputs(self, record: JobRecord) -> Condition:
        """Return whether the outputs of a task's latest result are intact, changed or gone."""
        name = record.node
        job = self._listed.get(name) or (self._nodes[name].life if name in self._nodes else None)
        if job is None or not job.outputs:
            return "intact"
        # After an edit of `outputs_to`, a copy in the new folder would count instead.
        is_in_place = job.outputs.startswith(self._records.homes.get(record.group, "") + "/")
        if is_in_place and has_untouched_outputs(job.outputs, record):
            return "intact"
        view = NodeView(name, record.group, "", "succeeded", outputs=job.outputs, origin=job.origin)
        records = self._records.read()
        records.add_unsaved(record, os.path.dirname(original_outputs_folder(view)))
        self.found[name] = records.outputs_folder_of(record)
        return records.outputs_condition_of(record)

    def with_present_folder(self, view: NodeView) -> NodeView:
        """Return a job's status with the folder in which its outputs were found."""
        folder = self.found.get(view.node)
        # The path may be right, while the folder has come back with another job's label.
        is_moved = folder and folder != current_outputs_folder(view)
        return with_located_outputs(replace(view, outputs=None), folder) if is_moved else view

    def make_outputs_check(
        self, done: Mapping[TaskKey, JobRecord], batches: Iterable[_StalenessBatch]
    ) -> Callable[[JobRecord], Condition]:
        """Return a function that tells whether a job's outputs are intact, edited or gone.

        The function reuses the answers that the `batches` already have.
        """
        checked = {done[batch.task].id: batch.condition for batch in batches if batch.condition}
        present = {job.id for job in done.values()}

        def check_job_outputs(record: JobRecord) -> Condition:
            """Return whether the job's fetched outputs are intact, edited or gone."""
            # Use the stored records for an older result, because the live run knows only each
            # task's latest result.
            if record.id not in present:
                return self._records.read().outputs_condition_of(record)
            return checked.get(record.id) or self.check_latest_outputs(record)

        return check_job_outputs


def _past_job_records(
    latest: Mapping[TaskKey, JobRecord],
    done: Mapping[TaskKey, JobRecord],
    records: Callable[[], Records],
) -> Iterator[JobRecord]:
    """Yield the records of the jobs that have run so far, reading the disk only when needed."""
    # To save time, `done` has just one job from each batch of similar tasks.  Yield the jobs that
    # it omits, because the staleness check needs to know when every job ran.
    for task, job in latest.items():
        if task not in done and job.is_succeeded_or_cancelled:
            yield job
    for run in {job.run for job in done.values()}:
        yield from records().jobs_of(run)


def _mark_all_stale_jobs(
    status: RunStatus, batches: Iterable[_StalenessBatch], assessment: FreshnessAssessment
) -> RunStatus:
    """Return the status with every successful job marked as stale or up to date.

    This includes the tasks that the status gives only by name, which were checked in `batches`.
    """
    if isinstance(status, ShortStatus):
        status = replace(
            status, unlisted=tuple(_split_by_staleness(status.unlisted, batches, assessment))
        )
    return mark_listed_stale_jobs(status, assessment)


def _with_new_input_warnings(
    status: RunStatus, assessment: FreshnessAssessment, edits: Iterable[TableEdit]
) -> RunStatus:
    """Return the status with warnings about newly added files and new rows in matrix CSV files."""
    notices = new_file_notices(assessment) + [
        edit.added_rows_notice() for edit in edits if edit.added
    ]
    return replace(status, warnings=(*status.warnings, *notices))


def _matrix_csv_edits(shape: ClusterShape) -> tuple[list[TableEdit], list[str]]:
    """Return the changes to each matrix's CSV file since the shape was applied, and a warning for
    each such file that cannot be read.
    """
    edits, warnings = [], []
    for group in shape.groups:
        if not (table := group.boot.matrix_table):
            continue
        version = None
        with suppress(OSError):
            facts = os.stat(table)
            version = facts.st_ino, facts.st_size, facts.st_ctime_ns
        rows, fault = _cached_csv_rows(table, version)
        if fault:
            cause = f"results are not checked against {os.path.basename(table)}"
            warnings.append(printable(f"{cause}, which cannot be read ({fault}); run `validate`"))
        elif rows and rows != group.matrix:
            tasks = (task_key(group.group_id, "", row) for row in group.matrix)
            edits.append(edited_tables.compare_table_with_tasks(group, tasks, rows))
    return edits, warnings


@lru_cache(maxsize=4)
def _cached_csv_rows(path: str, _version: object) -> tuple[Rows, str]:
    """Return the rows of a matrix's CSV file, or no rows and what is wrong with the file.

    `_version` is only part of the cache key.
    """
    try:
        return read_csv_table(path).rows, ""
    except BadTable as bad:
        return (), bad.found


def _batch_successes(
    unlisted: Iterable[CollapsedTasks],
    trimmed: Container[str],
    latest: Mapping[TaskKey, JobRecord],
    nodes: Mapping[str, ManagedNode],
    condition_of: Callable[[JobRecord], Condition],
) -> tuple[list[_StalenessBatch], dict[TaskKey, JobRecord]]:
    """Group similar successful tasks into batches that need only one staleness check each.

    This covers the `unlisted` tasks, which the status lists only by name.  Return (batches, records
    to check).  Only tasks of the groups in `trimmed` share batches, and for speed only adjacent
    ones.
    """
    unsorted: dict[str, str] = {}
    for tasks in unlisted:
        if tasks.like.result == "succeeded":
            unsorted.update(zip(tasks.names, repeat(tasks.like.node)))
    done: dict[TaskKey, JobRecord] = {}
    batches: list[_StalenessBatch] = []
    shared: object = None
    first_start, names = None, list[str]()
    for task, job in latest.items():
        name, start = job.node, job.began_at
        is_unlisted = job.outcome == "succeeded" and job.group in trimmed and name in unsorted
        # Compare the matrix values too, because the record might belong to an earlier task that had
        # the same node name.  Such a record must not join a batch.
        if not (is_unlisted and job.values == nodes[name].record.desired.values):
            if job.is_succeeded_or_cancelled:
                done[task] = job
            continue
        like, condition = unsorted.pop(name), condition_of(job) if job.outputs else "intact"
        facts = like, condition, job.made_from, job.inputs, job.run, bool(job.outputs)
        # Only a batch's first job is checked for files that were edited after it began.  That check
        # could miss an edit for a job that began earlier, so such a job starts a new batch.
        is_earlier = start is not None and (first_start is None or start < first_start)
        if is_earlier or facts != shared:
            shared, first_start, names = facts, start, []
            done[task] = job
            batches.append(_StalenessBatch(like, task, names, condition))
        names.append(name)
    for name, like in unsorted.items():
        spec = nodes[name].record.desired
        batches.append(_StalenessBatch(like, task_key(spec.group_id, name, spec.values), [name]))
    return batches, done


def _split_by_staleness(
    unlisted: Iterable[CollapsedTasks],
    batches: Iterable[_StalenessBatch],
    assessment: FreshnessAssessment,
) -> Iterator[CollapsedTasks]:
    """Split each set of similar successful tasks by whether, and why, their results are stale.

    `unlisted` has the tasks that the status of a large sweep gives only by name.  Sets of tasks
    that have not succeeded are yielded unchanged.
    """
    names: dict[str, dict[Verdict | None, list[str]]] = defaultdict(lambda: defaultdict(list))
    for batch in batches:
        names[batch.like][assessment.verdicts.get(batch.task)] += batch.names
    for tasks in unlisted:
        if tasks.like.result != "succeeded":
            yield tasks
        for verdict, alike in names[tasks.like.node].items():
            yield CollapsedTasks(with_staleness_verdict(tasks.like, verdict), alike)


def _batchable_groups(
    status: RunStatus, shape: ClusterShape, records: Iterable[JobRecord]
) -> set[str]:
    """Return the groups in which one staleness check can stand for many similar tasks.

    That is not so if a later pipeline step has a result, or if each task has its own files.
    """
    later = {group.group_id for group in shape.groups if group.after}
    begun = (
        {job.group for job in records if job.group in later and job.is_succeeded_or_cancelled}
        if later
        else ()
    )
    followed = {step for group in shape.groups if group.group_id in begun for step in group.after}
    of_files = {group.group_id for group in shape.groups if group.boot.has_own_files}
    return {tasks.like.group for tasks in unlisted_tasks(status)} - followed - of_files


def _tasks_to_check_for_staleness(
    status: RunStatus, shape: ClusterShape, unlisted: Iterable[TaskKey], trimmed: Container[str]
) -> dict[str, WantedTasks]:
    """Return the tasks to check for stale results, by group.

    In the `trimmed` groups, one check stands for many similar tasks.  For those groups, only the
    tasks in `status.nodes` and the representatives in `unlisted` are returned.
    """
    others = tuple(group for group in shape.groups if group.group_id not in trimmed)
    keys = [*(task_key(job.group, job.node, job.values) for job in status.nodes), *unlisted]
    return wanted_tasks(replace(shape, groups=others)) | {
        g.group_id: WantedTasks(
            tuple([key for key in keys if key[0] == g.group_id]),
            g.after,
            lifecycle=g.boot.lifecycle,
        )
        for g in shape.groups
        if g.group_id in trimmed
    }


def mark_listed_stale_jobs(status: RunStatus, assessment: FreshnessAssessment) -> RunStatus:
    """Return the status with each successful job in `status.nodes` marked as stale or not."""
    nodes = (
        with_staleness_verdict(
            job, assessment.verdicts.get(task_key(job.group, job.node, job.values))
        )
        for job in status.nodes
    )
    return replace(status, nodes=tuple(nodes))


def jobs_outdated_by_rerun(
    cluster: RunningCluster, shape: ClusterShape, repeated: Collection[str]
) -> list[str]:
    """Return the jobs whose results would be outdated by rerunning the jobs in `repeated`."""
    wanted = wanted_tasks(shape)
    records = cluster.internals.recorder.latest_job_records()
    kept = {task: job for task, job in records.items() if job.node not in repeated}
    verdicts = assess_task_freshness(wanted, {}, kept).verdicts
    return [kept[task].node for task, verdict in verdicts.items() if isinstance(verdict, Stale)]
