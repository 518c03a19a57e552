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
from cluster_reconciler.messages.ids import identity_in


def check_world(
    state: ClusterState,
    desired: ExpandedShape,
    live: AbstractSet[AttemptIdentity],
    doubles: AbstractSet[AttemptIdentity],
) -> None:
    """Assert that an idle driver's state is consistent and matches the machines that exist.

    Args:
        state: the driver's state.
        desired: the latest accepted shape.
        live: the attempts that have a machine now, of all providers.
        doubles: the attempts that ever had two machines or two live sessions at once.

    Raises:
        AssertionError: an invariant is broken, a machine exists that the state neither knows nor
            looks for, or an attempt had two machines or sessions.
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
    """Assert that the state accounts for every existing machine (`live`), and that no attempt ever
    had two machines at once (`doubles`).

    This must hold at any time, even while messages are queued.
    """
    assert not doubles, f"two machines or sessions of one attempt: {sorted(doubles)}"
    stray = live - accounted(state, run_id)
    assert not stray, f"machines that nobody knows of: {sorted(stray)}"


def accounted(state: ClusterState, run_id: RunId) -> frozenset[AttemptIdentity]:
    """Return the identities of the machines that `state` knows of, including machines whose
    creation is unconfirmed.  Any other machine of the run has leaked.
    """
    return frozenset(
        identity_in(run_id, node_id, node.attempt)
        for node_id, node in state.nodes.items()
        if _accounts_for_a_machine(node)
    )


def _accounts_for_a_machine(node: ManagedNode) -> bool:
    if node.record.stage is NodeStage.DESTROYED:
        return False
    creating = node.pending is not None and node.pending.kind is OperationKind.CREATE_LEASE
    return node.record.lease is not None or node.retry.ambiguous_operation is not None or creating
