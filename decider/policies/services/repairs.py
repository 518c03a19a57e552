"""Limits how long a node's repair holds its repair slot while it waits for capacity."""

from collections.abc import Iterator
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.decider.lives.entries import is_in_scheduler_queue, lacks_machine
from cluster_reconciler.decider.policies.services.arrivals import requested_at
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.revision import Situation
from cluster_reconciler.decider.state import (
    DESTROYED,
    REPAIR_WAIT_MAX,
    ManagedNode,
    is_live,
    needs_repair,
)
from cluster_reconciler.messages import NodeGroupId


def keep_repair_slot(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Let a lost node keep its turn to be replaced when one provider refuses it a machine.

    Only a few lost nodes are replaced at a time, and the next provider may have a machine.  `old`
    and `new` are the node before and after the refusal.
    """
    if old.under_repair and is_live(new) and lacks_machine(new):
        return replace(new, under_repair=True)
    return new


def stalled_repairs(
    name: NodeGroupId, situation: Situation
) -> Iterator[tuple[ManagedNode, datetime]]:
    """Yield each lost node whose replacement (repair) lacks a machine and holds up other repairs.

    Each comes with the time at which it stops counting against `repair_share`.  A lost node keeps
    its slot and its bill until its turn.  So repairs that find no capacity, as after the loss of a
    whole provider, could block for ever those that would free some.
    """
    members = map(situation.state.nodes.get, situation.desired.members[name])
    nodes = [node for node in members if node is not None]
    with_lost_nodes = {node.record.desired.provider for node in nodes if needs_repair(node)}
    if not with_lost_nodes or any(map(_is_coming_up, nodes)):
        return
    for node in nodes:
        if not node.under_repair:
            continue
        # Let this repair wait in the scheduler's queue without a timeout if all lost nodes use that
        # same scheduler.  A group with only one provider has no such timeout either.
        if is_in_scheduler_queue(node) and with_lost_nodes == {node.record.desired.provider}:
            continue
        if (since := _capacity_wait_start(node)) is not None:
            yield node, later(since, REPAIR_WAIT_MAX)


def _is_coming_up(node: ManagedNode) -> bool:
    """Return whether the node is starting on a new machine, without a failure there so far."""
    is_starting = is_live(node) and not (node.record.ready or lacks_machine(node))
    return is_starting and node.retry.last_error_attempt != node.attempt


def _capacity_wait_start(node: ManagedNode) -> datetime | None:
    """Return when the node's wait for a new machine starts, or None if it is not waiting."""
    if node.record.stage is DESTROYED:
        return max(filter(None, (node.record.destroyed_at, node.retry.restart_at)))
    return requested_at(node) if is_live(node) and lacks_machine(node) else None
