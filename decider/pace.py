"""Decides how fast a rolling update goes: which new nodes hold it up, and how many may be down."""

from msgspec.structs import replace

from cluster_reconciler.decider.changes import must_node_restart
from cluster_reconciler.decider.plan import ExpandedShape, Insert, NodeAction
from cluster_reconciler.decider.state import ClusterState
from cluster_reconciler.messages import NodeGroupId


def is_being_updated(group: NodeGroupId, observed: ClusterState, desired: ExpandedShape) -> bool:
    """Return whether the group has rolling updates, and one of its nodes is outdated."""
    if group not in desired.max_unavailable:
        return False
    # An update reaches the highest numbers last, so the search ends soonest from there.
    wanted = (name for name in reversed(desired.members[group]) if name in desired.nodes)
    nodes = filter(None, map(observed.nodes.get, wanted))
    return any(must_node_restart(node, observed, desired) for node in nodes)


def assign_trials(
    actions: list[NodeAction], observed: ClusterState, desired: ExpandedShape
) -> list[NodeAction]:
    """Give a trial to each node that is added during an update, since it runs the new version."""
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
