"""Asks the decider which results of a live run are stale."""

from collections.abc import Collection
from functools import cache

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.api.stale_jobs import with_verdict
from cluster_reconciler.actors.control.run_dir.moved_outputs import current_outputs_folder
from cluster_reconciler.actors.records.contents import Checker
from cluster_reconciler.actors.records.judge import FreshnessJudge, notices_of, sources_by_group
from cluster_reconciler.actors.records.reader import condition_in, read
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.decider.freshness import Assessment, assess, wanted_in
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.records import Condition, JobRecord, task_key
from cluster_reconciler.messages.verdicts import Stale


def judged(
    status: RunStatus, cluster: RunningCluster, fingerprinter: Fingerprinter, file: LoadedShape
) -> RunStatus:
    """Return the status with each successful job marked as up to date or out of date.

    This scans the project's code and data, so it is too slow for a status that is polled.
    """
    jobs = {job.node: job for job in status.nodes if job.result == "succeeded"}
    if not (jobs or status.run.cancelled):
        return status
    recorder = cluster.internals.recorder
    before = cluster.internals.before_drain
    shape = before.desired.shape if before else cluster.shape
    listed = cache(origins.names_in)
    checker = Checker()
    records = cache(lambda: read(recorder.homes()))

    def condition_of(record: JobRecord) -> Condition:
        if record.id not in present:  # It is an earlier success, which only the records know.
            return records().condition_of(record)
        job = jobs.get(record.node)
        if not (job and job.outputs):
            return "intact"
        folder = current_outputs_folder(job, listed)
        return condition_in(folder, record, checker, records) if folder else "gone"

    recorder.flush()
    done = {task: job for task, job in recorder.latest().items() if job.is_settled}
    present = {job.id for job in done.values()}
    judge = FreshnessJudge(fingerprinter, recorder.homes(), condition_of)
    past = (job for run in {job.run for job in done.values()} for job in records().jobs_of(run))
    assessment = judge.assess(wanted_in(shape), sources_by_group(shape, file.elsewhere), done, past)
    if not before:  # The results of an ending run are saved, and the notices would outlive it.
        status = replace(status, warnings=(*status.warnings, *notices_of(assessment)))
    return with_assessment(status, assessment)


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
