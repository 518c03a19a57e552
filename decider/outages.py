"""Finds the risks to a service about which the user gets a warning.

These are nodes that keep failing, and a removal or stop of nodes that may take the service down.
Such a request is carried out all the same, so that it never blocks a script.
"""

from collections.abc import Iterator
from datetime import datetime

from cluster_reconciler.decider.changes import (
    has_crashed_early,
    is_unavailable,
    may_await_update,
    must_node_restart,
    ready_long_enough_at,
)
from cluster_reconciler.decider.notices import HealthyNodesLeave, OutageNotice, UnprovenUpdateGoesOn
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import (
    ClusterState,
    ManagedNode,
    is_live,
    life_of,
    lifecycle_of,
    may_prove_ready,
)
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId

FAILURES_IN_A_LOOP = 3
"""The number of failures in a row from which a node that was not just changed keeps failing."""


def keeps_failing(
    node: ManagedNode, state: ClusterState, desired: ExpandedShape, now: datetime
) -> bool:
    """Return whether a service's node crashes again and again, or does not become ready."""
    retry, life = node.retry, life_of(node)
    if node.record.ready:
        is_unstable = ready_long_enough_at(node, node.trial_time, state, desired, now) is not None
        is_looping = node.failures_before_ready >= FAILURES_IN_A_LOOP
        return is_unstable and is_looping and has_crashed_early(node)
    if may_prove_ready(node) or must_node_restart(node, state, desired):
        return False
    # A takeover keeps the number of failed tries, but forgets how many came in a row.
    is_forgotten = is_live(node) and retry.last_error is None and node.trial_time and life.tries
    has_ended = life.tries > 0 or retry.last_error_attempt not in {None, node.attempt}
    has_ended = has_ended or node.record.failed_at is not None
    # A changed node that has never been ready stalls an update with its first failure.
    is_unproven = bool(node.trial_time) and not has_crashed_early(node) and node.ready_at is None
    least = 1 if is_unproven else FAILURES_IN_A_LOOP
    return bool(is_forgotten) or (has_ended and retry.consecutive_failures >= least)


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
    healthy = [name for name, node in nodes.items() if not is_unavailable(node, state, old, now)]
    updated = [name for name, node in nodes.items() if not must_node_restart(node, state, old)]
    waiting = [n for n in healthy if n in old.paced and may_await_update(nodes[n], state, old)]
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
