"""Fails a gang if none of its members has written a required output.

Often only one member writes the outputs, so the check waits until every member's files have been
fetched.  The member that is fetched last then fails, and one failed member fails the whole gang.
"""

from msgspec.structs import replace

from cluster_reconciler.decider.state import ClusterState, ManagedNode, life_of, lifecycle_of
from cluster_reconciler.messages import Fetched
from cluster_reconciler.messages.shape import node_name


def with_gang_outputs_checked(state: ClusterState, node: ManagedNode) -> ManagedNode:
    """Return a member whose outputs have just arrived, with the paths that its whole gang lacks."""
    life = life_of(node)
    lacking: set[str] = set()
    written: set[str] = set()
    for rank in range(life.size):
        name = node_name(node.record.group_id, rank)
        member = node if name == node.record.logical_node_id else state.nodes.get(name)
        own = member and member.life
        if not (member and own and own.has_succeeded and type(own.fetch) is Fetched):
            return node
        job = lifecycle_of(member)
        absent = own.lacking_outputs(job, own.fetch)
        lacking.update(absent)
        written.update(path for path in job.required_outputs if path not in absent)
    return replace(node, life=replace(life, lacks=tuple(sorted(lacking - written))))
