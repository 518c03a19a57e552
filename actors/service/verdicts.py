"""Asks the decider which results of a live run are stale."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.api.short_status import AlikeTasks, ShortStatus, unlisted_in
from cluster_reconciler.actors.control.api.stale_jobs import with_verdict
from cluster_reconciler.actors.control.run_dir.moved_outputs import current_outputs_folder
from cluster_reconciler.actors.records.contents import Checker
from cluster_reconciler.actors.records.judge import FreshnessJudge, notices_of, sources_by_group
from cluster_reconciler.actors.records.reader import condition_in, read
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.decider import Life, ManagedNode
from cluster_reconciler.decider.freshness import Assessment, Wanted, assess, wanted_in
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.records import Condition, JobRecord, TaskKey, task_key
from cluster_reconciler.messages.verdicts import Stale, Verdict


def judged(
    status: RunStatus, cluster: RunningCluster, fingerprinter: Fingerprinter, file: LoadedShape
) -> RunStatus:
    """Return the status with each successful job marked as up to date or out of date.

    This scans the project's code and data, so it is too slow for a status that is polled.
    """
    jobs = {job.node: job for job in status.nodes if job.result == "succeeded"}
    if not (jobs or status.run.cancelled):
        return status
    successes = (tasks for tasks in unlisted_in(status) if tasks.like.result == "succeeded")
    unlisted = {name for tasks in successes for name in tasks.names}
    recorder = cluster.internals.recorder
    before = cluster.internals.before_drain
    shape = before.desired.shape if before else cluster.internals.shape
    listed = cache(origins.names_in)
    checker = Checker()
    records = cache(lambda: read(recorder.homes()))

    def condition_of(record: JobRecord) -> Condition:
        if record.id not in present:  # It is an earlier success, which only the records know.
            return records().condition_of(record)
        job = jobs.get(record.node)
        if job is None and record.node in unlisted:
            job = _with_folder(record, cluster.internals.node(record.node))
        if not (job and job.outputs):
            return "intact"
        folder = current_outputs_folder(job, listed)
        return condition_in(folder, record, checker, records) if folder else "gone"

    recorder.flush()
    done = {task: job for task, job in recorder.latest().items() if job.is_settled}
    present = {job.id for job in done.values()}
    judge = FreshnessJudge(fingerprinter, recorder.homes(), condition_of)
    past = (job for run in {job.run for job in done.values()} for job in records().jobs_of(run))
    keys = {name: _key_of(name, cluster.internals.node(name)) for name in unlisted}
    wanted = _wanted(status, shape, keys.values(), {job.group for job in done.values()})
    assessment = judge.assess(wanted, sources_by_group(shape, file.elsewhere), done, past)
    if not before:  # The results of an ending run are saved, and the notices would outlive it.
        status = replace(status, warnings=(*status.warnings, *notices_of(assessment)))
    if isinstance(status, ShortStatus):
        status = replace(status, unlisted=tuple(_by_verdict(status.unlisted, assessment, keys)))
    return with_assessment(status, assessment)


def _with_folder(record: JobRecord, node: ManagedNode | None) -> NodeView:
    """Return as much of an unlisted success as it takes to find its outputs."""
    life = node.life if node and node.life else Life()
    return NodeView(
        record.node, record.group, "", "succeeded", outputs=life.outputs, origin=life.origin
    )


def _key_of(name: str, node: ManagedNode | None) -> TaskKey:
    return task_key(group_of(name), name, node.record.desired.values if node else {})


def _wanted(
    status: RunStatus, shape: ClusterShape, successes: Iterable[TaskKey], begun: Collection[str]
) -> dict[str, Wanted]:
    """Return the tasks to judge.  Unlisted ones that have not begun are left out if they can be.

    They matter to the verdict on a later step, and to the search for new files of a `matrix`.
    """
    followed = {step for group in shape.groups if group.group_id in begun for step in group.after}
    short = {tasks.like.group for tasks in unlisted_in(status)} - followed
    trimmed = [g for g in shape.groups if g.group_id in short and not g.boot.matrix_files]
    others = tuple(group for group in shape.groups if group not in trimmed)
    keys = [*(task_key(job.group, job.node, job.values) for job in status.nodes), *successes]
    return wanted_in(replace(shape, groups=others)) | {
        g.group_id: Wanted(tuple([key for key in keys if key[0] == g.group_id]), g.after)
        for g in trimmed
    }


def _by_verdict(
    unlisted: Iterable[AlikeTasks], assessment: Assessment, keys: Mapping[str, TaskKey]
) -> Iterator[AlikeTasks]:
    """Split the unlisted successes into those that have the same verdict."""
    for alike in unlisted:
        if alike.like.result != "succeeded":
            yield alike
            continue
        names: dict[Verdict | None, list[str]] = {}
        for name in alike.names:
            names.setdefault(assessment.verdicts.get(keys[name]), []).append(name)
        yield from (AlikeTasks(with_verdict(alike.like, v), names[v]) for v in names)


def with_assessment(status: RunStatus, assessment: Assessment) -> RunStatus:
    """Return the status with the verdict on each successful job."""
    nodes = (
        with_verdict(job, assessment.verdicts.get(task_key(job.group, job.node, job.values)))
        for job in status.nodes
    )
    return replace(status, nodes=tuple(nodes))


def stale_steps(
    cluster: RunningCluster, shape: ClusterShape, repeated: Collection[str]
) -> list[str]:
    """Return the jobs whose results would be outdated by rerunning the jobs in `repeated`."""
    wanted = wanted_in(shape)
    records = cluster.internals.recorder.latest()
    kept = {task: job for task, job in records.items() if job.node not in repeated}
    verdicts = assess(wanted, {}, kept).verdicts
    return [kept[task].node for task, verdict in verdicts.items() if isinstance(verdict, Stale)]
