"""Keeps a provider from giving one machine to two nodes."""

from collections.abc import Mapping

from cluster_reconciler.decider.state import ManagedNode
from cluster_reconciler.messages import (
    Disposition,
    EffectError,
    LeaseAbsent,
    LeaseCreated,
    LogicalNodeId,
    NodeIntent,
    NodeObservation,
    OperationFailed,
    OperationKind,
    OperationSucceeded,
    ProviderKind,
    ProviderLeaseId,
)

_CREATE_LEASE = OperationKind.CREATE_LEASE

_Nodes = Mapping[LogicalNodeId, ManagedNode]
_Machine = tuple[ProviderKind, ProviderLeaseId]

_REBUILD_SLACK = 1_000
"""A margin that keeps a small cluster from rebuilding its machine-to-node map too often.

A rebuild drops outdated entries.  It happens when the map has more than `2 * nodes +
_REBUILD_SLACK` entries.
"""


class MachineOwners:
    """Detects when a provider answers two nodes' create requests with the same machine.

    Without this check, cleaning up one node would destroy the machine of the other.
    """

    def __init__(self) -> None:
        self._nodes: _Nodes | None = None
        self._given: dict[_Machine, LogicalNodeId] = {}
        """The node that got each machine.  Entries may be stale, but no machine in use is missing.
        """

    def reject_shared_machine(
        self, nodes: _Nodes, node_id: LogicalNodeId, observation: NodeObservation
    ) -> NodeObservation:
        """Guard against a provider giving `node_id` a machine that another node already owns.

        If `observation` reports such a machine, return a replacement which says that the request
        failed or found no machine.  Return any other observation unchanged.
        """
        if type(observation) is not OperationSucceeded:
            return observation
        if type(outcome := observation.outcome) is not LeaseCreated:
            return observation
        node = nodes[node_id]
        pending = node.pending
        if pending is None or pending.kind is not _CREATE_LEASE:
            return observation
        kind, machine = node.record.desired.provider, outcome.lease.lease_id
        other = self._claim_machine(nodes, node_id, (kind, machine))
        if other is None:
            return observation
        is_active = nodes[other].intent is NodeIntent.ACTIVE
        if pending.adopt_only:
            # The call only searched for this node's machine, and found one that belongs to `other`.
            # Report "not found".  If `other` is being deleted, search again later (not
            # `conclusive`), because the provider might have reused the id of its machine for this
            # node.
            return OperationSucceeded(observation.operation, LeaseAbsent(conclusive=is_active))
        reason = (
            f"provider {kind} gave the same machine, {machine}, to {other} and {node_id}: "
            "create_lease must make one for each identity"
            if is_active
            else f"provider {kind} answered with machine {machine}, which {other} still has"
        )
        # End the attempt, because the provider would give it the same machine again.  A new attempt
        # may get another machine.
        error = EffectError(reason, Disposition.ATTEMPT_ENDING)
        return OperationFailed(observation.operation, error)

    def _claim_machine(
        self, nodes: _Nodes, node_id: LogicalNodeId, machine: _Machine
    ) -> LogicalNodeId | None:
        """Try to register `node_id` as the owner of `machine`, and return None on success.

        If another node in `nodes` already has that machine, return that node's id instead.
        """
        if nodes is not self._nodes or len(self._given) > 2 * len(nodes) + _REBUILD_SLACK:
            self._nodes = nodes
            self._given = {
                owned: other for other, node in nodes.items() if (owned := _machine_of(node))
            }
        other = self._given.get(machine, node_id)
        if other != node_id and other in nodes and _machine_of(nodes[other]) == machine:
            return other
        self._given[machine] = node_id
        return None


def _machine_of(node: ManagedNode) -> _Machine | None:
    """Return (provider, lease id) of the node's machine, or None if it has no machine."""
    lease = node.record.lease
    return None if lease is None else (node.record.desired.provider, lease.lease_id)
