"""Asks the decider which results of a live run are stale."""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import chain, repeat
from types import MappingProxyType
from typing import TYPE_CHECKING, cast

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.api.short_status import AlikeTasks, ShortStatus, unlisted_in
from cluster_reconciler.actors.control.api.stale_jobs import with_verdict
from cluster_reconciler.actors.control.run_dir.moved_outputs import current_outputs_folder
from cluster_reconciler.actors.records.contents import Checker
from cluster_reconciler.actors.records.judge import FreshnessJudge, notices_of, sources_by_group
from cluster_reconciler.actors.records.reader import condition_in, read
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.decider import Life, ManagedNode
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.messages import ClusterShape, LogicalNodeId
from cluster_reconciler.messages.freshness import Assessment, Wanted, assess, wanted_in
from cluster_reconciler.messages.records import Condition, JobRecord, TaskKey, task_key
from cluster_reconciler.messages.verdicts import Stale, Verdict

if TYPE_CHECKING:  # The command `up -d` needs this module, but no runtime.
    from cluster_reconciler.actors.runtime.cluster import RunningCluster


class _Batch(Struct, frozen=True):
    """Names unlisted successes that get the verdict of the first of them, `task`."""

    kind: int
    """The index in the status's `unlisted` that they are from."""
    task: TaskKey
    names: list[str]


def judged(
    status: RunStatus,
    cluster: "RunningCluster",
    fingerprinter: Fingerprinter,
    file: LoadedShape,
    nodes: Mapping[LogicalNodeId, ManagedNode] = MappingProxyType({}),
) -> RunStatus:
    """Return the status with each successful job marked as up to date or out of date.

    A short status needs the `nodes` that it was built from.
    This scans the project's code and data, so it is too slow for a status that is polled.
    """
    jobs = {job.node: job for job in status.nodes if job.result == "succeeded"}
    if not (jobs or status.run.cancelled):
        return status
    recorder = cluster.internals.recorder
    before = cluster.internals.before_drain
    shape = before.desired.shape if before else cluster.internals.shape
    listed = cache(origins.names_in)
    checker = Checker()
    records = cache(lambda: read(recorder.homes()))

    def present_condition(record: JobRecord) -> Condition:
        job = jobs.get(record.node) or _with_folder(record, nodes.get(LogicalNodeId(record.node)))
        if not job.outputs:
            return "intact"
        folder = current_outputs_folder(job, listed)
        return condition_in(folder, record, checker, records) if folder else "gone"

    def condition_of(record: JobRecord) -> Condition:
        if record.id not in present:  # It is an earlier success, which only the records know.
            return records().condition_of(record)
        return successes.conditions.get(record.id) or present_condition(record)

    recorder.flush()
    latest = recorder.latest()
    trimmed = _trimmed(status, shape, latest.values())
    successes = _Successes(unlisted_in(status), trimmed, nodes)
    done = successes.sort_in(latest, present_condition)
    present = {job.id for job in done.values()}
    judge = FreshnessJudge(fingerprinter, recorder.homes(), condition_of)
    past = (job for run in {job.run for job in done.values()} for job in records().jobs_of(run))
    wanted = _wanted(status, shape, [batch.task for batch in successes.batches], trimmed)
    sources = sources_by_group(shape, file.elsewhere)
    # The judge also needs the times at which the covered jobs ran.
    assessment = judge.assess(wanted, sources, done, chain(successes.covered, past))
    if not before:  # The results of an ending run are saved, and the notices would outlive it.
        status = replace(status, warnings=(*status.warnings, *notices_of(assessment)))
    if isinstance(status, ShortStatus):
        status = replace(status, unlisted=tuple(successes.by_verdict(assessment)))
    return with_assessment(status, assessment)


class _Successes:
    """Sorts unlisted successes into batches, so that only one task of each needs a verdict."""

    def __init__(
        self,
        unlisted: Sequence[AlikeTasks],
        trimmed: Container[str],
        nodes: Mapping[LogicalNodeId, ManagedNode],
    ) -> None:
        """Prepare to sort.  Outside the groups `trimmed`, each task is a batch of its own."""
        self._unlisted = unlisted
        self._trimmed = trimmed
        self._nodes = cast("Mapping[str, ManagedNode]", nodes)
        self.batches: list[_Batch] = []
        self.covered: list[JobRecord] = []
        """The records that need no verdict of their own."""
        self.conditions: dict[str, Condition] = {}
        """The condition of each batch's outputs, by the id of its first record."""

    def sort_in(
        self, latest: Mapping[TaskKey, JobRecord], condition_of: Callable[[JobRecord], Condition]
    ) -> dict[TaskKey, JobRecord]:
        """Fill the batches, and return the settled records that are not `covered`.

        This looks at each record once, and relies on neighbours being mostly made from the same.
        """
        nodes, covered, trimmed = self._nodes, self.covered, self._trimmed
        unsorted: dict[str, int] = {}
        for index, tasks in enumerate(self._unlisted):
            if tasks.like.result == "succeeded":
                unsorted.update(zip(tasks.names, repeat(index)))
        done: dict[TaskKey, JobRecord] = {}
        shared: object = None
        first_start, names = None, list[str]()
        for task, job in latest.items():
            name, start = job.node, job.began_at
            is_unlisted = job.outcome == "succeeded" and job.group in trimmed and name in unsorted
            # The name may have been that of another task.
            may_be_batched = is_unlisted and job.values == nodes[name].record.desired.values
            if not may_be_batched:
                if job.is_settled:
                    done[task] = job
                continue
            kind, condition = unsorted.pop(name), condition_of(job) if job.outputs else "intact"
            facts = kind, condition, job.made_from, job.inputs, job.run
            # The earliest start decides which files of a `workdir` count as edited since.
            is_earlier = start is not None and (first_start is None or start < first_start)
            if facts == shared and not is_earlier:
                covered.append(job)
                names.append(name)
            else:
                shared, first_start, names = facts, start, [name]
                done[task], self.conditions[job.id] = job, condition
                self.batches.append(_Batch(kind, task, names))
        for name, kind in unsorted.items():
            spec = nodes[name].record.desired
            self.batches.append(_Batch(kind, task_key(spec.group_id, name, spec.values), [name]))
        return done

    def by_verdict(self, assessment: Assessment) -> Iterator[AlikeTasks]:
        """Yield the unlisted tasks, with the successes split by their verdicts."""
        names: list[dict[Verdict | None, list[str]]] = [{} for _ in self._unlisted]
        for batch in self.batches:
            verdict = assessment.verdicts.get(batch.task)
            names[batch.kind].setdefault(verdict, []).extend(batch.names)
        for tasks, split in zip(self._unlisted, names, strict=True):
            if tasks.like.result != "succeeded":
                yield tasks
            yield from (AlikeTasks(with_verdict(tasks.like, v), split[v]) for v in split)


def _with_folder(record: JobRecord, node: ManagedNode | None) -> NodeView:
    """Return as much of an unlisted success as it takes to find its outputs."""
    life = node.life if node and node.life and node.life.is_done else Life()
    return NodeView(
        record.node, record.group, "", "succeeded", outputs=life.outputs, origin=life.origin
    )


def _trimmed(status: RunStatus, shape: ClusterShape, records: Iterable[JobRecord]) -> set[str]:
    """Return the groups of which only some tasks need to be judged.

    All tasks matter to the verdict on a later step with a result, and to `files` in a `matrix`.
    """
    later = {group.group_id for group in shape.groups if group.after}
    begun = {job.group for job in records if job.group in later and job.is_settled} if later else ()
    followed = {step for group in shape.groups if group.group_id in begun for step in group.after}
    of_files = {group.group_id for group in shape.groups if group.boot.matrix_files}
    return {tasks.like.group for tasks in unlisted_in(status)} - followed - of_files


def _wanted(
    status: RunStatus, shape: ClusterShape, unlisted: Iterable[TaskKey], trimmed: Container[str]
) -> dict[str, Wanted]:
    """Return the tasks to judge.  The groups `trimmed` have only listed ones, and `unlisted`."""
    others = tuple(group for group in shape.groups if group.group_id not in trimmed)
    keys = [*(task_key(job.group, job.node, job.values) for job in status.nodes), *unlisted]
    return wanted_in(replace(shape, groups=others)) | {
        g.group_id: Wanted(tuple([key for key in keys if key[0] == g.group_id]), g.after)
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
