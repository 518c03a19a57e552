"""Decides how many nodes a rolling update may take down, and which new nodes hold it up.

An explicit `max_unavailable` counts every node that is down.  The default instead measures the
update against the nodes that had machines when it began, which each outdated node remembers in
`placed_at_change`.  With three nodes on two slots, one node that lacks capacity is therefore
*excused*, whichever node that is.  If the update loses a further machine, as on a sold-out cloud,
that node is not excused, and the update waits instead of giving up one machine after another.

The measure is never less than two nodes, so that a group of two or more keeps its last node.
"""

from collections.abc import Collection, Iterator
from datetime import datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider.changes import must_node_restart
from cluster_reconciler.decider.plan import ExpandedShape, Insert, NodeAction, default_limit
from cluster_reconciler.decider.state import (
    DESTROYED,
    Availability,
    ClusterState,
    InQueue,
    ManagedNode,
    life_of,
)
from cluster_reconciler.decider.steps import due
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId


class Pace(Struct, frozen=True, gc=False):
    """How many nodes of a group may be down before its rolling update must wait."""

    limit: int
    excused: int = 0
    """How many nodes that lack capacity may be down in addition."""


def pace_of(group: NodeGroupId, observed: ClusterState, desired: ExpandedShape) -> Pace:
    """Return the pace of the group's rolling update or requested restart."""
    if (wanted := desired.default_pace.get(group)) is None:
        return Pace(desired.max_unavailable.get(group, 1))
    marks = (node.placed_at_change for node in _last_first(group, observed, desired))
    measure = min(wanted, max(next(filter(None, marks), wanted), 2))
    return Pace(default_limit(measure), wanted - measure)


def free_turns(
    group: NodeGroupId,
    down: Collection[LogicalNodeId],
    observed: ClusterState,
    desired: ExpandedShape,
) -> int:
    """Return how many more of the group's nodes may be taken down.  It may be negative."""
    pace = pace_of(group, observed, desired)
    nodes = filter(None, map(observed.nodes.get, down if pace.excused else ()))
    waiting = sum(_awaits_capacity(node, observed) for node in nodes)
    return pace.limit + min(pace.excused, waiting) - len(down)


def _awaits_capacity(node: ManagedNode, observed: ClusterState) -> bool:
    """Return whether the node is known to get no machine now.  Any other may be about to start."""
    if backlog := observed.backlogs.get(node.record.group_id):
        is_full = all(one.availability is not Availability.OPEN for one in backlog.entries.values())
    else:
        is_full = node.in_queue is InQueue.WAITING or node.quote is not None
    has_error = node.record.lease is None and node.retry.last_error_attempt == node.attempt
    return is_unplaced(node) and (is_full or has_error)


def is_unplaced(node: ManagedNode | None) -> bool:
    """Return whether the node has no machine on which it could start now."""
    return node is None or (node.record.connection is None and node.attach_until is None)


def with_placed_counts(
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
    new_versions: Collection[NodeGroupId] = (),
) -> Iterator[tuple[LogicalNodeId, ManagedNode]]:
    """Yield the nodes whose `placed_at_change` must change, under a new shape or after a takeover.

    An update that is under way keeps its count, or quick changes would each take down more nodes.
    But in the groups with `new_versions`, the nodes that are refused a machine now no longer count,
    so that the machines which a broken version has lost do not block its fix.
    """
    for group in desired.default_pace:
        nodes = [*_last_first(group, observed, desired)]
        waiting = {
            node.record.logical_node_id: node.placed_at_change
            for node in nodes
            if must_node_restart(node, observed, desired) and not is_unplaced(node)
        }
        missing = [node for node in nodes if is_unplaced(node) and not _has_just_failed(node, now)]
        count = max(waiting.values(), default=0) or len(nodes) - len(missing)
        if group in new_versions:
            count = min(count, len(nodes) - sum(map(_is_refused, missing)))
        for node in nodes:
            name = node.record.logical_node_id
            if node.placed_at_change != (mark := count if name in waiting else 0):
                yield name, replace(node, placed_at_change=mark)


def _has_just_failed(node: ManagedNode, now: datetime) -> bool:
    """Return whether the node has no machine only because its failed command backs off."""
    is_due = due(node.retry.restart_at, now) and due(life_of(node).next_at, now)
    has_started = node.record.bootstrap is not None or life_of(node).has_run
    return node.record.stage is DESTROYED and has_started and not is_due


def _is_refused(node: ManagedNode) -> bool:
    """Return whether an unplaced node has neither got a machine, nor awaits its first answer."""
    has_answer = node.in_queue or node.retry.last_error_attempt == node.attempt
    return node.record.lease is None and (node.pending is None or bool(has_answer))


def _last_first(
    group: NodeGroupId, observed: ClusterState, desired: ExpandedShape
) -> Iterator[ManagedNode]:
    """Yield the group's wanted nodes from the highest number down, which an update reaches last."""
    wanted = (name for name in reversed(desired.members[group]) if name in desired.nodes)
    return filter(None, map(observed.nodes.get, wanted))


def is_being_updated(group: NodeGroupId, observed: ClusterState, desired: ExpandedShape) -> bool:
    """Return whether the group has rolling updates, and one of its nodes is outdated."""
    nodes = _last_first(group, observed, desired) if group in desired.max_unavailable else ()
    return any(must_node_restart(node, observed, desired) for node in nodes)


def assign_trials(
    actions: list[NodeAction], observed: ClusterState, desired: ExpandedShape
) -> list[NodeAction]:
    """Give a trial to each node that is added during an update, since it runs the new version."""
    if not desired.max_unavailable:
        return actions
    added = (action for action in actions if type(action) is Insert)
    groups = {action.desired.group_id for action in added}
    updated = {group for group in groups if is_being_updated(group, observed, desired)}
    if not updated:
        return actions
    return [
        replace(action, needs_trial=True)
        if type(action) is Insert and action.desired.group_id in updated
        else action
        for action in actions
    ]
