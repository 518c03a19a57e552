"""Checks of a plan for the nodes whose `env` needs the addresses of other nodes."""

from cluster_reconciler.decider.addresses import resolve_address
from cluster_reconciler.decider.plan import BeginDelete, Dispatch, ExpandedShape, ReconcilePlan
from cluster_reconciler.decider.state import ACTIVE, ClusterState, ManagedNode, is_live, is_lost
from cluster_reconciler.messages import LogicalNodeId, StartBootstrap
from cluster_reconciler.messages.addresses import address_references_to_groups


def check_addresses(
    observed: ClusterState, desired: ExpandedShape, plan: ReconcilePlan, skipped: set[LogicalNodeId]
) -> tuple[set[LogicalNodeId], set[LogicalNodeId]]:
    """Assert that `plan` is correct for each node whose environment uses another node's address.

    Return two sets: the nodes that must be replaced because of such an address, and the nodes that
    must wait for the other node to be ready.  Nodes in `skipped` are not checked.
    """
    naming = {n: node for n, node in observed.nodes.items() if node.record.desired.boot.env}
    naming = {n: node for n, node in naming.items() if n not in skipped}
    ending = {n for n, node in naming.items() if must_be_replaced(node, observed, desired)}
    waiting = {n for n, node in naming.items() if _must_wait(node, observed, desired)}
    early = waiting & {*plan.held_back, *(action.node for action in plan.actions)}
    assert not early, f"{min(early)}: goes on before a node that it names is ready"
    deleted = {a.node for a in plan.actions if isinstance(a, BeginDelete) and a.reason} - skipped
    assert deleted == ending, (
        f"{sorted(deleted)} end because of a named node, expected {sorted(ending)}"
    )
    for action in plan.actions:
        command = action.effect.command if isinstance(action, Dispatch) else None
        if isinstance(command, StartBootstrap) and action.node in naming:
            node, actual = naming[action.node], command.session.addresses
            env = node.record.desired.boot.env
            expected = node.addresses or tuple(
                (name, resolve_address(env[name], observed.nodes[named].record))
                for name, named in address_references_to_groups(env, desired.shape.group_ids())
            )
            assert actual == expected, f"{action.node}: starts with {actual}, expected {expected}"
    return ending, waiting


def must_be_replaced(node: ManagedNode, observed: ClusterState, desired: ExpandedShape) -> bool:
    """Return whether `node` must be replaced because of another node that it connects to.

    `node` got the other node's address when it started, so it is replaced if that address has
    changed.  It is also replaced if it is itself lost while the other node is not ready.
    """
    given = dict(node.addresses)
    return bool(given) and any(
        is_lost(node) if host is None else host != given[name]
        for name, _, host in _current_addresses(node, observed, desired)
        if name in given
    )


def _must_wait(node: ManagedNode, observed: ClusterState, desired: ExpandedShape) -> bool:
    """Return whether the node must wait, because a node whose address it needs is not ready."""
    record = node.record
    rents = record.lease is None and node.retry.ambiguous_operation is None
    starts = record.connection is not None and not node.addresses
    down = {named for _, named, host in _current_addresses(node, observed, desired) if host is None}
    return is_live(node) and (rents or starts) and bool(down - {record.logical_node_id})


def _current_addresses(
    node: ManagedNode, observed: ClusterState, desired: ExpandedShape
) -> list[tuple[str, LogicalNodeId, str | None]]:
    """Look up the other nodes that this node's environment variables refer to with `address:`.

    Return `(variable name, other node, its address)` for each reference.  The address is None if
    the other node is not ready, or is about to be replaced.  Return [] if `node` itself is being
    deleted or has an outdated configuration.  At the default pace, an outdated node that has its
    addresses keeps the references that its new configuration has too.
    """
    spec = node.record.desired
    references = address_references_to_groups(spec.boot.env, desired.shape.group_ids())
    if spec != desired.nodes.get(spec.logical_node_id):
        is_watched = (
            node.addresses and desired.paced.get(spec.logical_node_id) in desired.default_pace
        )
        shared = desired.references.get(spec.group_id, ()) if is_watched else ()
        references = tuple(each for each in references if each in shared)
    if node.intent is not ACTIVE:
        return []
    addresses = []
    for name, named in references:
        other, host = observed.nodes.get(named), None
        if other and other.record.ready and (wanted := desired.nodes.get(named)):
            stays = other.record.desired == wanted or wanted.group_id in desired.max_unavailable
            host = resolve_address(spec.boot.env[name], other.record) if stays else None
        addresses.append((name, named, host))
    return addresses
