"""Holds all that a status is made from, so that the asker's thread builds it, not the driver's."""

from collections.abc import Callable, Collection, Mapping
from datetime import datetime, timedelta
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.membership import with_verdict_waits
from cluster_reconciler.actors.reports.gangs import gang_warnings
from cluster_reconciler.actors.reports.status import ClusterStatus, FailureNote, cluster_status
from cluster_reconciler.actors.reports.unlisted import NONE_UNLISTED, Unlisted, unlisted_tasks
from cluster_reconciler.decider import ClusterState, ExpandedShape, RetryPolicy
from cluster_reconciler.decider.lives.groups import Groups
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId


class Moment(Struct, frozen=True, dict=True):
    """Holds the cluster as it was between two messages.  Later messages do not change it."""

    state: ClusterState
    desired: ExpandedShape
    now: datetime
    counted: Groups | None
    """A copy of the planner's counts, or None if they are far behind."""
    held_back: Collection[LogicalNodeId]
    """The nodes that a limit has held back in the latest pass."""
    is_exhausted: bool
    """Whether the run has used up its attempt ids."""
    failures: Mapping[LogicalNodeId, FailureNote]
    restarts: Mapping[LogicalNodeId, int]
    exit_codes: Mapping[LogicalNodeId, int]
    costs: Mapping[LogicalNodeId, float]
    requeue_at: datetime | None
    warnings: tuple[str, ...]
    host_warnings: Callable[[ClusterState], tuple[str, ...]]
    retry: RetryPolicy
    open_for: dict[NodeGroupId, timedelta]
    has_verdicts: bool
    """Whether the embedding program decides when services are ready."""

    @cached_property
    def groups(self) -> Groups:
        """Return the counts of the groups' nodes."""
        return self.counted or Groups.of(self.state, self.desired, self.now)

    def have_jobs_ended(self) -> bool:
        """Return what the status would say in `finished`, without describing each node."""
        return self.groups.have_finished(self.desired)

    def unlisted(self, examples: int) -> Unlisted:
        """Return the tasks that a short status only counts, if it lists this many of each kind."""
        return unlisted_tasks(self.state, self.desired, self.groups, examples)

    def status(self, unlisted: Unlisted = NONE_UNLISTED) -> ClusterStatus:
        """Build the status.  The `unlisted` tasks are in its counts, but not among its nodes."""
        state, desired = self.state, self.desired
        status = cluster_status(
            state,
            desired,
            self.now,
            held_back=self.held_back,
            exhausted=self.is_exhausted,
            failures=self.failures,
            restarts=self.restarts,
            exit_codes=self.exit_codes,
            costs=self.costs,
            groups=self.groups,
            requeue_at=self.requeue_at,
            warnings=self.warnings + gang_warnings(state, desired) + self.host_warnings(state),
            retry=self.retry,
            unlisted=unlisted,
        )
        status = replace(status, open_for=self.open_for)
        return with_verdict_waits(status, state) if self.has_verdicts else status
