"""Reads the results and logs of a cluster in this process, without a socket."""

from contextlib import closing
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.results.logs.scalars import PrintedMetrics
from cluster_reconciler.actors.results.records.summary import summary_from_record
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.judged import StatusWithStaleness
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import with_moved_outputs
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.own_files import OwnRunFiles
from cluster_reconciler.actors.runs.manager.phase import RunPhaseTracker
from cluster_reconciler.actors.runs.manager.run_results import final_results, preliminary_results
from cluster_reconciler.actors.runs.manager.status_view import basic_run_status
from cluster_reconciler.actors.runs.manager.verdicts import with_staleness
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import ClusterClosed, DriverDied
from cluster_reconciler.executors.made_from import Fingerprinter


class InProcessRunSource:
    """Provides a run's status, results and logs directly from a cluster in this process, even after
    that cluster has closed.
    """

    def __init__(self, files: OwnRunFiles) -> None:
        self._files = files

    def files(self) -> RunFolder:
        """Return the run's folder, which holds the nodes' log files."""
        return self._files.current_folder()

    def has_ended(self) -> bool:
        """Return whether the cluster is closed."""
        return self._files.has_ended

    def collect_logs(self, *, follows: bool) -> None:  # noqa: ARG002 - it is always quick
        """Write the nodes' buffered output to the log files."""
        self._files.flush()

    def status(self, *, details: bool) -> RunStatus:  # noqa: ARG002 - no table shows details
        """Return the cluster's status, with the present paths of the outputs."""
        status = with_moved_outputs(self.last_status())
        # Flush after reading the status, so that the logs of ended jobs are complete.
        self._files.flush()
        return status

    def _run_info(self) -> RunInfo:
        """Return the run's name, folder and state, for the head of its status."""
        run_id = self._files.loaded.shape.run_id
        name = self._files.loaded.name or str(run_id)
        run = RunInfo(name, name, str(self.files().path), "running", None, run_id)
        return replace(run, state="ended") if self.has_ended() else run

    def last_status(self) -> RunStatus:
        """Return the cluster's status.  During and after shutdown, it still lists the nodes that
        existed when the shutdown began.
        """
        cluster = self._files.cluster
        internals = cluster.internals
        desired = ShapeFileApplier(cluster, RunPhaseTracker(), self._files.loaded)
        before = internals.last_jobs or internals.state_before_drain(partial(_status_of, cluster))
        seen = before.status or _status_of(cluster)
        status = basic_run_status(self._run_info(), desired, before.desired.shape, seen)
        if not cluster.is_draining:
            return status
        # A run without jobs saves no status before its shutdown.  List its nodes as stopped, which
        # is enough to find their logs by name.
        if before.status is None:
            specs = before.desired.nodes.items()
            nodes = (
                NodeView(name, spec.group_id, spec.provider, "stopped") for name, spec in specs
            )
            return replace(status, nodes=tuple(nodes))
        left = {lease.node for lease in cluster.possibly_left()}
        status = preliminary_results(status, before)
        last = internals.last_known_node_states()
        recorded = internals.recorder.ended_task_outcomes()
        return final_results(status, internals.before_drain, last, left, recorded)

    def mark_stale_results(self, status: RunStatus) -> StatusWithStaleness:
        """Check which job results are stale, and return `status` with that and the metrics.

        A result is stale if its code, data or settings have since changed.  The check and the
        metrics use the job records that the cluster has in memory.
        """
        cluster = self._files.cluster
        with closing(Fingerprinter()) as fallback:
            internals = cluster.internals
            fingerprinter = fallback if internals.is_closed else internals.recorder.fingerprinter
            status = with_staleness(status, cluster, fingerprinter, self._files.loaded)
        shown = {(node.node, node.attempt, node.state) for node in status.nodes}
        records = cluster.internals.recorder.latest_job_records().values()
        jobs = [job for job in records if (job.node, job.attempt, job.outcome) in shown]
        return StatusWithStaleness(
            status,
            {job.node: replace(summary_from_record(job), fault="") for job in jobs if job.numbers},
            printed={job.node: PrintedMetrics.from_record(job) for job in jobs if job.printed},
            absent_summaries={job.node: job.absent_summary for job in jobs},
        )


def _status_of(cluster: RunningCluster) -> ClusterStatus:
    try:
        return cluster.status(details=False)
    except ClusterClosed, DriverDied:
        # The driver has stopped, so its state can safely be read directly.
        return cluster.internals.view.final_status()
