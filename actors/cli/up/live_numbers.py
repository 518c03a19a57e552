"""Reads the numbers of the jobs that the live table of `up` has room for."""

import os
from collections.abc import Sequence

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunInfo
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.judged import Judged
from cluster_reconciler.actors.control.run_dir.summaries import JobRow, Summaries
from cluster_reconciler.actors.logs.scalars import Printed
from cluster_reconciler.actors.records.summary import summary_of
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.service.status_view import view_of_nodes
from cluster_reconciler.messages.records import task_key

KEPT = "kept from an earlier run; `results` says if that is stale"


class LiveNumbers:
    """Gives the rows of `results` for a few jobs, at a cost that does not grow with the sweep.

    Calls of `rows` must not overlap.
    """

    def __init__(self, cluster: RunningCluster, folder: RunFolder) -> None:
        self._cluster = cluster
        self._folder = folder
        self._summaries = Summaries()

    def groups(self) -> set[str]:
        """Return the names of the groups that report numbers.  An edit may change them."""
        lifecycles = {g.group_id: g.boot.lifecycle for g in self._cluster.internals.shape.groups}
        return {name for name, own in lifecycles.items() if own and (own.summary or own.scalars)}

    def rows(self, status: ClusterStatus, jobs: Sequence[NodeStatus]) -> list[JobRow]:
        """Return the numbers and notes of these jobs, in their order."""
        internals = self._cluster.internals
        run = RunInfo("", "", str(self._folder.path), "running", os.getpid(), status.run_id)
        view = view_of_nodes(run, internals.shape, status, jobs)
        latest = internals.recorder.latest()
        records = {
            job.node: record
            for job in view.nodes
            if (record := latest.get(task_key(job.group, job.node, job.values)))
            if record.outcome == job.state
        }
        judged = Judged(
            view,
            summaries={node: summary_of(record) for node, record in records.items()},
            printed={node: Printed.from_record(record) for node, record in records.items()},
            is_complete=True,
        )
        rows = []
        for row in self._summaries.rows(judged, view.nodes, self._folder):
            # Whether a result is stale is not checked here, because that scans the code and data.
            is_kept = row.node in records and records[row.node].start != internals.recorder.start_id
            notes = (*row.notes, KEPT) if is_kept else row.notes
            # A running job's `loss.last` shares the column of the ended jobs' `loss`.
            numbers = {name.removesuffix(".last"): cell for name, cell in row.numbers.items()}
            rows.append(replace(row, numbers=numbers, notes=notes))
        return rows
