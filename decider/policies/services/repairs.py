"""Says how long the repair of a service's node keeps its turn while it waits for room."""

from collections.abc import Iterator
from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.decider.lives.entries import is_in_scheduler_queue, lacks_machine
from cluster_reconciler.decider.policies.services.arrivals import requested_at
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.revision import Situation
from cluster_reconciler.decider.state import DESTROYED, ManagedNode, is_live, needs_repair
from cluster_reconciler.messages import NodeGroupId

REPAIR_PATIENCE = timedelta(minutes=2)
"""How long a repair may wait for room before it makes way for the next.

After a false report of a loss, the node's own place is free, and is taken again much sooner.
"""


def with_turn_kept(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Let a repair keep its turn although an entry has refused it, since the next may take it."""
    if old.under_repair and is_live(new) and lacks_machine(new):
        return replace(new, under_repair=True)
    return new


def stalled_repairs(
    name: NodeGroupId, situation: Situation
) -> Iterator[tuple[ManagedNode, datetime]]:
    """Yield each repair that waits for room while other lost nodes wait for their turn, with the
    time at which it stops counting against `repair_share`.

    A lost node keeps its place and its bill until its turn.  So repairs that find no room, as after
    the loss of a whole entry, could block the ones that would make room, for ever.
    """
    members = map(situation.state.nodes.get, situation.desired.members[name])
    nodes = [node for node in members if node is not None]
    with_lost_nodes = {node.record.desired.provider for node in nodes if needs_repair(node)}
    if not with_lost_nodes or any(map(_is_coming_up, nodes)):
        return
    for node in nodes:
        if not node.under_repair:
            continue
        # A repair in a queue keeps its turn from its neighbours, as on that scheduler alone.
        if is_in_scheduler_queue(node) and with_lost_nodes == {node.record.desired.provider}:
            continue
        if (since := _waits_for_room_since(node)) is not None:
            yield node, later(since, REPAIR_PATIENCE)


def _is_coming_up(node: ManagedNode) -> bool:
    """Return whether the node is starting on a new machine, without a failure there so far."""
    is_starting = is_live(node) and not (node.record.ready or lacks_machine(node))
    return is_starting and node.retry.last_error_attempt != node.attempt


def _waits_for_room_since(node: ManagedNode) -> datetime | None:
    if node.record.stage is DESTROYED:
        return max(filter(None, (node.record.destroyed_at, node.retry.restart_at)))
    return requested_at(node) if is_live(node) and lacks_machine(node) else None
