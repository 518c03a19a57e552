"""Finds the risks to a service about which the user gets a warning.

These are nodes that keep failing or lack money, and a removal or stop of nodes that may take the
service down.  Such a request is carried out all the same, so that it never blocks a script.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from cluster_reconciler.decider.account import to_microdollars
from cluster_reconciler.decider.changes import (
    has_crashed_early,
    may_await_update,
    must_node_restart,
    ready_long_enough_at,
)
from cluster_reconciler.decider.fallbacks import FallbackRules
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
LONG_WAIT = timedelta(minutes=1)
"""How long a service with a list of providers may lack a machine before the budget is blamed."""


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
        return _is_unstable(node, state, desired, now) and restarts >= FAILURES_IN_A_LOOP
    if has_crashed_early(node):
        is_moving = node.intent is DELETING and retry.last_error is None
        return restarts >= FAILURES_IN_A_LOOP and not is_moving
    has_failed = life_of(node).tries > 0 or has_failed_attempt(node)
    # A changed node that has never been ready stalls an update with its first failure.
    is_unproven = bool(node.trial_time) and node.ready_at is None
    failures = restarts if node.had_failed else retry.consecutive_failures
    return has_failed and (is_unproven or failures >= FAILURES_IN_A_LOOP)


def has_failed_attempt(node: ManagedNode) -> bool:
    """Return whether this attempt or an earlier one has failed since the node was last ready."""
    has_failed = node.had_failed or node.record.failed_at is not None
    return has_failed or node.retry.last_error_attempt not in {None, node.attempt}


def _is_unstable(
    node: ManagedNode, state: ClusterState, desired: ExpandedShape, now: datetime
) -> bool:
    """Return whether the ready node has crashed early, and has not run stably since."""
    is_on_trial = ready_long_enough_at(node, node.trial_time, state, desired, now) is not None
    return is_on_trial and has_crashed_early(node)


def unaffordable_price(
    group: NodeGroupId,
    nodes: Sequence[ManagedNode],
    state: ClusterState,
    desired: ExpandedShape,
    now: datetime,
) -> float | None:
    """Return the price of a machine that the service needs and `budget.per_hour` forbids."""
    limit = desired.shape.budget.per_hour if desired.shape.budget else None
    waiting = [node for node in nodes if not (node.bill or node.record.lease)]
    if limit is None or not waiting:
        return None
    prices = [node.quote.price for node in waiting if node.quote]
    # A node has no such quote while it asks a sold-out provider again.  The machines that the
    # service already rents show what the node would have to pay elsewhere.
    since = state.backlogs[group].since if group in state.backlogs else None
    if since is not None and now - since >= LONG_WAIT:
        prices += (node.bill.price for node in nodes if node.bill)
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
    fallbacks = FallbackRules(state, old, now)
    kept = {name for name, node in nodes.items() if fallbacks.restarts_old_version(node)}
    ready = {
        n for n in nodes if nodes[n].record.ready and not _is_unstable(nodes[n], state, old, now)
    }
    healthy = [name for name in nodes if name in kept or name in ready]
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
