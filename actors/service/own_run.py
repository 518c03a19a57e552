"""Lets `Run` read the results and logs of a cluster in this process, without a socket."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import LogLine, NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.moved_outputs import with_moves
from cluster_reconciler.actors.control.run_dir.scalars import Printed
from cluster_reconciler.actors.control.run_dir.summaries import Judged, Summaries
from cluster_reconciler.actors.records.summary import summary_of
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import ClusterClosed, DriverDied
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.service.own_files import OwnFiles
from cluster_reconciler.actors.service.phase import RunPhase
from cluster_reconciler.actors.service.run_results import RunResults, at_the_end
from cluster_reconciler.actors.service.status_view import view_of_run
from cluster_reconciler.actors.service.verdicts import judged
from cluster_reconciler.executors.made_from import Fingerprinter


class OwnRun(Run):
    """A `Run` of which only `results` and `logs` may be used."""

    def __init__(self, files: OwnFiles) -> None:
        self._run = _Direct(files)
        self.name, self._summaries = self._run.name, Summaries()
        self._waits = True

    def polled_logs(self, *names: str, **options: Any) -> Iterator[LogLine | None]:  # noqa: ANN401
        """Iterate like `logs`, but yield None instead of waiting for new lines."""
        self._waits = False
        return self.logs(*names, **options)

    def _pause(self, idle: Callable[[], None]) -> Iterable[Any]:
        return super()._pause(idle) if self._waits else [None]


class _Folder(RunFolder):
    """The cluster's folder, with the cluster's own status in place of a stored one."""

    def __init__(self, files: OwnFiles) -> None:
        super().__init__(files.readable().path)
        self._files = files

    def info(self) -> RunInfo:
        loaded = self._files.loaded
        name = loaded.name or str(loaded.shape.run_id)
        run = RunInfo(name, name, str(self.path), "running", None, loaded.shape.run_id)
        return replace(run, state="ended") if self._files.has_ended else run

    def last_status(self) -> RunStatus:
        files, cluster = self._files, self._files.cluster
        internals, desired = cluster.internals, DesiredShape(cluster, RunPhase(), files.loaded)
        before = internals.last_jobs or internals.moment(partial(_status_of, cluster))
        seen = before.status or _status_of(cluster)
        status = view_of_run(self.info(), desired, before.desired.shape, seen)
        if not cluster.is_draining:
            return status
        if before.status is None:  # There were only services, whose logs need only their names.
            specs = before.desired.nodes.items()
            nodes = (
                NodeView(name, spec.group_id, spec.provider, "stopped") for name, spec in specs
            )
            return replace(status, nodes=tuple(nodes))
        outcome = RunResults()
        outcome.begin(at_the_end(status, before))
        left = {lease.node for lease in cluster.possibly_left()}
        outcome.settle(left, internals.last_nodes(), internals.before_drain)
        return outcome.status or status


def _status_of(cluster: RunningCluster) -> ClusterStatus:
    try:
        return cluster.status(details=False)
    except (ClusterClosed, DriverDied):  # The driver's state no longer changes.
        driver = cluster.internals.assembly.driver
        return driver.status(driver.now)


class _Direct(Connection):
    """Answers the questions of a `Run` from the cluster itself."""

    def __init__(self, files: OwnFiles) -> None:
        self._files, self.folder = files, _Folder(files)
        self.name = self.folder.info().name

    def has_ended(self) -> bool:
        return self._files.has_ended

    def readable(self) -> RunFolder:
        return _Folder(self._files)

    def status(self, *, details: bool = False, verdicts: bool = False) -> RunStatus:  # noqa: ARG002
        status = with_moves(self.folder.last_status())
        if not self.has_ended():  # A job that has just ended needs its last lines.
            self._files.cluster.internals.recorder.flush_logs()
        return status

    def judged(self, status: RunStatus) -> Judged:
        cluster = self._files.cluster
        with closing(Fingerprinter()) as spare:
            internals = cluster.internals
            fingerprinter = spare if internals.is_closed else internals.recorder.fingerprinter
            status = judged(status, cluster, fingerprinter, self._files.loaded)
        shown = {(node.node, node.attempt, node.state) for node in status.nodes}
        records = cluster.internals.recorder.latest().values()
        jobs = [job for job in records if (job.node, job.attempt, job.outcome) in shown]
        return Judged(
            status,
            {job.node: replace(summary_of(job), fault="") for job in jobs if job.numbers},
            printed={job.node: Printed.from_record(job) for job in jobs if job.printed},
        )
