"""Turns a restart, stop or start of nodes into the next shape.

The generation stays: it belongs to the caller, who may count it in a file.
"""

from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider import ClusterState, ExpandedShape, expand_shape
from cluster_reconciler.decider.changes import is_unavailable
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, OrderNodes, ShapeError
from cluster_reconciler.messages.addresses import group_of


def ordered(
    order: OrderNodes, state: ClusterState, desired: ExpandedShape, now: datetime
) -> tuple[ExpandedShape, str]:
    """The shape after the order, and the text of its event.  Raises ShapeError."""
    if not order.names:
        raise ShapeError(f"nothing to {order.verb}: name a node or a group")
    stopped = set(desired.stopped)
    restarts = {
        node_id: attempt
        for node_id, attempt in desired.shape.restarts.items()
        if (node := state.nodes.get(node_id))
        and (node.attempt == attempt or is_unavailable(node, state, desired, now))
    }
    for name in order.names:
        nodes = _nodes_called(name, desired)
        if order.verb == "stop":
            stopped |= nodes
        elif order.verb == "start":
            stopped -= nodes
        elif nodes and nodes <= stopped:
            raise ShapeError(f"{name} is stopped, so it cannot be restarted; start it")
        else:
            restarts |= {n: state.nodes[n].attempt for n in sorted(nodes) if n in state.nodes}
    shape = replace(desired.shape, stopped=tuple(stopped), restarts=restarts)
    return expand_shape(shape, desired), f"asked to {order.verb} {listed(order.names)}"


def _nodes_called(name: str, desired: ExpandedShape) -> set[LogicalNodeId]:
    if name in desired.nodes or name in desired.stopped:
        return {LogicalNodeId(name)}
    counts = {group.group_id: group.count for group in desired.shape.groups}
    if name in counts:
        return {LogicalNodeId(f"{name}-{index}") for index in range(counts[NodeGroupId(name)])}
    known = f"the groups are: {listed(list(counts)) or 'none'}"
    if count := counts.get(group := group_of(name)):
        known = f"the last node of {group} is {group}-{count - 1}"
    raise ShapeError(f"there is no node or group {name!r}; {known}")
