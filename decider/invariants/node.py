"""Checks the invariants of a single node's state.

They follow from the rules and do not call the decider's own code, which would only agree with
itself.

The facts of a live attempt only grow, so its stage follows from them.  Once it has failed or is
being deleted, its stage stays while late results still change its facts, so less can be checked.
An operation that was pending when deleting began stays pending.
"""

from collections.abc import Callable

from cluster_reconciler.decider.invariants.lives import check_life
from cluster_reconciler.decider.plan import UNASSIGNED
from cluster_reconciler.decider.state import (
    FIRST_SEQUENCE,
    ManagedNode,
    ProgressWait,
    RetryState,
    has_ambiguous_start,
    is_live,
)
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeAttemptId,
    NodeIntent,
    NodeStage,
    OperationKind,
)

CREATING = frozenset({OperationKind.CREATE_LEASE, OperationKind.START_BOOTSTRAP})
"""The provider calls that create a machine or start a command.  After a timeout, only these may
have left something that the reconciler does not know of.
"""
RELEASING = frozenset(OperationKind) - {
    *CREATING,
    OperationKind.LOOKUP_ENDPOINT,
    OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED,
}

Fits = Callable[[ManagedNode], bool]

_PENDING_NEEDS: dict[OperationKind, tuple[str, Fits]] = {
    OperationKind.CREATE_LEASE: ("a node without a lease", lambda node: node.record.lease is None),
    OperationKind.LOOKUP_ENDPOINT: (
        "a lease without an endpoint, or one that a listing lacks",
        lambda node: (
            node.record.lease is not None
            and (node.record.connection is None or node.missing is not None)
        ),
    ),
    OperationKind.START_BOOTSTRAP: (
        "an endpoint, and no session so far",
        lambda node: node.record.connection is not None and node.record.bootstrap is None,
    ),
    OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED: (
        "a node that has joined, or whose life has ended since",
        lambda node: node.record.swactor is not None or _has_life_ended(node),
    ),
    OperationKind.STOP_COMMAND: (
        "a lease, and a life that has ended and may still run",
        lambda node: bool(
            node.record.lease and _has_life_ended(node) and node.life and node.life.may_run
        ),
    ),
    OperationKind.FETCH_OUTPUTS: (
        "a deleting node's lease",
        lambda node: _is_deleting(node) and node.record.lease is not None,
    ),
    OperationKind.CANCEL_BOOTSTRAP: (
        "a deleting node's lease and session",
        lambda node: (
            _is_deleting(node)
            and node.record.lease is not None
            and node.record.bootstrap is not None
        ),
    ),
    OperationKind.DESTROY_LEASE: (
        "a deleting node's lease, and no session or start, unless its cancel has failed",
        lambda node: (
            _is_deleting(node)
            and node.record.lease is not None
            and (
                node.cancel_failures > 0
                or (node.active_bootstrap is None and node.retry.ambiguous_operation is None)
            )
        ),
    ),
}

_STAGE_OF_CLEANUP_NEEDS: dict[NodeStage, tuple[str, Fits]] = {
    NodeStage.NEW: ("a node that never had a session", lambda node: node.record.bootstrap is None),
    NodeStage.BOOTSTRAP_RUNNING: (
        "the facts of a session",
        lambda node: node.record.bootstrap is not None,
    ),
    NodeStage.SWACTOR_JOINED: ("a join", lambda node: node.record.swactor is not None),
    NodeStage.DORMANT: ("a hand-over", lambda node: node.ready_at is not None),
}


def check_node(node_id: LogicalNodeId, node: ManagedNode, next_attempt_id: NodeAttemptId) -> None:
    """Check that the fields of one node are consistent with each other."""
    _check_identity(node_id, node, next_attempt_id)
    _check_operation_ids(node_id, node)
    _check_unknown_outcome(node_id, node)
    _check_startup_prerequisites(node_id, node)
    _check_deletion_fields(node_id, node)
    _check_pending_operation(node_id, node)
    _check_failure_fields(node_id, node)
    _check_ready(node_id, node)
    _check_under_repair_flag(node_id, node)
    _check_stage(node_id, node)
    _check_startup_wait(node_id, node)
    _check_destroyed(node_id, node)
    check_life(node_id, node)


def _has_life_ended(node: ManagedNode) -> bool:
    """Return whether an end is recorded for the latest start of the node's command or setup."""
    return node.life is not None and node.life.end is not None


def _is_deleting(node: ManagedNode) -> bool:
    return node.intent is NodeIntent.DELETING


def _check_identity(node_id: LogicalNodeId, node: ManagedNode, next_id: NodeAttemptId) -> None:
    """Assert that the node's id, run, group and role match its spec, and its attempt is valid."""
    record, desired = node.record, node.record.desired
    assert record.logical_node_id == node_id, (
        f"{node_id}: its record is of {record.logical_node_id}"
    )
    assert desired.logical_node_id == node_id, f"{node_id}: has another node's spec"
    actual = (record.run_id, record.group_id, record.role)
    expected = (desired.run_id, desired.group_id, desired.role)
    assert actual == expected, f"{node_id}: run, group and role are {actual}, the spec's {expected}"
    assert UNASSIGNED < node.attempt < next_id, (
        f"{node_id}: attempt {node.attempt} was never allocated (next {next_id})"
    )


def _check_operation_ids(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that the node's operation ids are valid, and that no failure count is negative."""
    first, following = FIRST_SEQUENCE, node.next_operation_sequence
    assert following >= first, f"{node_id}: the next sequence is {following}, before {first}"
    pending = node.pending.id if node.pending is not None else None
    for operation in (node.retry.ambiguous_operation, pending):
        if operation is not None:
            assert operation.attempt == node.attempt, (
                f"{node_id}: {operation} is of another attempt"
            )
            assert first <= operation.sequence < following, (
                f"{node_id}: {operation} was never recorded (next {following})"
            )
    if pending is not None:
        assert pending.sequence == following - 1, (
            f"{node_id}: {pending} is pending, but the latest operation is {following - 1}"
        )
        assert pending != node.retry.ambiguous_operation, (
            f"{node_id}: {pending} is both pending and ambiguous"
        )
    counts = (node.retry.consecutive_failures, node.cancel_failures, node.failures_before_ready)
    assert min(counts) >= 0, f"{node_id}: a negative count: {counts}"


def _check_unknown_outcome(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that the node's state fits any provider call that may or may not have worked.

    Also assert that startup reports are buffered only while the command's start is unconfirmed.
    """
    since, ambiguous = node.retry.ambiguous_since, node.retry.ambiguous_operation
    assert (since is None) == (ambiguous is None), (
        f"{node_id}: only one of ambiguous_operation and ambiguous_since is set"
    )
    if ambiguous is not None:
        # The provider call `ambiguous` has an unknown outcome, for example after a timeout.  It
        # tried either to create the machine or to start the command, so no session can be known.
        assert node.record.bootstrap is None, (
            f"{node_id}: {ambiguous} ambiguous, but its session is known"
        )
        # A node has neither a lease nor an endpoint before a create call, and both before a start
        # call.
        leased, reached = node.record.lease is not None, node.record.connection is not None
        assert leased == reached, f"{node_id}: {ambiguous} ambiguous, with a lease but no endpoint"
    if node.kept:
        pending = node.pending
        starting = pending is not None and pending.kind is OperationKind.START_BOOTSTRAP
        assert starting or has_ambiguous_start(node), f"{node_id}: keeps reports without a start"
        assert node.record.failed_at is None, f"{node_id}: keeps reports after it has failed"


def _check_startup_prerequisites(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that the node has skipped no startup step, such as a machine before its address."""
    record, session = node.record, node.active_bootstrap
    if record.connection is not None:
        assert record.lease is not None, f"{node_id}: an endpoint without a lease"
    if session is not None:
        assert record.lease is not None, f"{node_id}: a session without a lease"
        assert record.connection is not None, f"{node_id}: a session without an endpoint"
        assert record.bootstrap is not None, f"{node_id}: a session without facts"
        assert record.bootstrap.session_id == session, (
            f"{node_id}: session {session}, facts of {record.bootstrap.session_id}"
        )
    if record.swactor is not None:
        assert record.bootstrap is not None, f"{node_id}: a join without a session's facts"
    if node.missing is not None and not _is_deleting(node):
        assert record.lease is not None, f"{node_id}: a machine is missing that it never had"
    handed_off = record.swactor.handed_off_at if record.swactor is not None else None
    assert handed_off == node.ready_at, (
        f"{node_id}: handed over at {handed_off}, ready since {node.ready_at}"
    )


def _check_deletion_fields(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that a node has a deletion time and deadline exactly if it is being deleted.

    Such a node must not be ready.
    """
    since, gives_way = node.deleting_since, node.cancel_deadline
    if _is_deleting(node):
        assert not node.record.ready, f"{node_id}: deleting and ready"
        assert since is not None, f"{node_id}: deleting, but deleting_since is not set"
        assert gives_way is not None, f"{node_id}: deleting, but cancel_deadline is not set"
    else:
        cleanup = (since, gives_way, node.cancel_failures)
        assert cleanup == (None, None, 0), f"{node_id}: active, but its cleanup began: {cleanup}"


def _check_pending_operation(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that the node's state permits the provider call that is in progress, if any."""
    pending = node.pending
    if pending is None:
        return
    needs, fits = _PENDING_NEEDS[pending.kind]
    assert fits(node), (
        f"{node_id}: {pending.kind} {pending.id} is pending, "
        f"it needs {needs}; {describe_node_state(node)}"
    )
    if pending.adopt_only:
        assert pending.kind in CREATING, f"{node_id}: {pending.kind} cannot be adopt_only"
        assert _is_deleting(node), f"{node_id}: active, but {pending.kind} is adopt_only"
        assert node.retry.ambiguous_operation is not None, (
            f"{node_id}: {pending.kind} is adopt_only, but nothing is ambiguous"
        )


def _check_failure_fields(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that a failed node has a reason and a restart time, and that no other node does."""
    record, retry = node.record, node.retry
    if record.failed_at is None:
        assert record.stage is not NodeStage.FAILED, (
            f"{node_id}: stage failed, but failed_at is not set"
        )
        assert record.failed_reason is None, f"{node_id}: failed_reason is set, but not failed_at"
        assert retry.restart_at is None, f"{node_id}: restart_at is set, but not failed_at"
        return
    assert not record.ready, f"{node_id}: failed and ready"
    assert record.failed_reason is not None, f"{node_id}: failed without a reason"
    assert retry.restart_at is not None, f"{node_id}: failed without a restart deadline"
    assert retry.restart_at >= record.failed_at, f"{node_id}: restart_at is before failed_at"
    assert retry.consecutive_failures > 0, f"{node_id}: failed, but its failure count is 0"
    assert record.stage in (NodeStage.FAILED, NodeStage.DESTROYED), (
        f"{node_id}: failed at stage {record.stage}"
    )


def _check_ready(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that a ready node has a machine and an address, and has completed its startup."""
    record = node.record
    if not record.ready:
        return
    assert record.lease is not None, f"{node_id}: ready without a lease"
    assert record.connection is not None, f"{node_id}: ready without an endpoint"
    assert record.swactor is not None, f"{node_id}: ready without a join"
    assert node.ready_at is not None, f"{node_id}: ready, but ready_at is not set"
    assert node.active_bootstrap is None, f"{node_id}: ready with a session"
    next_lookup_at = node.retry.next_effect_at if node.missing is not None else None
    assert node.retry == RetryState(next_effect_at=next_lookup_at), (
        f"{node_id}: ready, but its retry state is not empty: {node.retry}"
    )


def _check_under_repair_flag(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that a node marked as being replaced after a loss is not ready or newly failed, and
    that only a real loss is marked as confirmed.
    """
    over = node.record.ready or (node.record.failed_at is not None and not _is_deleting(node))
    assert not (node.under_repair and over), f"{node_id}: under repair, but ready or failed"
    was_lost = node.ready_at is not None and node.record.failed_at is not None
    assert was_lost or not node.is_loss_confirmed, f"{node_id}: a confirmed loss, but never lost"


def _check_stage(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that the node's stage agrees with what it has, such as a machine or an address."""
    record = node.record
    if is_live(node):
        expected = _valid_stages(node)
        assert record.stage in expected, (
            f"{node_id}: at stage {record.stage}, its facts say {expected}; "
            f"{describe_node_state(node)}"
        )
        left = record.bootstrap is not None and not record.ready and node.active_bootstrap is None
        assert not left, f"{node_id}: its session has ended, but it is neither failed nor ready"
        return
    assert record.stage is not NodeStage.HANDED_OFF, (
        f"{node_id}: at stage handed_off, which no node keeps"
    )
    needs, fits = _STAGE_OF_CLEANUP_NEEDS.get(record.stage, ("", None))
    assert fits is None or fits(node), (
        f"{node_id}: deleting at stage {record.stage}, which needs {needs}; "
        f"{describe_node_state(node)}"
    )


def _valid_stages(node: ManagedNode) -> tuple[NodeStage, ...]:
    """Return the stages that are consistent with what is known about a starting or running node.

    For example, a node with a machine but no address must be at LEASE_CREATED.  HANDED_OFF is never
    returned, because a node passes through that stage instantly.
    """
    record = node.record
    if record.lease is None:
        return (NodeStage.NEW, NodeStage.LEASE_REQUESTED)
    if record.connection is None:
        return (NodeStage.LEASE_CREATED,)
    if record.bootstrap is None:
        return (NodeStage.ENDPOINT_KNOWN,)
    if record.swactor is None:
        return (NodeStage.BOOTSTRAP_RUNNING,)
    return (NodeStage.DORMANT,) if record.ready else (NodeStage.SWACTOR_JOINED,)


def _check_startup_wait(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that the node's startup deadline, if any, is for the step that it is waiting for."""
    wait = node.progress.wait if node.progress is not None else None
    if not is_live(node):
        assert wait is None, f"{node_id}: waits for {wait}, but is failed or deleting"
        return
    expected = _valid_waits(node)
    assert wait in expected, (
        f"{node_id}: waits for {wait}, expected {expected}; {describe_node_state(node)}"
    )


def _valid_waits(node: ManagedNode) -> tuple[ProgressWait | None, ...]:
    """Return what the node may validly be waiting for, with a deadline, at this point in its
    startup.

    The choices are ENDPOINT (its machine's address), JOIN (joining the cluster) and None (nothing).
    """
    record = node.record
    if record.lease is None or record.ready:
        return (None,)
    if record.connection is None:
        return (ProgressWait.ENDPOINT,)
    if record.bootstrap is None:
        # The node may have no deadline yet (None).  It gets the JOIN deadline only with the first
        # request to start its command.
        return (None, ProgressWait.JOIN)
    return (ProgressWait.JOIN,)


def _check_destroyed(node_id: LogicalNodeId, node: ManagedNode) -> None:
    """Assert that a destroyed node has no machine, startup or provider call left."""
    record = node.record
    if record.stage is not NodeStage.DESTROYED:
        assert record.destroyed_at is None, f"{node_id}: destroyed at stage {record.stage}"
        return
    assert _is_deleting(node), f"{node_id}: active and destroyed"
    left = (record.lease, record.connection, node.active_bootstrap, node.pending)
    assert left == (None, None, None, None), f"{node_id}: destroyed, but holds {left}"
    assert node.retry.ambiguous_operation is None, f"{node_id}: destroyed, but ambiguous"
    due = node.retry.next_effect_at
    assert due is None, f"{node_id}: destroyed, and an effect is due at {due}"
    assert record.destroyed_at is not None, f"{node_id}: destroyed, but destroyed_at is not set"


def describe_node_state(node: ManagedNode) -> str:
    """Describe the node's state for the message of a failed assertion."""
    record = node.record
    return (
        f"found {node.intent}, stage {record.stage}, lease {record.lease is not None}, "
        f"endpoint {record.connection is not None}, session {node.active_bootstrap}, "
        f"joined {record.swactor is not None}, ready {record.ready}, "
        f"ambiguous {node.retry.ambiguous_operation}, cancel failures {node.cancel_failures}"
    )
