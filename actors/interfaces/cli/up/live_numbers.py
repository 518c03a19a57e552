"""Reads the metrics of the jobs that are visible in the live table of `up`."""

import os
from collections.abc import Sequence

from msgspec.structs import replace

from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.results.logs.scalars import PrintedMetrics
from cluster_reconciler.actors.results.records.summary import summary_from_record
from cluster_reconciler.actors.runs.control.api.reports import RunInfo
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.judged import StatusWithStaleness
from cluster_reconciler.actors.runs.control.run_dir.summaries import JobMetricsReader, JobRow
from cluster_reconciler.actors.runs.manager.status_view import partial_run_status
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.messages.records import task_key

EARLIER_RUN_NOTE = "kept from an earlier run; `results` says if that is stale"


class LiveMetricsReader:
    """Reads the metrics of the jobs that are visible in the live table of `up`.

    The cost of a read does not grow with the size of the sweep.

    Calls of `rows` must not overlap.
    """

    def __init__(self, cluster: RunningCluster, folder: RunFolder) -> None:
        self._cluster = cluster
        self._folder = folder
        self._summaries = JobMetricsReader()

    def groups_with_metrics(self) -> set[str]:
        """Return the names of the groups that report metrics in the current shape."""
        lifecycles = {g.group_id: g.boot.lifecycle for g in self._cluster.internals.shape.groups}
        return {name for name, own in lifecycles.items() if own and (own.summary or own.scalars)}

    def rows(self, status: ClusterStatus, jobs: Sequence[NodeStatus]) -> list[JobRow]:
        """Return the metrics and notes of these jobs, in their order."""
        internals = self._cluster.internals
        run = RunInfo("", "", str(self._folder.path), "running", os.getpid(), status.run_id)
        view = partial_run_status(run, internals.shape, status, jobs)
        latest = internals.recorder.latest_job_records()
        records = {
            job.node: record
            for job in view.nodes
            if (record := latest.get(task_key(job.group, job.node, job.values)))
            if record.outcome == job.state
        }
        judged = StatusWithStaleness(
            view,
            summaries={node: summary_from_record(record) for node, record in records.items()},
            printed={node: PrintedMetrics.from_record(record) for node, record in records.items()},
            is_complete=True,
        )
        rows = []
        for row in self._summaries.rows(judged, view.nodes, self._folder):
            # Add a note to results that come from an earlier run.  Do not check whether they are
            # stale, because that would scan the code and data.
            is_kept = row.node in records and records[row.node].start != internals.recorder.start_id
            notes = (*row.notes, EARLIER_RUN_NOTE) if is_kept else row.notes
            # Strip ".last", so that a running job's `loss.last` appears in the same column as a
            # finished job's `loss`.
            numbers = {name.removesuffix(".last"): cell for name, cell in row.numbers.items()}
            rows.append(replace(row, numbers=numbers, notes=notes))
        return rows
