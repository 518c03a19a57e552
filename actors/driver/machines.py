"""Refuses a machine that another node has: its cleanup would destroy that node's machine."""

from collections.abc import Mapping

from cluster_reconciler.decider import ManagedNode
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

_Nodes = Mapping[LogicalNodeId, ManagedNode]
_Machine = tuple[ProviderKind, ProviderLeaseId]

_FORGOTTEN_MIN = 1_000
"""So many machines that no node has any more may be remembered."""


class Machines:
    """Remembers which node was given which machine.  It is asked and told only when a provider has
    answered with one, so other messages cost nothing."""

    def __init__(self) -> None:
        self._nodes: _Nodes | None = None
        self._given: dict[_Machine, LogicalNodeId] = {}
        """May name nodes that don't have the machine any more, but lacks none that has one."""

    def checked(
        self, nodes: _Nodes, node_id: LogicalNodeId, observation: NodeObservation
    ) -> NodeObservation:
        """The observation, or what is taken in instead if it names another node's machine."""
        if type(observation) is not OperationSucceeded:
            return observation
        if type(outcome := observation.outcome) is not LeaseCreated:
            return observation
        node = nodes[node_id]
        pending = node.pending
        if pending is None or pending.kind is not OperationKind.CREATE_LEASE:
            return observation
        kind, machine = node.record.desired.provider, outcome.lease.lease_id
        other = self._take(nodes, node_id, (kind, machine))
        if other is None:
            return observation
        is_active = nodes[other].intent is NodeIntent.ACTIVE
        if pending.adopt_only:
            # Cleanup has looked for a machine of this node.  If the other one is being deleted, its
            # machine may have ended and be this node's by now: then look again when it is over.
            return OperationSucceeded(observation.operation, LeaseAbsent(conclusive=is_active))
        reason = (
            f"provider {kind} gave the same machine, {machine}, to {other} and {node_id}: "
            "create_lease must make one for each identity"
            if is_active
            else f"provider {kind} answered with machine {machine}, which {other} still has"
        )
        # Another attempt asks the provider anew; this one would be told the same for ever.
        error = EffectError(reason, Disposition.ATTEMPT_ENDING)
        return OperationFailed(observation.operation, error)

    def _take(
        self, nodes: _Nodes, node_id: LogicalNodeId, machine: _Machine
    ) -> LogicalNodeId | None:
        """The other node that has the machine.  None: it is this node's from now on."""
        if nodes is not self._nodes or len(self._given) > 2 * len(nodes) + _FORGOTTEN_MIN:
            self._nodes = nodes
            self._given = {
                held: other for other, node in nodes.items() if (held := _machine_of(node))
            }
        other = self._given.get(machine, node_id)
        if other != node_id and other in nodes and _machine_of(nodes[other]) == machine:
            return other
        self._given[machine] = node_id
        return None


def _machine_of(node: ManagedNode) -> _Machine | None:
    lease = node.record.lease
    return None if lease is None else (node.record.desired.provider, lease.lease_id)
