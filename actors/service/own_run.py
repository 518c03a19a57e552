"""Reads the results and logs of a cluster in this process, without a socket."""

from contextlib import closing
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.judged import Judged
from cluster_reconciler.actors.control.run_dir.moved_outputs import with_moves
from cluster_reconciler.actors.logs.scalars import Printed
from cluster_reconciler.actors.records.summary import summary_of
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import ClusterClosed, DriverDied
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.service.own_files import OwnRunFiles
from cluster_reconciler.actors.service.phase import RunPhase
from cluster_reconciler.actors.service.run_results import at_the_end, final_results
from cluster_reconciler.actors.service.status_view import view_of_run
from cluster_reconciler.actors.service.verdicts import judged
from cluster_reconciler.executors.made_from import Fingerprinter


class ClusterSource:
    """Reads a run from the cluster itself, even after `close`."""

    def __init__(self, files: OwnRunFiles) -> None:
        self._files = files

    def files(self) -> RunFolder:
        """Return the folder with the nodes' output."""
        return self._files.readable()

    def has_ended(self) -> bool:
        """Return whether the cluster is closed."""
        return self._files.has_ended

    def collect_logs(self, *, follows: bool) -> None:  # noqa: ARG002 - it is always quick
        """Write the lines that are still in memory."""
        self._files.flush()

    def status(self, *, details: bool) -> RunStatus:  # noqa: ARG002 - no table shows details
        """Return the cluster's status, with the present paths of the outputs."""
        status = with_moves(self.last_status())
        self._files.flush()  # A job that has just ended needs its last lines.
        return status

    def _info(self) -> RunInfo:
        run_id = self._files.loaded.shape.run_id
        name = self._files.loaded.name or str(run_id)
        run = RunInfo(name, name, str(self.files().path), "running", None, run_id)
        return replace(run, state="ended") if self.has_ended() else run

    def last_status(self) -> RunStatus:
        """Return the cluster's status.  From the drain on, it lists the nodes from before."""
        cluster = self._files.cluster
        internals = cluster.internals
        desired = DesiredShape(cluster, RunPhase(), self._files.loaded)
        before = internals.last_jobs or internals.moment(partial(_status_of, cluster))
        seen = before.status or _status_of(cluster)
        status = view_of_run(self._info(), desired, before.desired.shape, seen)
        if not cluster.is_draining:
            return status
        if before.status is None:  # There were only services, whose logs need only their names.
            specs = before.desired.nodes.items()
            nodes = (
                NodeView(name, spec.group_id, spec.provider, "stopped") for name, spec in specs
            )
            return replace(status, nodes=tuple(nodes))
        left = {lease.node for lease in cluster.possibly_left()}
        status = at_the_end(status, before)
        last = internals.last_nodes()
        recorded = internals.recorder.accounts()
        return final_results(status, internals.before_drain, last, left, recorded)

    def judged(self, status: RunStatus) -> Judged:
        """Add the verdicts and numbers from the records that the cluster has in memory."""
        cluster = self._files.cluster
        with closing(Fingerprinter()) as fallback:
            internals = cluster.internals
            fingerprinter = fallback if internals.is_closed else internals.recorder.fingerprinter
            status = judged(status, cluster, fingerprinter, self._files.loaded)
        shown = {(node.node, node.attempt, node.state) for node in status.nodes}
        records = cluster.internals.recorder.latest().values()
        jobs = [job for job in records if (job.node, job.attempt, job.outcome) in shown]
        return Judged(
            status,
            {job.node: replace(summary_of(job), fault="") for job in jobs if job.numbers},
            printed={job.node: Printed.from_record(job) for job in jobs if job.printed},
            absent_summaries={job.node: job.absent_summary for job in jobs},
        )


def _status_of(cluster: RunningCluster) -> ClusterStatus:
    try:
        return cluster.status(details=False)
    except (ClusterClosed, DriverDied):  # The driver's state no longer changes.
        return cluster.internals.view.final_status()
