"""Decides which free machines stay in the pools of a job's list, and when such a pool has failed.

A free machine stays while a task could still come to it: one that is queued, or one that waits at
another entry.  That task may never come, so the machine waits for at most `HOLD_MAX`.  Only
`idle_timeout` keeps it longer.
"""

from collections.abc import Collection, Iterator
from datetime import datetime, timedelta

from cluster_reconciler.decider.lives.backlog import Survey
from cluster_reconciler.decider.lives.entries import Entry
from cluster_reconciler.decider.lives.failing_providers import ProviderHistory
from cluster_reconciler.decider.lives.groups import Condition, Groups, needs_setup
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


def kept_until(survey: Survey) -> dict[LogicalNodeId, datetime]:
    """Return the pools' nodes that stay without a task, each with the time at which that ends."""
    return {
        node.record.logical_node_id: _end_of_hold(node)
        for entry in survey.entries
        if entry.spares or entry.unclaimed_requests
        for node in _kept_at(entry, survey)
    }


def _kept_at(entry: Entry, survey: Survey) -> Iterator[ManagedNode]:
    availability = survey.availability(entry)
    if availability in SET_ASIDE:
        return
    queued = survey.count_takers(entry)
    held = [machine for machine in entry.spares if _end_of_hold(machine) > survey.now]
    yield from held[: queued + _count_movers(entry, survey)]
    # A request may be a place in a queue.  But it may also rent, so no mere hope keeps it.
    if availability in _ASKED:
        yield from entry.unclaimed_requests[: max(0, queued - len(entry.spares))]


def _count_movers(target: Entry, survey: Survey) -> int:
    """Count the tasks that wait at other entries, and may yet move to `target`."""
    tasks = (task for entry in survey.entries if entry is not target for task in entry.waiting)
    return sum(_may_move(task) and survey.takes(target, life_of(task).goes_to) for task in tasks)


def _may_move(task: ManagedNode) -> bool:
    return task.in_queue is not InQueue.PLACED and not has_ambiguous_create(task)


def _end_of_hold(machine: ManagedNode) -> datetime:
    """Return until when a free machine may stay.  Its boot and its setup have their own limits."""
    life = life_of(machine)
    if needs_setup(machine, life):
        return END_OF_TIME
    set_up_at = life.end.at if life.end else None
    idle_since = max(filter(None, (machine.started_at, set_up_at, life.idle_since)))
    return later(idle_since, HOLD_MAX)


def failed_setups(
    job: NodeGroupId, history: ProviderHistory, groups: Groups, desired: ExpandedShape
) -> set[ProviderKind]:
    """Return the entries at which the job's `setup` keeps failing.

    It has failed for good on all machines of the pool, or on `STRIKES` while none has worked.
    """
    providers = set()
    for name in desired.pools.get(job, ()):
        provider = desired.lives[name].provider
        has_worked = groups.count(name, Condition.WARM) or history.has_success(provider)
        keeps_failing = groups.count(name, Condition.FAILED) >= STRIKES and not has_worked
        if keeps_failing or groups.has_only_failed(name, desired):
            providers.add(provider)
    return providers


def failed_machines(
    providers: Collection[str], state: ClusterState, desired: ExpandedShape
) -> list[LogicalNodeId]:
    """Return the nodes that have failed for good in the lists' pools at these providers."""
    pools = (name for name in desired.listed_pools if desired.lives[name].provider in providers)
    nodes = filter(None, (state.nodes.get(n) for name in pools for n in desired.members[name]))
    gone = (node for node in nodes if node.record.stage is DESTROYED)
    return [node.record.logical_node_id for node in gone if life_of(node).result]
