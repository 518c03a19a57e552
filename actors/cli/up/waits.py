"""The limits of `up` for a run that has jobs."""

from datetime import timedelta
from time import monotonic

from cluster_reconciler.actors.driver.events import ClusterEvent, EventKind
from cluster_reconciler.actors.driver.status import TO_BE_RUNNING, ClusterStatus
from cluster_reconciler.executors.providers.common.gpu import is_shortage
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.addresses import group_of


def is_job(node: str | None, shape: ClusterShape) -> bool:
    """Whether the node belongs to a job of the shape."""
    name = node and group_of(node)
    lifecycles = (group.boot.lifecycle for group in shape.groups if group.group_id == name)
    return any(one and one.is_job for one in lifecycles)


class JobLimit:
    """`--timeout` is the time in which all jobs must end.  The default limit of `--once` concerns
    only the start of the services beside them."""

    def __init__(self, limit: timedelta | None, *, is_default: bool) -> None:
        self._deadline = None if limit is None else monotonic() + limit.total_seconds()
        self.is_default = is_default
        self._started: set[str | None] = set()

    def hear(self, event: ClusterEvent) -> None:
        """Any event of the cluster."""
        if event.kind is EventKind.READY:
            self._started.add(event.node)

    def has_just_passed(self) -> bool:
        """True only once."""
        if self._deadline is None or monotonic() < self._deadline:
            return False
        self._deadline = None
        return True

    def is_missed(self, status: ClusterStatus, shape: ClusterShape) -> bool:
        """Whether the run is to be given up, now that the time has passed."""
        if not self.is_default:
            return True
        later = {group.group_id for group in shape.groups if group.after}
        return any(
            node.desired
            and not (node.is_job or node.node in self._started or node.group in later)
            and not (node.phase or (node.waits_for or "").endswith(TO_BE_RUNNING))
            and not is_shortage(node.waits_for)
            for node in status.nodes
        )
