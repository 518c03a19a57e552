"""Finds the risks to a service about which the user gets a warning.

These are nodes that keep failing or lack money, and a removal or stop of nodes that may take the
service down.  Such a request is carried out all the same, so that it never blocks a script.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime

from cluster_reconciler.decider.account import to_microdollars
from cluster_reconciler.decider.changes import (
    has_crashed_early,
    is_unavailable,
    may_await_update,
    must_node_restart,
    ready_long_enough_at,
)
from cluster_reconciler.decider.fallbacks import restarts_old_version
from cluster_reconciler.decider.notices import HealthyNodesLeave, OutageNotice, UnprovenUpdateGoesOn
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import (
    DELETING,
    ClusterState,
    ManagedNode,
    is_fallback_down,
    life_of,
    lifecycle_of,
    may_prove_ready,
)
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId

FAILURES_IN_A_LOOP = 3
"""The number of failures from which a node that was not just changed keeps failing."""


def keeps_failing(
    node: ManagedNode, restarts: int, state: ClusterState, desired: ExpandedShape, now: datetime
) -> bool:
    """Return whether a service's node crashes again and again, or does not become ready.

    `restarts` counts all its restarts.  Unlike the failures in a row, that survives a takeover.
    """
    retry = node.retry
    is_replaced = must_node_restart(node, state, desired) and not is_fallback_down(node)
    if is_replaced or may_prove_ready(node):
        return False
    if node.record.ready:
        is_unstable = ready_long_enough_at(node, node.trial_time, state, desired, now) is not None
        return is_unstable and has_crashed_early(node) and restarts >= FAILURES_IN_A_LOOP
    if has_crashed_early(node):
        is_moving = node.intent is DELETING and retry.last_error is None
        return restarts >= FAILURES_IN_A_LOOP and not is_moving
    has_failed = life_of(node).tries > 0 or node.record.failed_at is not None
    has_failed = has_failed or retry.last_error_attempt not in {None, node.attempt}
    # A changed node that has never been ready stalls an update with its first failure.
    is_unproven = bool(node.trial_time) and node.ready_at is None
    return has_failed and (is_unproven or retry.consecutive_failures >= FAILURES_IN_A_LOOP)


def unaffordable_price(
    group: NodeGroupId, nodes: Sequence[ManagedNode], state: ClusterState, desired: ExpandedShape
) -> float | None:
    """Return the price of a machine that the service needs and `budget.per_hour` forbids."""
    limit = desired.shape.budget.per_hour if desired.shape.budget else None
    waiting = [node for node in nodes if not (node.bill or node.record.lease)]
    if limit is None or not waiting:
        return None
    prices = [node.quote.price for node in waiting if node.quote]
    # A node has no quote while it asks a sold-out provider again.  The machines that the service
    # already rents show what the node would have to pay elsewhere.
    if not prices and group in state.backlogs and state.backlogs[group].rests:
        prices = [node.bill.price for node in nodes if node.bill]
    left = to_microdollars(limit) - state.account.prices
    return min((price for price in prices if to_microdollars(price) > left), default=None)


def outage_notices(
    state: ClusterState, old: ExpandedShape, new: ExpandedShape, now: datetime
) -> Iterator[OutageNotice]:
    """Yield a notice for each service that the switch from `old` to `new` puts at risk."""
    for group in new.shape.groups:
        name = group.group_id
        if not group.boot.is_job and (notice := _outage_notice(name, state, old, new, now)):
            yield notice


def _outage_notice(
    group: NodeGroupId, state: ClusterState, old: ExpandedShape, new: ExpandedShape, now: datetime
) -> OutageNotice | None:
    nodes = {
        name: state.nodes[name]
        for name in old.members.get(group, ())
        if name in old.nodes
        and name in state.nodes
        and not lifecycle_of(state.nodes[name]).together
    }
    if nodes.keys() <= new.nodes.keys() or nodes.keys().isdisjoint(new.nodes):
        return None
    kept = {name for name, node in nodes.items() if restarts_old_version(node, state, old, now)}
    healthy = [n for n in nodes if n in kept or not is_unavailable(nodes[n], state, old, now)]
    updated = [name for name, node in nodes.items() if not must_node_restart(node, state, old)]
    paced = (name for name in healthy if name in old.paced)
    waiting = [name for name in paced if name in kept or may_await_update(nodes[name], state, old)]
    is_unproven = bool(waiting) and {*updated}.isdisjoint(healthy)
    if (
        healthy
        and new.members[group] != old.members[group]
        and new.nodes.keys().isdisjoint(healthy)
    ):
        others = [name for name in reversed(old.members[group]) if name not in healthy]
        surplus = len(old.members[group]) - len(new.members[group])
        instead = [*others, *reversed(healthy)][:surplus]
        count = len(new.members[group])
        return HealthyNodesLeave(group, tuple(healthy), count, tuple(instead[::-1]), is_unproven)
    leaving = tuple(name for name in updated if name not in new.nodes)
    exposed = tuple(name for name in waiting if _keeps_target(name, group, old, new))
    return (
        UnprovenUpdateGoesOn(group, leaving, exposed)
        if is_unproven and leaving and exposed
        else None
    )


def _keeps_target(
    name: LogicalNodeId, group: NodeGroupId, old: ExpandedShape, new: ExpandedShape
) -> bool:
    """Return whether the node stays, and still waits for the same version."""
    has_same_code = old.shape.code.get(group) == new.shape.code.get(group)
    return has_same_code and old.nodes[name] == new.nodes.get(name)
