"""The conditions and decisions that the rows of the table in `node.py` use.

A condition says yes or no about one node; the others return a `NodeDecision`.  The order of the
rows is set in `node.py` alone.
"""

from datetime import datetime
from zlib import crc32

from msgspec.structs import replace

from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.plan import (
    UNASSIGNED,
    BeginDelete,
    Dispatch,
    Insert,
    MarkDestroyed,
    NodeDecision,
    Reap,
    Restart,
)
from cluster_reconciler.decider.state import (
    DELETING,
    FAILED,
    ManagedNode,
    assignment_of,
    needs_repair,
    owes_result,
)
from cluster_reconciler.messages import (
    BootSpec,
    BootstrapConvergenceObserved,
    BootstrapSessionSpec,
    CancelBootstrap,
    CreateLease,
    DestroyLease,
    LifeSpec,
    LogicalNodeSpec,
    LookupEndpoint,
    NodeManagerCommand,
    OperationId,
    PlannedEffect,
    StartBootstrap,
)
from cluster_reconciler.messages.pools import is_pooled
from cluster_reconciler.messages.spec_changes import COPY

NOTHING = NodeDecision()
PORTS = range(20_000, 30_000)
"""The ports for a gang's MASTER_PORT, below those that Linux uses for outgoing connections."""

Desired = LogicalNodeSpec | None


def due(deadline: datetime | None, now: datetime) -> bool:
    """Return whether there is no deadline, or `now` has reached it."""
    return deadline is None or deadline <= now


def holds_nothing(node: ManagedNode) -> bool:
    """Return whether the attempt has no machine, no session, and no call of unknown outcome."""
    return (
        node.record.lease is None
        and node.active_bootstrap is None
        and node.retry.ambiguous_operation is None
    )


def has_failed(node: ManagedNode) -> bool:
    """Return whether the attempt has failed, according to its `failed_at` or its stage.

    A record that a caller built may have only the stage.
    """
    return node.record.failed_at is not None or node.record.stage is FAILED


def is_suspected_gone(node: ManagedNode) -> bool:
    """Return whether a ready or joining node's machine is missing, and must be looked up.

    A node that has another step to take learns the answer from that step.
    """
    joins = node.active_bootstrap is not None and node.record.swactor is None
    return node.missing is not None and (node.record.ready or joins)


def is_deleting(node: ManagedNode) -> bool:
    """Return whether the node is being cleaned up."""
    return node.intent is DELETING


def cancel_gave_way(node: ManagedNode, now: datetime) -> bool:
    """Return whether cancels have failed for so long that the machine is destroyed anyway.

    A machine that does not answer must not be paid for ever.  The limit is `cancel_timeout`, and
    does not apply while `owes_result` holds.
    """
    return (
        node.record.lease is not None
        and node.cancel_failures > 0
        and node.cancel_deadline is not None
        and node.cancel_deadline <= now
        and not owes_result(node)
    )


def next_moment(node: ManagedNode, now: datetime) -> datetime | None:
    """Return the node's next deadline, at which its decision may change through time alone."""
    retry, earliest = node.retry, None
    next_life = None if node.life is None else node.life.next_at
    requote = None if node.quote is None else node.quote.until
    for moment in retry.next_effect_at, retry.restart_at, node.cancel_deadline, next_life, requote:
        if moment is not None and moment > now and (earliest is None or moment < earliest):
            earliest = moment
    return earliest


# -- the decisions -------------------------------------------------------------------------------


def _progress_alarm(node: ManagedNode) -> datetime | None:
    """Return the deadline for the join, once a session is known.

    Before that a node may be waiting for its turn under a limit, and must not fail for it.
    """
    if node.progress is None or node.active_bootstrap is None:
        return None
    return node.progress.deadline


def _wait(node: ManagedNode, until: datetime) -> NodeDecision:
    alarm = _progress_alarm(node)
    return NodeDecision(None, until if alarm is None or until < alarm else alarm)


def dispatch(node: ManagedNode, command: NodeManagerCommand) -> NodeDecision:
    """Decide to run the command as the node's next operation."""
    operation = OperationId(node.attempt, node.next_operation_sequence)
    effect = PlannedEffect(node.record.logical_node_id, operation, command)
    return NodeDecision(Dispatch(effect), _progress_alarm(node))


def insert(desired: LogicalNodeSpec) -> NodeDecision:
    """Decide to start a node's first attempt.  `reconcile` fills in the attempt's id."""
    return NodeDecision(Insert(UNASSIGNED, desired))


def reap(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to remove the destroyed node from the state."""
    return NodeDecision(Reap(node.record.logical_node_id, node.attempt))


def restart(node: ManagedNode, desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to start a new attempt.  `reconcile` fills in the attempt's id."""
    assert desired is not None, f"{node.record.logical_node_id}: a restart needs a desired spec"
    return NodeDecision(Restart(node.record.logical_node_id, node.attempt, UNASSIGNED, desired))


def begin_delete(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to start the cleanup of the node's attempt."""
    return NodeDecision(BeginDelete(node.record.logical_node_id, node.attempt))


def replace_failed(node: ManagedNode, desired: Desired, now: datetime) -> NodeDecision:
    """Decide to start the cleanup of a failed attempt.

    The limit on repairs may delay it, so the decision keeps the deadline of a pending operation.
    """
    decision = begin_delete(node, desired, now)
    if node.pending is None or not needs_repair(node):
        return decision
    return NodeDecision(decision.action, node.pending.deadline)


def mark_destroyed(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to mark the attempt as destroyed, which ends its cleanup."""
    return NodeDecision(MarkDestroyed(node.record.logical_node_id, node.attempt))


def wait_restart(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Wait for the restart deadline."""
    return NodeDecision(None, node.retry.restart_at)


def wait_pending(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Wait for the result of the operation, or its deadline."""
    assert node.pending is not None, f"{node.record.logical_node_id}: nothing is pending"
    return _wait(node, node.pending.deadline)


def wait_backoff(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Wait until the next effect may start."""
    assert node.retry.next_effect_at is not None, f"{node.record.logical_node_id}: no backoff"
    return _wait(node, node.retry.next_effect_at)


def wait_join(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Wait until the node joins, or for the join deadline."""
    return NodeDecision(None, _progress_alarm(node))


def nothing(_node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Do nothing."""
    return NOTHING


def price_max(node: ManagedNode, now: datetime) -> float:
    """Return the highest hourly price for the node's next create.  0 only requests a quote."""
    if node.bill is not None:
        return node.bill.price
    if node.quote is None or node.quote.until <= now or node.retry.ambiguous_operation:
        return 0.0
    return node.quote.price


def create(node: ManagedNode, _desired: Desired, now: datetime) -> NodeDecision:
    """Rent a machine; while deleting, only look for one."""
    price = price_max(node, now)
    command = CreateLease(node.record.desired, is_deleting(node), price, assignment_of(node))
    decision = dispatch(node, command)
    if price and node.bill is None and node.quote is not None:
        return NodeDecision(decision.action, node.quote.until)  # The budget may hold it back.
    return decision


def look_up(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Ask for the machine's endpoint, or only whether the machine is there."""
    assert node.record.lease is not None, f"{node.record.logical_node_id}: a look-up needs a lease"
    return dispatch(node, LookupEndpoint(node.record.lease))


def start(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Start a session; while deleting, only look for one."""
    return dispatch(node, StartBootstrap(_session_of(node), adopt_only=is_deleting(node)))


def hand_over(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Tell the session that its node has joined."""
    swactor, session = node.record.swactor, node.active_bootstrap
    assert swactor is not None, f"{node.record.logical_node_id}: a hand-over needs a join"
    assert session is not None, f"{node.record.logical_node_id}: a hand-over needs a session"
    return dispatch(node, BootstrapConvergenceObserved(session, swactor.swactor_id))


def cancel(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Cancel the session."""
    assert node.active_bootstrap is not None, f"{node.record.logical_node_id}: no session to cancel"
    return dispatch(node, CancelBootstrap(node.active_bootstrap))


def destroy(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Destroy the lease."""
    assert node.record.lease is not None, f"{node.record.logical_node_id}: no lease to destroy"
    return dispatch(node, DestroyLease(node.record.lease.handle))


# -- what a provider is told to run --------------------------------------------------------------


def _session_of(node: ManagedNode) -> BootstrapSessionSpec:
    record = node.record
    assert record.lease is not None, f"{record.logical_node_id}: a bootstrap needs a lease"
    assert record.connection is not None, f"{record.logical_node_id}: a bootstrap needs an endpoint"
    life, boot = node.life, record.desired.boot_with_values
    boot = boot if life is None else _boot_of(life, boot)
    return BootstrapSessionSpec(
        run_id=record.run_id,
        logical_node_id=record.logical_node_id,
        lease_id=record.lease.lease_id,
        endpoint=record.connection,
        boot=replace(boot, env=boot.env | dict(node.addresses)) if node.addresses else boot,
        swarm_join=record.desired.swarm_join,
        addresses=node.addresses,
        life=None if life is None else _life_spec(life, record.desired),
    )


def _boot_of(life: Life, boot: BootSpec) -> BootSpec:
    """Return `boot`, with the setup in place of the command if this life runs the setup."""
    if not life.is_setup or boot.lifecycle is None:
        return boot
    return replace(
        boot,
        start_swactor_command=boot.lifecycle.setup,
        args=(),
        verify_commands=(),
        verify_time=None,
        ready=None,
        lifecycle=replace(boot.lifecycle, time_limit=boot.lifecycle.time_to_set_up),
    )


def _life_spec(life: Life, spec: LogicalNodeSpec) -> LifeSpec:
    """Build the `LifeSpec` for a provider from stored state alone, so that retries get the same."""
    variables = {
        "CLUSTER_RECONCILER_COUNT": str(life.size),
        "CLUSTER_RECONCILER_TRY": str(life.tries + 1),
    }
    if life.peers:
        variables |= _gang_variables(life, spec)
    copy = spec.shape.options.get(COPY, "")
    named = spec.boot.lifecycle.inputs if spec.boot.lifecycle and not is_pooled(spec) else {}
    asked = LifeSpec(
        life.number, life.is_setup, variables, copy, life.code, life.inputs, life.resumes, named
    )
    if life.shared and spec.boot.lifecycle:
        return replace(asked, shared=life.shared, checkpoints=spec.boot.lifecycle.checkpoints)
    return asked


def _gang_variables(life: Life, spec: LogicalNodeSpec) -> dict[str, str]:
    """Return a gang member's environment variables for `torch.distributed` and `torchrun`."""
    rank = spec.logical_node_id.rpartition("-")[2]
    size = str(len(life.peers))
    env = spec.boot.env
    # Gangs may share a host.  If the port is taken all the same, the next life gets another.
    port = PORTS[(crc32(f"{spec.run_id}/{spec.group_id}".encode()) + life.number) % len(PORTS)]
    rendezvous = {"MASTER_ADDR": life.peers[0], "MASTER_PORT": str(port), "NODE_RANK": rank}
    # A value with a colon may name a secret, which is not read here.
    overrides = {name: env[name] for name in rendezvous if name in env and ":" not in env[name]}
    return {
        **rendezvous,
        **{f"PET_{name}": value for name, value in (rendezvous | overrides).items()},
        "PET_NNODES": size,
        "RANK": rank,
        "WORLD_SIZE": size,
        "CLUSTER_RECONCILER_PEERS": ",".join(life.peers),
    }
