"""The rules for a service's version.  See `messages/service_version.py`.

A node gets the applied version whenever it gets the latest spec.  A node whose version differs from
the applied one is outdated, exactly as if its spec differed.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from cluster_reconciler.decider.plan import Amend, ExpandedShape, Insert, NodeDecision, Restart
from cluster_reconciler.decider.state import ManagedNode
from cluster_reconciler.messages import ClusterShape


def has_old_version(node: ManagedNode, desired: ExpandedShape) -> bool:
    """Return whether the node was started with another version than the applied one."""
    applied = desired.shape.versions.get(node.record.group_id)
    return applied is not None and node.version.differs_from(applied)


def with_applied_version(decision: NodeDecision, shape: ClusterShape) -> NodeDecision:
    """Add the applied version to a decision that starts a node with the latest spec."""
    action = decision.action
    if (
        type(action) is Insert
        or type(action) is Restart
        or (type(action) is Amend and action.renews)
    ):
        version = shape.version_of(action.desired.group_id)
        return replace(decision, action=replace(action, version=version))
    return decision


def complete_versions(nodes: Iterable[ManagedNode], shape: ClusterShape) -> Iterator[ManagedNode]:
    """Yield the nodes whose version was partly unknown, with the applied version filled in.

    Such a node is taken to run the applied version, so that it restarts at the next change of it.
    """
    for node in nodes if shape.versions else ():
        version = node.version.completed_by(shape.version_of(node.record.group_id))
        if version != node.version:
            yield replace(node, version=version)
