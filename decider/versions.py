"""The rules for a service's version.  See `messages/service_version.py`.

A node gets the applied version whenever it gets the latest spec.  A node whose version differs from
the applied one is outdated, exactly as if its spec differed.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec.structs import replace

from cluster_reconciler.decider.plan import Amend, ExpandedShape, Insert, NodeDecision, Restart
from cluster_reconciler.decider.state import ManagedNode, may_prove_ready
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeGroupId, OrderNodes
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.pools import is_pool_machine_holder
from cluster_reconciler.messages.service_version import Versions
from cluster_reconciler.messages.shape import with_their_gangs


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


def with_new_versions(shape: ClusterShape, versions: Versions) -> ClusterShape:
    """Return the shape with `versions` applied.  A version without results keeps the old ones."""
    new = {
        g: replace(v, results=v.results or shape.version_of(g).results) for g, v in versions.items()
    }
    return replace(shape, versions=shape.versions | new)


def with_scanned_inputs(shape: ClusterShape, order: OrderNodes) -> ClusterShape:
    """Return the shape with the fingerprints that a "scan" has found.

    They replace the applied ones only in the groups that the order names.
    """
    versions = dict(shape.versions)
    for group, found in order.versions.items():
        applied = shape.version_of(group)
        is_named = group in order.names
        versions[group] = found.completed_by(applied) if is_named else applied.completed_by(found)
    return replace(shape, versions=versions)


def partly_named_services(names: Collection[str], desired: ExpandedShape) -> set[NodeGroupId]:
    """Return the services that keep their code and image in a restart of `names`, because some of
    their nodes keep running.  A gang restarts as a whole.
    """
    named = with_their_gangs({*map(LogicalNodeId, names)}, desired.shape)
    groups = {*map(group_of, named & desired.nodes.keys())}.difference(names)
    return {
        spec.group_id
        for name, spec in desired.nodes.items()
        if spec.group_id in groups and name not in named
        if not (spec.boot.is_job or is_pool_machine_holder(spec))
    }


def is_served_by_others(node: ManagedNode, nodes: Mapping[LogicalNodeId, ManagedNode]) -> bool:
    """Return whether another replica serves, so that this one can wait for the applied inputs.

    No old copy of inputs is kept.  If the user's files have changed, a new machine would get files
    that nobody has applied.  That is accepted only to end an outage.
    """
    others = (other for other in nodes.values() if other.attempt != node.attempt)
    replicas = (other for other in others if other.record.group_id == node.record.group_id)
    return any(other.record.ready or may_prove_ready(other) for other in replicas)


def complete_versions(nodes: Iterable[ManagedNode], shape: ClusterShape) -> Iterator[ManagedNode]:
    """Yield the nodes whose version was partly unknown, with the applied version filled in.

    Such a node is taken to run the applied version, so that it restarts at the next change of it.
    """
    for node in nodes if shape.versions else ():
        version = node.version.completed_by(shape.version_of(node.record.group_id))
        if version != node.version:
            yield replace(node, version=version)
