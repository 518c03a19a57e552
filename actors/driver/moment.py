"""Holds all that a status is made from, so that the asker's thread builds it, not the driver's."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import datetime, timedelta
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import NodeHistory
from cluster_reconciler.actors.reports.gangs import gang_warnings
from cluster_reconciler.actors.reports.hosts import host_warnings
from cluster_reconciler.actors.reports.life_status import LifeStatuses
from cluster_reconciler.actors.reports.provider_lists import EntryError
from cluster_reconciler.actors.reports.status import (
    ClusterStatus,
    FailureNote,
    NodeStatus,
    cluster_status,
    job_status,
)
from cluster_reconciler.actors.reports.unlisted import NONE_UNLISTED, Unlisted, to_count
from cluster_reconciler.actors.reports.verdict_waits import with_verdict_waits
from cluster_reconciler.decider import ClusterState, ExpandedShape, RetryPolicy
from cluster_reconciler.decider.lives.groups import Condition, Groups
from cluster_reconciler.decider.notices import HostAvoided
from cluster_reconciler.decider.orders.nodes import task_called
from cluster_reconciler.decider.revision import Situation
from cluster_reconciler.messages import Fetched, LogicalNodeId, NodeGroupId


class Moment(Struct, frozen=True, dict=True):
    """Holds the cluster as it was between two messages.  Later messages do not change it."""

    state: ClusterState
    desired: ExpandedShape
    now: datetime
    counted: Groups | None
    """A copy of the planner's counts, or None if they are far behind."""
    held_back: Collection[LogicalNodeId]
    """The nodes that a limit has held back in the latest cycle."""
    is_exhausted: bool
    """Whether the run has used up its attempt ids."""
    failures: Mapping[LogicalNodeId, FailureNote]
    provider_errors: Mapping[tuple[NodeGroupId, str], EntryError]
    restarts: Mapping[LogicalNodeId, int]
    exit_codes: Mapping[LogicalNodeId, int]
    costs: Mapping[LogicalNodeId, float]
    requeue_at: datetime | None
    warnings: tuple[str, ...]
    avoided_hosts: Collection[HostAvoided]
    waiting_for_hosts: Callable[[ClusterState], Mapping[str, Collection[LogicalNodeId]]]
    """Finds the jobs that wait for another host.  That scans all nodes, so the asker's thread does
    it, with the hosts that are suspect by then.
    """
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
        unlisted = {}
        pools = {pool for own in self.desired.pools.values() for pool in own}
        for name, group in self.desired.lives.items():
            is_sweep = group.boot.is_job and name not in pools
            if not is_sweep or group.count <= examples:
                continue
            if group.boot.lifecycle and group.boot.lifecycle.together:
                continue  # The result of a gang's member depends on all the others.
            queued, successes = self._kinds(name)
            if counted := to_count(queued, examples, have_run=False):
                unlisted[queued[0]] = counted
            for alike in successes:
                if counted := to_count(alike, examples, have_run=True):
                    unlisted[alike[-1]] = counted
        return unlisted

    def _kinds(
        self, group: NodeGroupId
    ) -> tuple[list[LogicalNodeId], Iterable[list[LogicalNodeId]]]:
        """Return the group's tasks that have not begun, and its successes by what they ran.

        This is all that a short status does for each task, so it calls no Python function.
        """
        nodes, stopped = self.state.nodes, self.desired.stopped
        conditions = self.groups.members[group]
        pinned = enumerate(self.desired.shape.pinned)
        pins = {name: index for index, pin in pinned for name in pin.nodes}
        succeeded = Condition.SUCCEEDED
        queued = []
        successes: dict[object, list[LogicalNodeId]] = defaultdict(list)
        for name in self.desired.members[group]:
            if name in stopped:
                continue
            node = nodes.get(name)
            if node is None:
                queued.append(name)
            elif succeeded in conditions[name] and (life := node.life):
                fetch = life.fetch
                lacks = (fetch.missing, fetch.unwritten) if type(fetch) is Fetched else None
                provider = node.record.desired.provider
                successes[life.code, life.version, pins.get(name), lacks, provider].append(name)
        return queued, successes.values()

    def status(self, unlisted: Unlisted = NONE_UNLISTED) -> ClusterStatus:
        """Build the status.  The `unlisted` tasks are in its counts, but not among its nodes."""
        state, desired = self.state, self.desired
        about_hosts = host_warnings(self.avoided_hosts, self.waiting_for_hosts(state))
        status = cluster_status(
            state,
            desired,
            self.now,
            held_back=self.held_back,
            exhausted=self.is_exhausted,
            failures=self.failures,
            provider_errors=self.provider_errors,
            restarts=self.restarts,
            exit_codes=self.exit_codes,
            costs=self.costs,
            groups=self.groups,
            requeue_at=self.requeue_at,
            warnings=self.warnings + gang_warnings(state, desired) + about_hosts,
            retry=self.retry,
            unlisted=unlisted,
        )
        status = replace(status, open_for=self.open_for)
        return with_verdict_waits(status, state) if self.has_verdicts else status


def task_statuses(
    names: tuple[LogicalNodeId, ...], situation: Situation, history: NodeHistory
) -> tuple[NodeStatus, ...]:
    """Return the status of these tasks, in a time that does not grow with the others."""
    state = situation.state
    desired = situation.desired
    now = situation.now
    jobs = {task_called(name, desired).group_id for name in names}
    machines = (name for job in jobs for name in desired.machines_of(job))
    lives = LifeStatuses(
        state, desired, now, history.costs, situation.groups(), (*names, *machines)
    )
    statuses = []
    for name in names:
        job = job_status(name, state, desired, lives, now, situation.retry)
        exit_code = history.exit_codes.get(name) if job.exit_code is None else job.exit_code
        failure = history.failures.get(name)
        restarts = history.restarts.get(name, 0)
        statuses.append(replace(job, last_failure=failure, restarts=restarts, exit_code=exit_code))
    return tuple(statuses)
