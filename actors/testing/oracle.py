"""Checks the driver's state against the machines that really exist.

All tests, simulations and searches that drive a whole cluster use it.
"""

from collections.abc import Set as AbstractSet

from cluster_reconciler.decider import (
    ClusterState,
    ExpandedShape,
    ManagedNode,
    check_converged,
    check_state,
)
from cluster_reconciler.messages import AttemptIdentity, NodeStage, OperationKind, RunId
from cluster_reconciler.messages.ids import attempt_identity


def check_world(
    state: ClusterState,
    desired: ExpandedShape,
    live: AbstractSet[AttemptIdentity],
    doubles: AbstractSet[AttemptIdentity],
) -> None:
    """Assert that the reconciler's state is consistent, and agrees with the machines that exist.

    Call this only while the reconciler is idle.  An attempt is one node's stay on one machine.

    Args:
        state: what the reconciler believes.
        desired: the current configuration of the cluster.
        live: the attempts whose machine exists now, at any provider.
        doubles: the attempts that ever had two machines or two startups at once.

    Raises:
        AssertionError: an invariant is broken, `doubles` is not empty, or there is a machine that
            the reconciler neither knows of nor is searching for.
    """
    check_state(state)
    check_converged(state, desired)
    check_machines(state, desired.shape.run_id, live, doubles)


def check_machines(
    state: ClusterState,
    run_id: RunId,
    live: AbstractSet[AttemptIdentity],
    doubles: AbstractSet[AttemptIdentity],
) -> None:
    """Assert that no machine has been leaked or created twice.

    `live` identifies the machines that really exist, and `state` must know of them all.  `doubles`
    identifies those that were ever created or started twice, and must be empty.

    This check is valid at any time, even while the reconciler has messages left to handle.
    """
    assert not doubles, f"two machines or sessions of one attempt: {sorted(doubles)}"
    stray = live - accounted(state, run_id)
    assert not stray, f"machines that nobody knows of: {sorted(stray)}"


def accounted(state: ClusterState, run_id: RunId) -> frozenset[AttemptIdentity]:
    """Return the identities of the machines that `state` knows of, including machines whose
    creation is unconfirmed.  Any other machine of the run has leaked.
    """
    return frozenset(
        attempt_identity(run_id, node_id, node.attempt)
        for node_id, node in state.nodes.items()
        if _may_have_machine(node)
    )


def _may_have_machine(node: ManagedNode) -> bool:
    if node.record.stage is NodeStage.DESTROYED:
        return False
    creating = node.pending is not None and node.pending.kind is OperationKind.CREATE_LEASE
    return node.record.lease is not None or node.retry.ambiguous_operation is not None or creating
