"""Asks the decider which results of a live run are stale."""

import os
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, lru_cache
from itertools import repeat
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.api.short_status import AlikeTasks, ShortStatus, unlisted_in
from cluster_reconciler.actors.control.api.stale_jobs import with_verdict
from cluster_reconciler.actors.control.run_dir.moved_outputs import current_outputs_folder
from cluster_reconciler.actors.records.contents import ContentChecker, is_untouched
from cluster_reconciler.actors.records.judge import FreshnessJudge, notices_of, sources_by_group
from cluster_reconciler.actors.records.reader import Records, condition_in, read
from cluster_reconciler.actors.shapes.former_settings import specs_elsewhere
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.freshness import Assessment, Wanted, assess, wanted_in
from cluster_reconciler.messages.matrix import Rows
from cluster_reconciler.messages.records import Condition, JobRecord, TaskKey, task_key
from cluster_reconciler.messages.verdicts import Stale, Verdict

if TYPE_CHECKING:
    from cluster_reconciler.actors.records.edited_tables import TableEdit

if TYPE_CHECKING:  # The command `up -d` needs this module, but no runtime.
    from cluster_reconciler.actors.runtime.cluster import RunningCluster


class _Batch(Struct, frozen=True):
    """Names unlisted successes that all get the verdict on one of them, `task`."""

    like: str
    """The listed task that they are like."""
    task: TaskKey
    names: list[str]
    condition: Condition | None = None
    """The condition of their outputs, if they have been checked."""


def judged(
    status: RunStatus,
    cluster: "RunningCluster",
    fingerprinter: Fingerprinter,
    file: LoadedShape,
    nodes: Mapping[Any, ManagedNode] = MappingProxyType({}),
) -> RunStatus:
    """Return the status with each successful job marked as up to date or out of date.

    A short status needs the `nodes` that it was built from.
    This scans the project's code and data, so it is too slow for a status that is polled.
    """
    successes = {job.node: job for job in status.nodes if job.result == "succeeded"}
    if not (successes or status.run.cancelled):
        return status
    recorder = cluster.internals.recorder
    before = cluster.internals.before_drain
    shape = before.desired.shape if before else cluster.internals.shape
    recorder.flush()
    latest = recorder.latest()
    records = cache(lambda: read(recorder.homes()))
    outputs = _OutputsChecker(successes, nodes, records)

    edits = [*_table_edits(shape)]
    trimmed = _trimmed(status, shape, latest.values())
    trimmed -= {edit.group for edit in edits if edit.removed}
    batches, done = _batched(unlisted_in(status), trimmed, latest, nodes, outputs.present_condition)

    judge = FreshnessJudge(fingerprinter, recorder.homes(), outputs.for_judge(done, batches))
    wanted = _wanted(status, shape, [batch.task for batch in batches], trimmed)
    sources = sources_by_group(shape, specs_elsewhere(file, shape))
    assessment = judge.assess(wanted, sources, done, _past_jobs(latest, done, records))
    for edit in edits:
        assessment.verdicts.update(edit.outdated(assessment.verdicts))

    marked = _with_verdicts(status, batches, assessment)
    if before:  # The results of an ending run are saved, and the notices would outlive it.
        return marked
    return _with_notices(marked, assessment, edits)


class _OutputsChecker:
    """Tells whether the fetched outputs of a live run's jobs are still as the jobs left them."""

    def __init__(
        self,
        listed: Mapping[str, NodeView],
        nodes: Mapping[str, ManagedNode],
        records: Callable[[], Records],
    ) -> None:
        self._listed = listed
        """The successes that the status lists.  The others are found in `nodes`."""
        self._nodes = nodes
        self._records = records
        self._names_in = cache(origins.names_in)
        self._contents = ContentChecker()

    def present_condition(self, record: JobRecord) -> Condition:
        """Return the condition of the outputs of a task's latest job, wherever they are now."""
        name = record.node
        job = self._listed.get(name) or (self._nodes[name].life if name in self._nodes else None)
        if job is None or not job.outputs or is_untouched(job.outputs, record):
            return "intact"
        view = NodeView(name, record.group, "", "succeeded", outputs=job.outputs, origin=job.origin)
        if folder := current_outputs_folder(view, self._names_in):
            return condition_in(folder, record, self._contents, self._records)
        return "gone"

    def for_judge(
        self, done: Mapping[TaskKey, JobRecord], batches: Iterable[_Batch]
    ) -> Callable[[JobRecord], Condition]:
        """Return a check for any job, which does not repeat those made for the `batches`."""
        checked = {done[batch.task].id: batch.condition for batch in batches if batch.condition}
        present = {job.id for job in done.values()}

        def condition_of(record: JobRecord) -> Condition:
            if record.id not in present:  # It is an earlier success, which only the records know.
                return self._records().condition_of(record)
            return checked.get(record.id) or self.present_condition(record)

        return condition_of


def _past_jobs(
    latest: Mapping[TaskKey, JobRecord],
    done: Mapping[TaskKey, JobRecord],
    records: Callable[[], Records],
) -> Iterator[JobRecord]:
    """Yield the jobs that have run so far.  The records are read only if the judge needs them."""
    # The judge also needs the times at which the other jobs of each batch ran.
    for task, job in latest.items():
        if task not in done and job.is_settled:
            yield job
    for run in {job.run for job in done.values()}:
        yield from records().jobs_of(run)


def _with_verdicts(
    status: RunStatus, batches: Iterable[_Batch], assessment: Assessment
) -> RunStatus:
    """Return the status with the verdict on each success, whether it is listed or not."""
    if isinstance(status, ShortStatus):
        status = replace(status, unlisted=tuple(_by_verdict(status.unlisted, batches, assessment)))
    return with_assessment(status, assessment)


def _with_notices(
    status: RunStatus, assessment: Assessment, edits: Iterable["TableEdit"]
) -> RunStatus:
    """Return the status with the judge's notices, and one for each table that has new rows."""
    notices = notices_of(assessment) + [edit.notice() for edit in edits if edit.added]
    return replace(status, warnings=(*status.warnings, *notices))


def _table_edits(shape: ClusterShape) -> Iterator["TableEdit"]:
    """Yield how each readable table of a `matrix` has been edited since it was applied."""
    for group in shape.groups:
        if not (table := group.boot.matrix_table):
            continue
        from cluster_reconciler.actors.records import edited_tables  # noqa: PLC0415

        with suppress(OSError):
            facts = os.stat(table)
            rows = _rows_in(table, (facts.st_ino, facts.st_size, facts.st_ctime_ns))
            if rows and rows != group.matrix:
                tasks = (task_key(group.group_id, "", row) for row in group.matrix)
                yield edited_tables.table_edit(group, tasks, rows)


@lru_cache(maxsize=4)
def _rows_in(path: str, _version: object) -> Rows:
    """Return the rows of a table, or none if it has a fault, which `status` reports anyway."""
    from cluster_reconciler.actors.shapes.syntax import table  # noqa: PLC0415  # few runs have one

    with suppress(table.BadTable):
        return table.read_table(path).rows
    return ()


def _batched(
    unlisted: Iterable[AlikeTasks],
    trimmed: Container[str],
    latest: Mapping[TaskKey, JobRecord],
    nodes: Mapping[str, ManagedNode],
    condition_of: Callable[[JobRecord], Condition],
) -> tuple[list[_Batch], dict[TaskKey, JobRecord]]:
    """Sort the unlisted successes into batches, and return those with the records to judge.

    Outside the groups `trimmed`, each task is a batch of its own.  Fetching a record from memory is
    most of the cost, so this looks at each only once, and relies on neighbours being mostly alike.
    """
    unsorted: dict[str, str] = {}
    for tasks in unlisted:
        if tasks.like.result == "succeeded":
            unsorted.update(zip(tasks.names, repeat(tasks.like.node)))
    done: dict[TaskKey, JobRecord] = {}
    batches: list[_Batch] = []
    shared: object = None
    first_start, names = None, list[str]()
    for task, job in latest.items():
        name, start = job.node, job.began_at
        is_unlisted = job.outcome == "succeeded" and job.group in trimmed and name in unsorted
        # The name may have been that of another task.
        if not (is_unlisted and job.values == nodes[name].record.desired.values):
            if job.is_settled:
                done[task] = job
            continue
        like, condition = unsorted.pop(name), condition_of(job) if job.outputs else "intact"
        facts = like, condition, job.made_from, job.inputs, job.run, bool(job.outputs)
        # The earliest start decides which files of a `workdir` count as edited since.
        is_earlier = start is not None and (first_start is None or start < first_start)
        if is_earlier or facts != shared:
            shared, first_start, names = facts, start, []
            done[task] = job
            batches.append(_Batch(like, task, names, condition))
        names.append(name)
    for name, like in unsorted.items():
        spec = nodes[name].record.desired
        batches.append(_Batch(like, task_key(spec.group_id, name, spec.values), [name]))
    return batches, done


def _by_verdict(
    unlisted: Iterable[AlikeTasks], batches: Iterable[_Batch], assessment: Assessment
) -> Iterator[AlikeTasks]:
    """Yield the unlisted tasks, with the successes split by their verdicts."""
    names: dict[str, dict[Verdict | None, list[str]]] = defaultdict(lambda: defaultdict(list))
    for batch in batches:
        names[batch.like][assessment.verdicts.get(batch.task)] += batch.names
    for tasks in unlisted:
        if tasks.like.result != "succeeded":
            yield tasks
        for verdict, alike in names[tasks.like.node].items():
            yield AlikeTasks(with_verdict(tasks.like, verdict), alike)


def _trimmed(status: RunStatus, shape: ClusterShape, records: Iterable[JobRecord]) -> set[str]:
    """Return the groups of which only some tasks need to be judged.

    All tasks matter to the verdict on a later step with a result, and to `files` in a `matrix`.
    """
    later = {group.group_id for group in shape.groups if group.after}
    begun = {job.group for job in records if job.group in later and job.is_settled} if later else ()
    followed = {step for group in shape.groups if group.group_id in begun for step in group.after}
    of_files = {group.group_id for group in shape.groups if group.boot.has_own_files}
    return {tasks.like.group for tasks in unlisted_in(status)} - followed - of_files


def _wanted(
    status: RunStatus, shape: ClusterShape, unlisted: Iterable[TaskKey], trimmed: Container[str]
) -> dict[str, Wanted]:
    """Return the tasks to judge.  The groups `trimmed` have only listed ones, and `unlisted`."""
    others = tuple(group for group in shape.groups if group.group_id not in trimmed)
    keys = [*(task_key(job.group, job.node, job.values) for job in status.nodes), *unlisted]
    return wanted_in(replace(shape, groups=others)) | {
        g.group_id: Wanted(
            tuple([key for key in keys if key[0] == g.group_id]),
            g.after,
            lifecycle=g.boot.lifecycle,
        )
        for g in shape.groups
        if g.group_id in trimmed
    }


def with_assessment(status: RunStatus, assessment: Assessment) -> RunStatus:
    """Return the status with the verdict on each successful job."""
    nodes = (
        with_verdict(job, assessment.verdicts.get(task_key(job.group, job.node, job.values)))
        for job in status.nodes
    )
    return replace(status, nodes=tuple(nodes))


def stale_steps(
    cluster: "RunningCluster", shape: ClusterShape, repeated: Collection[str]
) -> list[str]:
    """Return the jobs whose results would be outdated by rerunning the jobs in `repeated`."""
    wanted = wanted_in(shape)
    records = cluster.internals.recorder.latest()
    kept = {task: job for task, job in records.items() if job.node not in repeated}
    verdicts = assess(wanted, {}, kept).verdicts
    return [kept[task].node for task, verdict in verdicts.items() if isinstance(verdict, Stale)]
