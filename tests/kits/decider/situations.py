"""Builds what a rule reads, to call it without a driver."""

from cluster_reconciler.actors.testing.words import NO_JITTER, T0
from cluster_reconciler.decider import ClusterState, expand_shape
from cluster_reconciler.decider.revision import Situation


def empty(shape, **fields):
    """A cluster that wants this shape, and has no node yet."""
    return Situation(ClusterState(), expand_shape(shape), T0, NO_JITTER)._replace(**fields)


def situation_of(world):
    return Situation(world.cluster.state, world.cluster.expanded, world.now, NO_JITTER)


def revised(revision):
    """The revision's new nodes, by name."""
    return {change.node.record.logical_node_id: change.node for change in revision.nodes}
