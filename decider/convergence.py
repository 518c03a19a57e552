"""Decides whether the cluster has reached its desired state."""

from cluster_reconciler.decider.addresses import why_replaced
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.node import is_steady
from cluster_reconciler.decider.plan import ExpandedShape, expand_shape
from cluster_reconciler.decider.retry import END_OF_TIME
from cluster_reconciler.decider.state import ClusterState
from cluster_reconciler.decider.versions import has_old_version
from cluster_reconciler.messages import ClusterShape


def is_converged(
    observed: ClusterState, desired: ClusterShape | ExpandedShape, groups: GroupCounts | None = None
) -> bool:
    """Return whether the cluster has reached its desired state, so that there is nothing to do.

    Exactly the desired nodes must exist.  Each must be ready, use its latest configuration, and
    know the current addresses of the nodes that it refers to.  None may have a provider call in
    progress or a restart pending.  A job may be queued or finished instead of ready.

    A caller that has counted the `groups` of the same `observed` and `desired` can pass them, which
    saves counting them again.  The time of that count does not matter.

    `observed.observed_generation` is ignored.  Raises ShapeError if `desired` is invalid.
    """
    expanded = desired if isinstance(desired, ExpandedShape) else expand_shape(desired)
    nodes, specs = observed.nodes, expanded.nodes
    if groups := groups or GroupCounts.of(observed, expanded, END_OF_TIME):
        if not groups.are_all_nodes_settled(expanded):
            return False
        nodes = {node_id: nodes[node_id] for node_id in groups.nodes_without_lifecycle(nodes)}
        specs = {node_id: specs[node_id] for node_id in groups.nodes_without_lifecycle(specs)}
    if len(nodes) != len(specs):
        return False
    if any(n in nodes and nodes[n].attempt == old for n, old in expanded.shape.restarts.items()):
        return False
    if expanded.references and any(why_replaced(n, observed, expanded) for n in nodes.values()):
        return False
    if expanded.shape.versions and any(has_old_version(n, expanded) for n in nodes.values()):
        return False
    return all(
        node_id in nodes and is_steady(nodes[node_id], spec) for node_id, spec in specs.items()
    )
