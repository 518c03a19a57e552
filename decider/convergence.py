"""Whether the cluster is as desired."""

from cluster_reconciler.decider.addresses import why_replaced
from cluster_reconciler.decider.node import is_steady
from cluster_reconciler.decider.plan import ExpandedShape, expand_shape
from cluster_reconciler.decider.state import ClusterState
from cluster_reconciler.messages import ClusterShape


def is_converged(observed: ClusterState, desired: ClusterShape | ExpandedShape) -> bool:
    """Whether every desired node is ready with its latest spec and addresses, nothing is pending,
    no restart is left, and no other node exists.
    `observed_generation` plays no part.  Raises ShapeError."""
    expanded = desired if isinstance(desired, ExpandedShape) else expand_shape(desired)
    if len(observed.nodes) != len(expanded.nodes):
        return False
    nodes = observed.nodes
    if any(n in nodes and nodes[n].attempt == old for n, old in expanded.shape.restarts.items()):
        return False
    if expanded.references and any(why_replaced(n, observed, expanded) for n in nodes.values()):
        return False
    return all(
        node_id in nodes and is_steady(nodes[node_id], spec)
        for node_id, spec in expanded.nodes.items()
    )
