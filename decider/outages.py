"""Finds the risks to a service or a job about which the user gets a warning.

These are nodes that keep failing or lack money, and a removal or stop of nodes that may take a
service down.  Such a request is carried out all the same, so that it never blocks a script.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from msgspec import Struct

from cluster_reconciler.decider.account import to_microdollars
from cluster_reconciler.decider.changes import (
    has_crashed_early,
    is_unavailable,
    must_node_restart,
)
from cluster_reconciler.decider.fallbacks import FallbackRules
from cluster_reconciler.decider.notices import HealthyNodesLeave, OutageNotice, UnprovenUpdateGoesOn
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import (
    DELETING,
    Availability,
    ClusterState,
    ManagedNode,
    is_early_failure,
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

    `restarts` counts all its restarts.  It stands in for the failures of a plain service, which a
    takeover forgets.
    """
    retry, crashes = node.retry, node.life.tries if node.life else restarts
    awaits_new_version = must_node_restart(node, state, desired) and not is_fallback_down(node)
    if awaits_new_version or may_prove_ready(node):
        return False
    if node.record.ready:
        return _is_unstable(node, state, desired, now) and crashes >= FAILURES_IN_A_LOOP
    if has_crashed_early(node):
        is_moving = node.intent is DELETING and retry.last_error is None
        return crashes >= FAILURES_IN_A_LOOP and not is_moving
    has_failed = life_of(node).tries > 0 or has_failed_attempt(node)
    # A changed node that has never been ready stalls an update with its first failure.
    is_unproven = bool(node.trial_time) and node.ready_at is None
    failures = crashes if node.had_failed else retry.consecutive_failures
    return has_failed and (is_unproven or failures >= FAILURES_IN_A_LOOP)


def keeps_losing_machines(node: ManagedNode) -> bool:
    """Return whether a job's machines fail again and again before its command begins.

    On a free provider that may go on for ever, because the provider may still recover.
    """
    life = node.life
    if life is None or life.unused_machines < FAILURES_IN_A_LOOP:
        return False
    return lifecycle_of(node).is_job and life.result is None


def has_failed_attempt(node: ManagedNode) -> bool:
    """Return whether this attempt or an earlier one has failed since the node was last ready."""
    has_failed = node.had_failed or node.record.failed_at is not None
    return has_failed or node.retry.last_error_attempt not in {None, node.attempt}


def _is_unstable(
    node: ManagedNode, state: ClusterState, desired: ExpandedShape, now: datetime
) -> bool:
    """Return whether the ready node has crashed early, and has not run stably since."""
    if not has_crashed_early(node) or must_node_restart(node, state, desired):
        return False
    return is_early_failure(node, now, node.trial_time or timedelta(0))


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
    backlog = state.backlogs.get(group)
    if backlog and backlog.since and now - backlog.since >= LONG_WAIT:
        full = {
            p for p, one in backlog.entries.items() if one.availability is Availability.AT_LIMIT
        }
        prices += (n.bill.price for n in nodes if n.bill and n.record.desired.provider not in full)
    left = to_microdollars(limit) - state.account.prices
    return min((price for price in prices if to_microdollars(price) > max(left, 0)), default=None)


def outage_notices(
    state: ClusterState, old: ExpandedShape, new: ExpandedShape, now: datetime
) -> Iterator[OutageNotice]:
    """Yield a notice for each service that the switch from `old` to `new` puts at risk."""
    for group in new.shape.service_groups():
        if notice := _outage_notice(group.group_id, state, old, new, now):
            yield notice


def _outage_notice(
    group: NodeGroupId, state: ClusterState, old: ExpandedShape, new: ExpandedShape, now: datetime
) -> OutageNotice | None:
    """Return the risk to one service, if some but not all of its nodes leave."""
    wanted = (name for name in old.members.get(group, ()) if name in old.nodes)
    nodes = {name: state.nodes[name] for name in wanted if name in state.nodes}
    if nodes.keys() <= new.nodes.keys() or nodes.keys().isdisjoint(new.nodes):
        return None
    if any(lifecycle_of(node).together for node in nodes.values()):
        return None
    health = _health_of(nodes, state, old, now)
    before, after, healthy = old.members[group], new.members[group], health.healthy
    if healthy and after != before and new.nodes.keys().isdisjoint(healthy):
        worst_last = sorted(before, key=lambda name: name not in healthy)
        instead = tuple(worst_last[len(after) :])
        return HealthyNodesLeave(group, healthy, len(after), instead, health.is_update_unproven)
    leaving = tuple(name for name in health.updated if name not in new.nodes)
    exposed = tuple(name for name in healthy if _keeps_target(name, group, old, new))
    if health.is_update_unproven and leaving and exposed:
        return UnprovenUpdateGoesOn(group, leaving, exposed)
    return None


class _ServiceHealth(Struct, frozen=True, gc=False):
    """Which nodes of a service work, and which have its latest version."""

    healthy: tuple[LogicalNodeId, ...]
    updated: tuple[LogicalNodeId, ...]
    is_update_unproven: bool
    """Whether healthy nodes wait for a version that has not proved to work on any node."""


def _health_of(
    nodes: dict[LogicalNodeId, ManagedNode],
    state: ClusterState,
    shape: ExpandedShape,
    now: datetime,
) -> _ServiceHealth:
    fallbacks = FallbackRules(state, shape, now)
    working = tuple(
        name
        for name, node in nodes.items()
        if fallbacks.restarts_old_version(node)
        or (node.record.ready and not (node.failing_check or _is_unstable(node, state, shape, now)))
    )
    updated = tuple(name for name in nodes if not must_node_restart(nodes[name], state, shape))
    waiting = tuple(name for name in working if name in shape.paced and name not in updated)
    if waiting and all(is_unavailable(nodes[name], state, shape, now) for name in updated):
        return _ServiceHealth(waiting, updated, is_update_unproven=True)
    return _ServiceHealth(working, updated, is_update_unproven=False)


def _keeps_target(
    name: LogicalNodeId, group: NodeGroupId, old: ExpandedShape, new: ExpandedShape
) -> bool:
    """Return whether the node stays, and still waits for the same version."""
    has_same_code = old.shape.code.get(group) == new.shape.code.get(group)
    return has_same_code and old.nodes[name] == new.nodes.get(name)
