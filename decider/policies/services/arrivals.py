"""Says when a service's node has asked its entry for a machine, and when it has got one."""

from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.decider.state import ManagedNode, life_of


def with_arrival_time(node: ManagedNode, now: datetime) -> ManagedNode:
    """Record when the node got its machine, so that time in a queue does not count as `stay`."""
    life = life_of(node)
    if life.arrived_at is not None or node.record.connection is None:
        return node
    return replace(node, life=replace(life, arrived_at=now))


def requested_at(node: ManagedNode) -> datetime:
    """Return when the node's attempt has begun to ask for a machine."""
    assert node.started_at is not None, f"{node.record.logical_node_id}: every attempt has a start"
    return node.started_at


def arrived_at(node: ManagedNode) -> datetime:
    """Return when the node has got its machine, or else when it has asked for one."""
    return life_of(node).arrived_at or requested_at(node)
