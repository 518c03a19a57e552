"""Decides which free machines stay in the pools of a job's list, and when such a pool has failed.

A free machine stays while a task could still come to it: one that is queued, or one that waits at
another entry.  That task may never come, so the machine waits for at most `HOLD_MAX`.  Only
`idle_timeout` keeps it longer.
"""

from collections.abc import Collection, Iterator
from datetime import datetime, timedelta

from cluster_reconciler.decider.lives.backlog import ProviderSurvey
from cluster_reconciler.decider.lives.entries import ProviderUsage
from cluster_reconciler.decider.lives.failing_providers import ProviderHistory
from cluster_reconciler.decider.lives.groups import Condition, GroupCounts, needs_setup
from cluster_reconciler.decider.lives.hosts import STRIKES
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import END_OF_TIME, later
from cluster_reconciler.decider.state import (
    DESTROYED,
    SET_ASIDE,
    Availability,
    ClusterState,
    InQueue,
    ManagedNode,
    has_ambiguous_create,
    life_of,
)
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, ProviderKind

HOLD_MAX = timedelta(minutes=5)
"""The longest time for which a machine that is set up waits for a task that may come."""
_ASKED = Availability.OPEN, Availability.FULL


def spare_expiry_times(survey: ProviderSurvey) -> dict[LogicalNodeId, datetime]:
    """Map each idle pool machine that is worth keeping to the time until which it is kept."""
    return {
        node.record.logical_node_id: _spare_expiry(node)
        for entry in survey.entries
        if entry.spares or entry.unclaimed_requests
        for node in _spares_to_keep(entry, survey)
    }


def _spares_to_keep(entry: ProviderUsage, survey: ProviderSurvey) -> Iterator[ManagedNode]:
    """Yield a provider's idle or requested pool machines that waiting tasks may still use."""
    availability = survey.availability(entry)
    if availability in SET_ASIDE:
        return
    queued = survey.count_eligible_tasks(entry)
    held = [machine for machine in entry.spares if _spare_expiry(machine) > survey.now]
    yield from held[: queued + _count_movable_tasks(entry, survey)]
    # Keep pending machine requests only for the `queued` tasks that have no spare.  Do not count
    # movable tasks here, because we might rent a machine for a task that never comes.
    if availability in _ASKED:
        yield from entry.unclaimed_requests[: max(0, queued - len(entry.spares))]


def _count_movable_tasks(target: ProviderUsage, survey: ProviderSurvey) -> int:
    """Count the tasks that wait at other providers, and could still move to `target`."""
    tasks = (task for entry in survey.entries if entry is not target for task in entry.waiting)
    return sum(
        _may_change_provider(task) and survey.accepts_task(target, life_of(task).goes_to)
        for task in tasks
    )


def _may_change_provider(task: ManagedNode) -> bool:
    """Return whether a waiting task can still take its machine request to another provider.

    It cannot once a scheduler has placed it on a host, or while the request's outcome is unknown.
    """
    return task.in_queue is not InQueue.PLACED and not has_ambiguous_create(task)


def _spare_expiry(machine: ManagedNode) -> datetime:
    """Return the time until which an idle pool machine is kept for a possible task.

    A machine that still needs its setup does not expire, because boot and setup have their own
    timeouts.
    """
    life = life_of(machine)
    if needs_setup(machine, life):
        return END_OF_TIME
    set_up_at = life.end.at if life.end else None
    idle_since = max(filter(None, (machine.started_at, set_up_at, life.idle_since)))
    return later(idle_since, HOLD_MAX)


def providers_with_failed_setup(
    job: NodeGroupId, history: ProviderHistory, groups: GroupCounts, desired: ExpandedShape
) -> set[ProviderKind]:
    """Return the providers on which the job's `setup` keeps failing.

    That means it has used up its tries on all machines of the provider's pool, or on `STRIKES`
    machines without ever succeeding there.
    """
    providers = set()
    for name in desired.pools.get(job, ()):
        provider = desired.lives[name].provider
        has_worked = groups.count(name, Condition.WARM) or history.has_success(provider)
        keeps_failing = groups.count(name, Condition.FAILED) >= STRIKES and not has_worked
        if keeps_failing or groups.has_whole_pool_failed(name, desired):
            providers.add(provider)
    return providers


def failed_pool_machines(
    providers: Collection[str], state: ClusterState, desired: ExpandedShape
) -> list[LogicalNodeId]:
    """Return the pool machines at these providers that have failed permanently and are gone."""
    pools = (name for name in desired.listed_pools if desired.lives[name].provider in providers)
    nodes = filter(None, (state.nodes.get(n) for name in pools for n in desired.members[name]))
    gone = (node for node in nodes if node.record.stage is DESTROYED)
    return [node.record.logical_node_id for node in gone if life_of(node).result]
