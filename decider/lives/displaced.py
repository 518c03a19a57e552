"""Finds another provider for the displaced nodes of a service that lists providers.

A node is *displaced* while it runs on a drained host, and no other host of its provider has
capacity.  It counts as waiting for a machine, so the other providers' `wait` passes while it runs.

A provider reports its capacity, within the hourly budget, for only one machine.  So the providers
are checked again after each moving node has got its machine.  `orders/drains.py` requests moves.
"""

from collections.abc import Collection, Iterator
from enum import Enum, auto

from cluster_reconciler.decider.account import to_microdollars
from cluster_reconciler.decider.lives.entries import (
    is_tied_to_provider,
    lacks_machine,
    target_provider,
)
from cluster_reconciler.decider.lives.failing_providers import keeps_failing_on
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import (
    Availability,
    Backlog,
    ClusterState,
    ManagedNode,
    is_live,
)
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, ProviderKind, Room
from cluster_reconciler.messages.shape import ALL_LIVES


class MoveProspect(Enum):
    """Says whether another provider in the list can take a node whose host is being drained."""

    AVAILABLE = auto()
    PENDING = auto()
    """A provider may take the node after its `wait`, a capacity check or another node's move."""
    NONE = auto()


def broken_providers(group: NodeGroupId, state: ClusterState) -> set[ProviderKind]:
    """Return the providers on which all of the service's nodes keep failing."""
    nodes = [node for node in state.nodes.values() if node.record.group_id == group]
    working = (node for node in nodes if not keeps_failing_on(node, target_provider(node)))
    return {*map(target_provider, nodes)} - {*map(target_provider, working)}


def move_prospect(
    node: ManagedNode, broken: Collection[ProviderKind], state: ClusterState, desired: ExpandedShape
) -> MoveProspect:
    """Say whether a node whose host is being emptied can move to another provider in its list.

    The answer is now (AVAILABLE), perhaps later (PENDING), or no (NONE).  The node must not end up
    on a provider in `broken`.
    """
    backlog = state.backlogs.get(node.record.group_id, Backlog())
    is_pending = False
    for provider, availability in _alternative_providers(node, backlog, state, desired):
        is_open = availability is Availability.OPEN
        capacity = backlog.seen.get(provider) if is_open else None
        if provider not in broken:
            if capacity is Room.FREE and not _is_move_under_way(state, desired):
                return MoveProspect.AVAILABLE
            is_pending = is_pending or capacity in {Room.FREE, None}
        elif is_open and capacity is not Room.FULL:
            # A node that has stopped asks the providers in the order of the list.  It would get a
            # machine from this broken provider before it asked any later one.
            is_pending = is_pending or capacity is None
            break
    return MoveProspect.PENDING if is_pending else MoveProspect.NONE


def providers_to_poll_for_move(
    backlog: Backlog, state: ClusterState, desired: ExpandedShape
) -> dict[ProviderKind, LogicalNodeId]:
    """Return the providers to poll for capacity, for nodes whose host is being emptied.

    Each provider is mapped to one such node that could move there.
    """
    if not backlog.displaced or _is_move_under_way(state, desired):
        return {}
    return {
        provider: node.record.logical_node_id
        for node in filter(None, map(state.nodes.get, backlog.displaced))
        for provider, availability in _alternative_providers(node, backlog, state, desired)
        if availability is Availability.OPEN
    }


def _alternative_providers(
    node: ManagedNode, backlog: Backlog, state: ClusterState, desired: ExpandedShape
) -> Iterator[tuple[ProviderKind, Availability]]:
    """Yield the other providers that the node may ask for a machine, now or after their `wait`."""
    limit = desired.shape.budget.per_hour if desired.shape.budget else None
    may_rent = not state.account.doubt and (
        limit is None or state.account.prices < to_microdollars(limit)
    )
    paid = {provider for provider, record in backlog.records.items() if record.is_paid}
    for provider, entry in backlog.entries.items():
        is_allowed = provider != node.record.desired.provider and (may_rent or provider not in paid)
        if is_allowed and entry.availability in {Availability.OPEN, Availability.CLOSED}:
            yield provider, entry.availability


def _is_move_under_way(state: ClusterState, desired: ExpandedShape) -> bool:
    """Return whether a node that was told to move is still waiting for its new machine.

    That node will use up capacity or budget, so the providers' latest reports may not hold.
    """
    moved = (name for name, life in desired.shape.restart_lives.items() if life == ALL_LIVES)
    nodes = filter(None, map(state.nodes.get, moved))
    return any(_may_still_get_machine(node, state) for node in nodes)


def _may_still_get_machine(node: ManagedNode, state: ClusterState) -> bool:
    """Return whether the node needs a machine, and some provider in its list may supply one."""
    if is_tied_to_provider(node) or (is_live(node) and not lacks_machine(node)):
        return False
    asked = node.record.desired.provider if is_live(node) else None
    return any(
        entry.availability is Availability.OPEN
        or (provider == asked and entry.availability is Availability.AT_LIMIT)
        for provider, entry in state.backlogs.get(node.record.group_id, Backlog()).entries.items()
    )
