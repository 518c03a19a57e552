"""Holds all that a status is made from, so that the asker's thread builds it, not the driver's."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import datetime, timedelta
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import NodeHistory
from cluster_reconciler.actors.reports.gangs import gang_warnings
from cluster_reconciler.actors.reports.hosts import avoided_host_warnings
from cluster_reconciler.actors.reports.life_status import JobStatusBuilder
from cluster_reconciler.actors.reports.provider_lists import ListedProviderError
from cluster_reconciler.actors.reports.status import (
    ClusterStatus,
    FailureNote,
    NodeStatus,
    cluster_status,
    job_status,
)
from cluster_reconciler.actors.reports.unlisted import NONE_UNLISTED, Unlisted, tasks_to_hide
from cluster_reconciler.actors.reports.verdict_waits import with_report_ready_waits
from cluster_reconciler.decider import ClusterState, ExpandedShape, RetryPolicy
from cluster_reconciler.decider.lives.groups import Condition, GroupCounts
from cluster_reconciler.decider.notices import HostAvoided
from cluster_reconciler.decider.orders.nodes import find_task
from cluster_reconciler.decider.revision import Situation
from cluster_reconciler.messages import Fetched, LogicalNodeId, NodeGroupId


class ClusterSnapshot(Struct, frozen=True, dict=True):
    """Holds the cluster as it was between two messages.  Later messages do not change it."""

    state: ClusterState
    desired: ExpandedShape
    now: datetime
    counted: GroupCounts | None
    """A copy of the planner's counts, or None if they are far behind."""
    held_back: Collection[LogicalNodeId]
    """The nodes that a limit has held back in the latest cycle."""
    is_exhausted: bool
    """Whether the run has used up its attempt ids."""
    failures: Mapping[LogicalNodeId, FailureNote]
    provider_errors: Mapping[tuple[NodeGroupId, str], ListedProviderError]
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
    def group_progress(self) -> GroupCounts:
        """Return each group's progress, such as which nodes have succeeded or failed."""
        return self.counted or GroupCounts.of(self.state, self.desired, self.now)

    def have_jobs_ended(self) -> bool:
        """Return whether the shape has jobs and all have ended, without building a full status."""
        return self.group_progress.have_all_jobs_finished(self.desired)

    def choose_tasks_to_omit(self, examples: int) -> Unlisted:
        """Choose the queued and succeeded tasks that a short status counts but does not list.

        Of each set of similar tasks, `examples` tasks stay listed.
        """
        unlisted = {}
        pools = {pool for own in self.desired.pools.values() for pool in own}
        for name, group in self.desired.lives.items():
            is_sweep = group.boot.is_job and name not in pools
            if not is_sweep or group.count <= examples:
                continue
            if group.boot.lifecycle and group.boot.lifecycle.together:
                # Omit no member of a gang, because each member's result depends on the others.
                continue
            queued, successes = self._queued_and_succeeded_tasks(name)
            if counted := tasks_to_hide(queued, examples, have_run=False):
                unlisted[queued[0]] = counted
            for alike in successes:
                if counted := tasks_to_hide(alike, examples, have_run=True):
                    unlisted[alike[-1]] = counted
        return unlisted

    def _queued_and_succeeded_tasks(
        self, group: NodeGroupId
    ) -> tuple[list[LogicalNodeId], Iterable[list[LogicalNodeId]]]:
        """Return the group's queued tasks, and its succeeded tasks in lists of similar ones.

        Tasks are similar if they have the same code, settings, provider and missing outputs.  The
        loop visits every task of a sweep, so it avoids calls of Python functions for speed.
        """
        nodes, stopped = self.state.nodes, self.desired.stopped
        conditions = self.group_progress.members[group]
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
        about_hosts = avoided_host_warnings(self.avoided_hosts, self.waiting_for_hosts(state))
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
            groups=self.group_progress,
            requeue_at=self.requeue_at,
            warnings=self.warnings + gang_warnings(state, desired) + about_hosts,
            retry=self.retry,
            unlisted=unlisted,
        )
        status = replace(status, open_for=self.open_for)
        return with_report_ready_waits(status, state) if self.has_verdicts else status


def task_statuses(
    names: tuple[LogicalNodeId, ...], situation: Situation, history: NodeHistory
) -> tuple[NodeStatus, ...]:
    """Return the status of the named tasks, without scanning the run's other tasks."""
    state = situation.state
    desired = situation.desired
    now = situation.now
    jobs = {find_task(name, desired).group_id for name in names}
    machines = (name for job in jobs for name in desired.machines_of(job))
    lives = JobStatusBuilder(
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
