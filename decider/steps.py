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
    NO_FAILURES,
    ManagedNode,
    has_unread_result,
    needs_repair,
    pool_assignment_of,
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
from cluster_reconciler.messages.matrix import substitute_variables
from cluster_reconciler.messages.pools import is_pool_machine_holder, is_pooled_task
from cluster_reconciler.messages.spec_changes import COPY

NOTHING = NodeDecision()
PORTS = range(20_000, 30_000)
"""The ports for a gang's MASTER_PORT, below those that Linux uses for outgoing connections."""

Desired = LogicalNodeSpec | None


def due(deadline: datetime | None, now: datetime) -> bool:
    """Return whether there is no deadline, or `now` has reached it."""
    return deadline is None or deadline <= now


def holds_nothing(node: ManagedNode) -> bool:
    """Return whether the node has nothing to clean up: no machine, no startup session, and no
    provider call of unknown outcome.
    """
    return (
        node.record.lease is None
        and node.active_bootstrap is None
        and node.retry.ambiguous_operation is None
    )


def has_failed(node: ManagedNode) -> bool:
    """Return whether the node has failed on its current machine.

    The reconciler records a failure in `record.failed_at`.  A `record.stage` of FAILED counts too,
    because library users who construct a node themselves may set only that.
    """
    return node.record.failed_at is not None or node.record.stage is FAILED


def is_suspected_gone(node: ManagedNode) -> bool:
    """Return whether an extra provider call is needed to check that the node's machine still
    exists.

    It is needed if the node has been reported missing, and is either ready or waiting to join the
    cluster.  In any other state a provider call is coming anyway, and will reveal a lost machine.
    """
    joins = node.active_bootstrap is not None and node.record.swactor is None
    return node.missing is not None and (node.record.ready or joins)


def is_deleting(node: ManagedNode) -> bool:
    """Return whether the node is being cleaned up."""
    return node.intent is DELETING


def has_stop_timed_out(node: ManagedNode, now: datetime) -> bool:
    """Return whether to destroy the node's machine without first stopping its command cleanly.

    This is True once a stop request has failed and `node.cancel_deadline` has passed, so that an
    unresponsive machine stops costing money.  It stays False as long as a job's result is waiting
    to be read from the machine's disk.
    """
    return (
        node.record.lease is not None
        and node.cancel_failures > 0
        and node.cancel_deadline is not None
        and node.cancel_deadline <= now
        and not has_unread_result(node)
    )


def next_deadline(node: ManagedNode, now: datetime) -> datetime | None:
    """Return the node's earliest future deadline, such as the end of a backoff, or None.  Its next
    step must be decided again at that time.
    """
    retry, earliest = node.retry, None
    if retry is NO_FAILURES and not (node.life or node.quote or node.cancel_deadline):
        return None
    next_life = None if node.life is None else node.life.next_at
    requote = None if node.quote is None else node.quote.until
    for moment in retry.next_effect_at, retry.restart_at, node.cancel_deadline, next_life, requote:
        if moment is not None and moment > now and (earliest is None or moment < earliest):
            earliest = moment
    return earliest


# -- the decisions -------------------------------------------------------------------------------


def _join_deadline(node: ManagedNode) -> datetime | None:
    """Return the deadline by which the node must join the cluster, or None if its startup is not in
    progress.

    No deadline is returned before the startup begins, so that a node does not time out while it
    only waits for its turn to call the provider.
    """
    if node.progress is None or node.active_bootstrap is None:
        return None
    return node.progress.deadline


def _decide_to_wait(node: ManagedNode, until: datetime) -> NodeDecision:
    """Decide to wait until `until`, or until the node's deadline for joining if that is sooner."""
    alarm = _join_deadline(node)
    return NodeDecision(None, until if alarm is None or until < alarm else alarm)


def dispatch(node: ManagedNode, command: NodeManagerCommand) -> NodeDecision:
    """Return the decision to make the provider call `command` for this node."""
    operation = OperationId(node.attempt, node.next_operation_sequence)
    effect = PlannedEffect(node.record.logical_node_id, operation, command)
    return NodeDecision(Dispatch(effect), _join_deadline(node))


def decide_to_add_node(desired: LogicalNodeSpec) -> NodeDecision:
    """Return the decision to add the node that `desired` describes to the cluster.

    A new node needs a unique attempt id.  That is left as UNASSIGNED here, and `reconcile`
    allocates it.
    """
    return NodeDecision(Insert(UNASSIGNED, desired))


def forget_destroyed_node(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to remove the destroyed node from the state."""
    return NodeDecision(Reap(node.record.logical_node_id, node.attempt))


def restart(node: ManagedNode, desired: Desired, _now: datetime) -> NodeDecision:
    """Return the decision to start a node afresh, after its previous machine was destroyed.

    Each fresh start needs a unique attempt id.  That is left as UNASSIGNED here, and `reconcile`
    allocates it.
    """
    assert desired is not None, f"{node.record.logical_node_id}: a restart needs a desired spec"
    return NodeDecision(Restart(node.record.logical_node_id, node.attempt, UNASSIGNED, desired))


def begin_delete(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to begin stopping the node and destroying its machine."""
    return NodeDecision(BeginDelete(node.record.logical_node_id, node.attempt))


def replace_failed(node: ManagedNode, desired: Desired, now: datetime) -> NodeDecision:
    """Return the decision to delete a failed node, as the first step in replacing it.

    Only a few lost nodes are replaced at a time, so this node may have to wait.  If it has a
    provider call in progress, the decision also sets a wake-up, so that the call's timeout is not
    missed.
    """
    decision = begin_delete(node, desired, now)
    if node.pending is None or not needs_repair(node):
        return decision
    return NodeDecision(decision.action, node.pending.deadline)


def mark_destroyed(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to mark the node as destroyed, which ends its cleanup."""
    return NodeDecision(MarkDestroyed(node.record.logical_node_id, node.attempt))


def wait_restart(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to wait until the failed node's backoff is over and it may restart."""
    return NodeDecision(None, node.retry.restart_at)


def wait_for_provider_call(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to wait until the node's running provider call returns or times out."""
    assert node.pending is not None, f"{node.record.logical_node_id}: nothing is pending"
    return _decide_to_wait(node, node.pending.deadline)


def wait_backoff(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to wait until the backoff before the node's next provider call is over."""
    assert node.retry.next_effect_at is not None, f"{node.record.logical_node_id}: no backoff"
    return _decide_to_wait(node, node.retry.next_effect_at)


def wait_join(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to wait until the node joins the cluster, or its deadline for joining passes."""
    return NodeDecision(None, _join_deadline(node))


def do_nothing(_node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide that the node needs no action."""
    return NOTHING


def hourly_price_limit(node: ManagedNode, now: datetime) -> float:
    """Return the price limit, in dollars per hour, for the node's next request for a machine.

    This is the price that the provider has quoted.  Without a valid quote it is 0, so that a paid
    provider rents nothing and answers with a new quote.
    """
    if node.bill is not None:
        return node.bill.price
    if node.quote is None or node.quote.until <= now or node.retry.ambiguous_operation:
        return 0.0
    return node.quote.price


def request_machine(node: ManagedNode, _desired: Desired, now: datetime) -> NodeDecision:
    """Return the decision to ask the provider for a machine for this node.

    For a node that is being deleted, the request creates nothing.  It only looks for a machine that
    an earlier request may have created.
    """
    price = hourly_price_limit(node, now)
    command = CreateLease(node.record.desired, is_deleting(node), price, pool_assignment_of(node))
    decision = dispatch(node, command)
    if price and node.bill is None and node.quote is not None:
        # Plan this node again when its price quote expires.  If the hourly budget is still delaying
        # the request by then, the node needs a new quote.
        return NodeDecision(decision.action, node.quote.until)
    return decision


def look_up_endpoint(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to ask the provider for the address of the node's machine, which also shows whether
    the machine still exists.
    """
    assert node.record.lease is not None, f"{node.record.logical_node_id}: a look-up needs a lease"
    return dispatch(node, LookupEndpoint(node.record.lease))


def start_command(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to ask the provider to start the node's command.

    If the node is being deleted, only ask whether the command was started and so needs stopping.
    """
    return dispatch(
        node, StartBootstrap(_bootstrap_session_spec(node), adopt_only=is_deleting(node))
    )


def hand_over(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to notify the provider that the node has joined the cluster, which completes the
    node's startup.
    """
    swactor, session = node.record.swactor, node.active_bootstrap
    assert swactor is not None, f"{node.record.logical_node_id}: a hand-over needs a join"
    assert session is not None, f"{node.record.logical_node_id}: a hand-over needs a session"
    return dispatch(node, BootstrapConvergenceObserved(session, swactor.swactor_id))


def cancel_startup(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Return the decision to ask the provider to abort the node's startup, which must be in
    progress.
    """
    assert node.active_bootstrap is not None, f"{node.record.logical_node_id}: no session to cancel"
    return dispatch(node, CancelBootstrap(node.active_bootstrap))


def destroy(node: ManagedNode, _desired: Desired, _now: datetime) -> NodeDecision:
    """Decide to destroy the node's machine."""
    assert node.record.lease is not None, f"{node.record.logical_node_id}: no lease to destroy"
    return dispatch(node, DestroyLease(node.record.lease.handle))


# -- what a provider is told to run --------------------------------------------------------------


def _bootstrap_session_spec(node: ManagedNode) -> BootstrapSessionSpec:
    """Build the request that a provider needs to start the node's command on its machine."""
    record = node.record
    assert record.lease is not None, f"{record.logical_node_id}: a bootstrap needs a lease"
    assert record.connection is not None, f"{record.logical_node_id}: a bootstrap needs an endpoint"
    life, boot = node.life, record.desired.boot_with_values
    boot = boot if life is None else _boot_spec_for_life(life, boot)
    return BootstrapSessionSpec(
        run_id=record.run_id,
        logical_node_id=record.logical_node_id,
        lease_id=record.lease.lease_id,
        endpoint=record.connection,
        boot=replace(boot, env=boot.env | dict(node.addresses)) if node.addresses else boot,
        swarm_join=record.desired.swarm_join,
        addresses=node.addresses,
        life=None if life is None else _life_spec(life, record.desired),
        plain_values=node.version.variables,
    )


def _boot_spec_for_life(life: Life, boot: BootSpec) -> BootSpec:
    """Return the start settings `boot`, changed to run the `setup` command instead of the main
    command if `life.is_setup` is set.
    """
    if not life.is_setup or boot.lifecycle is None:
        return boot
    return replace(
        boot,
        start_swactor_command=boot.lifecycle.setup_line,
        args=(),
        verify_commands=(),
        verify_time=None,
        ready=None,
        lifecycle=replace(boot.lifecycle, time_limit=boot.lifecycle.time_to_set_up),
    )


def _life_spec(life: Life, spec: LogicalNodeSpec) -> LifeSpec:
    """Build the parameters that a provider needs for one start of the node's command.  They depend
    only on stored state, so a repeated request is identical.
    """
    variables = {
        "CLUSTER_RECONCILER_COUNT": str(life.size),
        "CLUSTER_RECONCILER_TRY": str(life.tries + 1),
    }
    if life.peers:
        variables |= _gang_variables(life, spec)
    copy = spec.shape.options.get(COPY, "")
    named = spec.boot.lifecycle.inputs if spec.boot.lifecycle and not is_pooled_task(spec) else {}
    if spec.boot.lifecycle and spec.boot.lifecycle.task_inputs and not is_pool_machine_holder(spec):
        own = spec.boot.lifecycle.task_inputs
        named = named | {
            name: substitute_variables(path, spec.values) for name, path in own.items()
        }
    asked = LifeSpec(
        life.number,
        life.is_setup,
        variables,
        copy,
        life.code,
        life.inputs,
        life.resumes,
        named,
        move=life.move,
        has_lived=life.needs_earlier_folder,
        renewed=life.renewed,
    )
    if life.shared and spec.boot.lifecycle:
        return replace(asked, shared=life.shared, checkpoints=spec.boot.lifecycle.checkpoints)
    return asked


def _gang_variables(life: Life, spec: LogicalNodeSpec) -> dict[str, str]:
    """Return a gang member's environment variables for `torch.distributed` and `torchrun`."""
    rank = spec.logical_node_id.rpartition("-")[2]
    size = str(len(life.peers))
    env = spec.boot.env
    # Derive the port from the gang's name, because several gangs may share a host.  Use a different
    # port after each restart, in case the previous one was taken.
    port = PORTS[(crc32(f"{spec.run_id}/{spec.group_id}".encode()) + life.number) % len(PORTS)]
    rendezvous = {"MASTER_ADDR": life.peers[0], "MASTER_PORT": str(port), "NODE_RANK": rank}
    # If the user has set one of these variables, copy the value to torchrun's `PET_` variable.
    # Skip a value with a colon, such as `env:NAME`: it might be a secret, which the decider cannot
    # read.
    overrides = {name: env[name] for name in rendezvous if name in env and ":" not in env[name]}
    return {
        **rendezvous,
        **{f"PET_{name}": value for name, value in (rendezvous | overrides).items()},
        "PET_NNODES": size,
        "RANK": rank,
        "WORLD_SIZE": size,
        "CLUSTER_RECONCILER_PEERS": ",".join(life.peers),
    }
