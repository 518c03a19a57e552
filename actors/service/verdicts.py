"""Asks the decider which results of a live run are stale."""

from collections.abc import Collection
from functools import cache
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.api.stale_jobs import with_verdict
from cluster_reconciler.actors.control.run_dir.moved_outputs import current_outputs_folder
from cluster_reconciler.actors.records.groups import portable_digest
from cluster_reconciler.actors.records.homes import results_folders
from cluster_reconciler.actors.runtime.cluster import Cluster
from cluster_reconciler.actors.runtime.snapshots import left_out_of
from cluster_reconciler.decider.freshness import assess, wanted_in
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.made_from import WAIT_S, Fingerprinter, sources_of
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.records import Fingerprints, task_key
from cluster_reconciler.messages.verdicts import Stale


def judged(status: RunStatus, cluster: Cluster, fingerprinter: Fingerprinter) -> RunStatus:
    """Return the status with each successful job marked as up to date or out of date.

    This scans the project's code and data, so it is too slow for a status that is polled.
    """
    jobs = [job for job in status.nodes if job.result == "succeeded"]
    if not jobs:
        return status
    recorder, before = cluster.internals.recorder, cluster.internals.before_drain
    shape = before.desired.shape if before else cluster.shape
    current = _fingerprints(shape, {job.group for job in jobs}, fingerprinter)
    recorder.flush()
    records = recorder.latest()
    tasks = {job.node: task_key(job.group, job.node, job.values) for job in status.nodes}
    listed = cache(origins.names_in)
    gone = {
        records[tasks[job.node]].id
        for job in jobs
        if job.outputs and tasks[job.node] in records and not current_outputs_folder(job, listed)
    }
    pairs = (
        (job.made_from, current[job.group]) for job in records.values() if job.group in current
    )
    folders = results_folders(recorder.homes())
    differences = fingerprinter.differences(folders, pairs)
    verdicts = assess(wanted_in(shape), current, records, gone, differences).verdicts
    nodes = (with_verdict(job, verdicts.get(tasks[job.node])) for job in status.nodes)
    return replace(status, nodes=tuple(nodes))


def stale_steps(cluster: Cluster, shape: ClusterShape, repeated: Collection[str]) -> list[str]:
    """Return the jobs whose results would be outdated by rerunning the jobs in `repeated`."""
    wanted, records = wanted_in(shape), cluster.internals.recorder.latest()
    kept = {task: job for task, job in records.items() if job.node not in repeated}
    verdicts = assess(wanted, {}, kept).verdicts
    return [kept[task].node for task, verdict in verdicts.items() if isinstance(verdict, Stale)]


def _fingerprints(
    shape: ClusterShape, names: Collection[str], fingerprinter: Fingerprinter
) -> dict[str, Fingerprints]:
    """Hash the current code, command and input files of each named group."""
    current: dict[str, Fingerprints] = {}
    deadline = monotonic() + WAIT_S
    for group in (group for group in shape.groups if group.group_id in names):
        sources = sources_of(group, portable_digest(group), left_out_of(group, shape))
        # Huge data must not cost the whole wait again for each group that uses it.
        wait_s = max(WAIT_S / 10, deadline - monotonic())
        current[group.group_id] = fingerprinter.now(sources, wait_s=wait_s)
    return current
