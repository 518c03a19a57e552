"""Limits how long a run may take to start, as judged by `nodes_blocking_startup`."""

from datetime import timedelta
from math import inf
from time import monotonic

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runs.manager.status_view import nodes_yet_to_start
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.codes import AT_SCHEDULER, FOR_GPUS

QUEUE_POLL_S = 5.0


class TimeLimit:
    """Tracks the deadline by which a run's nodes must have started, or its jobs must have finished.

    The default timeout of `up --once` limits only how long services take to start.  It is extended
    while a service is queued in a scheduler such as Slurm.

    `record_node_if_ready()` may be called from another thread.
    """

    def __init__(self, limit: timedelta | None, *, is_default: bool = False) -> None:
        self.is_default, self.is_for_jobs = is_default, False
        self._seconds = inf if limit is None else limit.total_seconds()
        self._deadline, self._next_poll = inf, 0.0
        self._were_ready: set[str | None] = set()

    def begin(self, *, for_jobs: bool) -> None:
        """Start the countdown.  Call this each time a shape is applied.

        `for_jobs` says that the deadline is for jobs to finish, rather than for services to start.
        A later call restarts the countdown for services, but never extends the one for jobs.
        """
        if not self.is_for_jobs:
            self._deadline, self.is_for_jobs = monotonic() + self._seconds, for_jobs
        elif not for_jobs:
            self.cancel()

    def cancel(self) -> None:
        """Cancel the run's timeout for good, once its nodes have started or its jobs have ended."""
        self._seconds = self._deadline = inf

    def record_node_if_ready(self, event: ClusterEvent) -> None:
        """Remember each node that becomes ready, so that it counts as having started in time.

        Call this for every cluster event.
        """
        if event.kind is EventKind.READY:
            self._were_ready.add(event.node)

    def seconds_left(self) -> float:
        """Return the seconds left for nodes to start or jobs to finish, or 0 if time is up."""
        return max(0.0, self._deadline - monotonic())

    def has_just_passed(self, cluster: RunningCluster) -> bool:
        """Return True once, on the first call after the deadline.  Call this regularly."""
        now = monotonic()
        if self.is_default and self._deadline < inf and now >= min(self._next_poll, self._deadline):
            self._next_poll = now + QUEUE_POLL_S
            nodes = cluster.status(details=False).nodes
            if any(node.wait_kind in AT_SCHEDULER for node in nodes if not node.is_job):
                self._deadline = now + self._seconds
        if now < self._deadline:
            return False
        self._deadline = inf
        return True

    def should_abort_run(self, status: ClusterStatus, shape: ClusterShape) -> bool:
        """Decide whether to abort a run with jobs once the `up` command's timeout has expired.

        A timeout that the user set always aborts the run.  The default timeout does so only if a
        service has not started.
        """
        if not self.is_default:
            return True
        later = {group.group_id for group in shape.groups if group.after}
        awaited = (node for node in nodes_yet_to_start(status) if node.desired)
        return any(
            not (node.is_job or node.is_pool)
            and not (node.phase or node.node in self._were_ready or node.group in later)
            and node.wait_kind not in FOR_GPUS
            for node in awaited
        )
