"""Checks of the jobs that list providers: where their attempts begin, and how tasks move."""

from collections import Counter
from datetime import datetime

from cluster_reconciler.decider.lives.entries import is_tied, lacks_machine, tied_nodes
from cluster_reconciler.decider.plan import ExpandedShape, Insert, ReconcilePlan, Restart
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    DESTROYED,
    Availability,
    Backlog,
    ClusterState,
    ManagedNode,
    TrackRecord,
    assignment_of,
    has_slot,
    is_live,
    life_of,
)
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, ProviderKind
from cluster_reconciler.messages.group import ListedProvider


def check_placements(
    observed: ClusterState, desired: ExpandedShape, now: datetime, plan: ReconcilePlan
) -> None:
    """Check that each new attempt of a job that lists providers goes to one that may get it."""
    starts = [action for action in plan.actions if isinstance(action, Insert | Restart)]
    counts = Counter(action.desired.group_id for action in starts)
    for pool in desired.listed_pools.keys() & counts.keys():
        _check_new_machines(pool, counts[pool], observed, desired)
    for name in observed.backlogs.keys() & counts.keys():
        own = [action for action in starts if action.desired.group_id == name]
        for action in own:
            _check_start(action, observed, desired)
        tasks = [n for n in observed.nodes.values() if n.record.group_id == name and has_slot(n)]
        new = Counter(action.desired.provider for action in own)
        passed_over: list[ProviderKind] = []
        backlog = observed.backlogs[name]
        fresh = {action.desired.provider for action in own if action.node not in backlog.assigned}
        olds = (observed.nodes[action.node] for action in own if isinstance(action, Restart))
        returning = Counter(node.record.desired.provider for node in olds if is_tied(node))
        for entry in desired.lives[name].providers:
            provider = entry.provider
            held = [task for task in tasks if task.record.desired.provider == provider]
            if provider in fresh:
                assert not passed_over, f"{name}: asks {provider} before {passed_over}"
            others = new[provider] - returning[provider]  # A crashed node needs no open entry.
            if others > _count_free(desired.pool_at(name, provider), observed):
                _check_is_open(entry, backlog, now, is_fresh=provider in fresh)
            if asked := (new[provider] if entry.parallel else others):
                _check_limit(entry, held, asked)
            taken = len(held) + others + _count_kept(name, provider, observed, desired)
            has_room = entry.parallel is None or taken < entry.parallel
            if has_room and backlog.entries[provider].availability is Availability.OPEN:
                passed_over.append(provider)


def _count_kept(
    name: NodeGroupId, provider: ProviderKind, observed: ClusterState, desired: ExpandedShape
) -> int:
    """Count the places that an entry keeps for crashed nodes which have no attempt."""
    nodes = tied_nodes(name, observed, desired)
    return sum(node.record.desired.provider == provider and not has_slot(node) for node in nodes)


def _count_free(pool: NodeGroupId, observed: ClusterState) -> int:
    """Count the pool's machines that have no task.  Using them asks the provider for nothing."""
    taken = {place.node for node in observed.nodes.values() if (place := assignment_of(node))}
    nodes = (node for name, node in observed.nodes.items() if name not in taken)
    own = (node for node in nodes if node.record.group_id == pool and is_live(node))
    return sum(not lacks_machine(node) for node in own)


def _check_new_machines(
    pool: NodeGroupId, new: int, observed: ClusterState, desired: ExpandedShape
) -> None:
    """Check that each new machine of a list's pool is for a task that was sent to its entry."""
    job = desired.listed_pools[pool]
    provider = desired.lives[pool].provider
    tasks = (node for node in observed.nodes.values() if node.record.group_id == job)
    here = (task for task in tasks if task.record.desired.provider == provider and is_live(task))
    waiting = sum(assignment_of(task) is None for task in here)
    assert new <= waiting, f"{pool}: asks for {new} machines, and {waiting} tasks wait there"


def _check_start(action: Insert | Restart, observed: ClusterState, desired: ExpandedShape) -> None:
    old = observed.nodes.get(action.node)
    assert old is None or old.record.stage is DESTROYED, f"{action.node}: is at two providers"
    spec = action.desired
    entry = desired.provider_lists[spec.group_id].get(spec.provider)
    if entry is not None and action.node in desired.pinned_entries:
        entry = desired.pinned_entries[action.node].get(spec.provider)
    is_listed = entry is not None and (spec.shape, spec.boot) == (entry.shape, entry.boot)
    assert is_listed, f"{action.node}: lacks the listed settings of {spec.provider}"
    if isinstance(action, Restart) and action.cause != "change":
        targets = life_of(observed.nodes[action.node]).goes_to
        assert not targets or spec.provider in targets, f"{action.node}: is bound for {targets}"


def _check_is_open(
    entry: ListedProvider, backlog: Backlog, now: datetime, *, is_fresh: bool
) -> None:
    has_waited = backlog.since is not None and later(backlog.since, entry.wait) <= now
    assert has_waited or not entry.wait, f"{entry.provider}: is asked before its wait"
    availability = backlog.entries[entry.provider].availability
    may_be_asked = availability in {Availability.OPEN, Availability.FULL}
    if availability is Availability.FAILING:
        until = backlog.records.get(entry.provider, TrackRecord()).set_aside_until
        may_be_asked = not is_fresh or (until is not None and until <= now)
    assert may_be_asked, f"{entry.provider}: is asked although it is {availability}"


def _check_limit(entry: ListedProvider, held: list[ManagedNode], new: int) -> None:
    if entry.parallel is not None:
        assert len(held) + new <= entry.parallel, f"{entry.provider}: exceeds its entry's parallel"
        return
    refused = [task for task in held if is_live(task) and task.in_queue and not task.record.lease]
    assert len(refused) + new <= 1, f"{entry.provider}: is asked for several machines at once"


def check_move(node_id: LogicalNodeId, old: ManagedNode, new: ManagedNode) -> None:
    """Check that a waiting task that is told to leave its provider loses nothing by that."""
    was = life_of(old)
    now = life_of(new)
    is_refund = now.returned > was.returned
    if old.record.connection or was.leaves or not now.leaves or is_refund or old.in_queue is None:
        return
    assert not was.may_run, f"{node_id}: moves although its command may run"
    before = was.tries, was.next_code, was.goes_on_from
    after = now.tries, now.next_code, now.goes_on_from
    assert before == after, f"{node_id}: its move changes {before} to {after}"
