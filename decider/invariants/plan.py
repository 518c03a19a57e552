"""Checks of a plan against the state and the shape that it was made from.

They follow from the rules and never ask the decider.  Each action must be allowed by its node's
facts, and each node without an action must have something to wait for.
"""

from collections.abc import Iterator
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.decider.invariants.addresses import check_addresses
from cluster_reconciler.decider.invariants.limits import (
    check_hourly_budget,
    check_limits,
    is_lost_node_to_replace,
    is_search_only,
    would_start_paying,
)
from cluster_reconciler.decider.invariants.lives import check_lives, nodes_with_lives
from cluster_reconciler.decider.invariants.node import describe_node_state
from cluster_reconciler.decider.invariants.paced import RollingUpdateChecker
from cluster_reconciler.decider.plan import (
    BeginDelete,
    Dispatch,
    ExpandedShape,
    Insert,
    MarkDestroyed,
    NodeAction,
    Reap,
    ReconcilePlan,
    Restart,
)
from cluster_reconciler.decider.retry import END_OF_TIME
from cluster_reconciler.decider.state import ATTEMPT_ID_MAX, ClusterState, ManagedNode
from cluster_reconciler.decider.stop_order import (
    STOPS,
    Unit,
    peer_wait_deadline,
    referenced_peers,
    stop_unit_of,
    stopping_since,
)
from cluster_reconciler.decider.versions import has_old_version
from cluster_reconciler.messages import (
    BootstrapConvergenceObserved,
    BootstrapSessionSpec,
    CancelBootstrap,
    CreateLease,
    DestroyLease,
    FetchOutputs,
    LogicalNodeId,
    LogicalNodeSpec,
    LookupEndpoint,
    NodeIntent,
    NodeManagerCommand,
    NodeStage,
    OperationId,
    OperationKind,
    PlannedEffect,
    StartBootstrap,
    StopCommand,
)

KIND_OF: dict[type, OperationKind] = {
    CreateLease: OperationKind.CREATE_LEASE,
    LookupEndpoint: OperationKind.LOOKUP_ENDPOINT,
    StartBootstrap: OperationKind.START_BOOTSTRAP,
    BootstrapConvergenceObserved: OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED,
    CancelBootstrap: OperationKind.CANCEL_BOOTSTRAP,
    DestroyLease: OperationKind.DESTROY_LEASE,
    StopCommand: OperationKind.STOP_COMMAND,
    FetchOutputs: OperationKind.FETCH_OUTPUTS,
}
"""Maps each class of provider command to its `OperationKind`."""


def check_actions(
    observed: ClusterState, desired: ExpandedShape, now: datetime, plan: ReconcilePlan
) -> None:
    """Check that every action in the plan is allowed, and that every node without an action has a
    reason to wait.
    """
    planned, generation = plan.observed_generation, desired.shape.generation
    assert planned == generation, f"the plan is of generation {planned}, the shape of {generation}"
    _check_one_action_each(plan)
    buying = check_hourly_budget(observed, desired, now, plan)
    last, stops = _check_stop_order(observed, now, plan)
    if lives := nodes_with_lives(observed, desired):
        check_lives(observed, desired, now, plan)
        held_back = tuple(
            n
            for n in plan.held_back
            if n not in lives or _waits_at_call_or_repair_limit(n, observed)
        )
        plan = replace(plan, held_back=held_back)
        desired = replace(desired, paced={n: g for n, g in desired.paced.items() if n not in lives})
    paced = RollingUpdateChecker(observed, desired, now)
    paced.check(replace(plan, actions=tuple(a for a in plan.actions if a.node not in lives)))
    skipped = paced.exempt_from_address_checks() | lives
    active = {n: node for n, node in observed.nodes.items() if node.intent is NodeIntent.ACTIVE}
    old = {n for n in active.keys() - paced.outdated - lives if has_old_version(active[n], desired)}
    ending, waiting = check_addresses(observed, desired, plan, skipped | old)
    ending |= old
    if paced.outdated:
        observed, desired, plan = paced.without_rolling_updates(plan)
    # A node must end if its version or a peer's address has since changed.  Remove such nodes
    # from `desired`, so that the checks below expect their deletion.
    if ending:
        staying = {n: spec for n, spec in desired.nodes.items() if n not in ending}
        desired = replace(desired, nodes=staying)
    for action in plan.actions:
        if action.node not in lives:
            _check_action(observed, desired, now, action)
    _check_new_attempt_ids(observed, plan)
    _check_nodes_without_action(observed, desired, now, plan, waiting | last | lives)
    others = tuple(action for action in plan.actions if action.node not in buying)
    held_back = tuple(node_id for node_id in plan.held_back if node_id not in buying)
    check_limits(observed, desired, replace(plan, actions=others, held_back=held_back))
    _check_wake_time(observed, desired, now, plan, paced.trials + stops, lives)


def _waits_at_call_or_repair_limit(node_id: LogicalNodeId, observed: ClusterState) -> bool:
    """Return whether a limit on concurrent provider calls or repairs is what delays this node.

    The other possible causes are its group's `parallel` setting and a rolling update.
    """
    node = observed.nodes.get(node_id)
    if node is None or _is_destroyed(node):
        return False
    return not node.record.ready or node.missing is not None


def _check_one_action_each(plan: ReconcilePlan) -> None:
    """Check that the plan has at most one action per node, in order of node ids."""
    ids = [action.node for action in plan.actions]
    assert ids == sorted(set(ids)), f"actions are not one for each node, in order: {ids}"
    held_back = list(plan.held_back)
    assert held_back == sorted(set(held_back)), (
        f"held back are not distinct nodes, in order: {held_back}"
    )
    both = set(ids) & set(held_back)
    assert not both, f"act and are held back: {sorted(both)}"


# -- nodes with an action --------------------------------------------------------------------------


def _check_action(
    observed: ClusterState, desired: ExpandedShape, now: datetime, action: NodeAction
) -> None:
    """Assert that the node's current state allows this planned action, such as a restart."""
    node_id = action.node
    node, spec = observed.nodes.get(node_id), desired.nodes.get(node_id)
    if isinstance(action, Insert):
        assert node is None, f"{node_id}: Insert, but the node exists"
        _check_latest_spec(action, spec)
        return
    assert node is not None, f"{node_id}: no node exists for {action}"
    meant = (
        action.effect.operation.attempt if isinstance(action, Dispatch) else action.expected_attempt
    )
    assert meant == node.attempt, f"{node_id}: meant attempt {meant}, found {node.attempt}"
    if isinstance(action, BeginDelete):
        assert _must_be_deleted(node, spec), (
            f"{node_id}: BeginDelete of a wanted node; {describe_node_state(node)}"
        )
    elif isinstance(action, MarkDestroyed):
        gone = _is_cleaned_up(node) and node.pending is None
        assert gone, f"{node_id}: MarkDestroyed, not cleaned up; {describe_node_state(node)}"
    elif isinstance(action, Reap):
        assert _is_destroyed(node), f"{node_id}: Reap before destroyed; {describe_node_state(node)}"
        assert spec is None, f"{node_id}: Reap of a desired node"
    elif isinstance(action, Restart):
        assert _is_destroyed(node), (
            f"{node_id}: Restart before destroyed; {describe_node_state(node)}"
        )
        assert spec is not None, f"{node_id}: Restart of an undesired node"
        _check_latest_spec(action, spec)
        due = node.retry.restart_at
        assert not _is_in_future(due, now), f"{node_id}: Restart at {now}, not due before {due}"
    else:
        assert isinstance(action, Dispatch), f"{node_id}: has no lives, found {action}"
        assert not _must_be_deleted(node, spec), f"{node_id}: an effect, expected BeginDelete"
        _check_dispatch(node_id, node, now, action.effect)


def _check_latest_spec(action: Insert | Restart, spec: LogicalNodeSpec | None) -> None:
    """Assert that an action which adds or restarts a node uses `spec`, its latest configuration."""
    name = f"{action.node}: {type(action).__name__}"
    assert action.desired == spec, f"{name} with an older spec {action.desired}"


def _check_dispatch(
    node_id: LogicalNodeId, node: ManagedNode, now: datetime, effect: PlannedEffect
) -> None:
    """Assert that the planned provider call `effect` is due, and is the node's correct next one."""
    command, name = effect.command, type(effect.command).__name__
    assert node.pending is None, f"{node_id}: {name} while {node.pending} is out"
    following = OperationId(node.attempt, node.next_operation_sequence)
    assert effect.operation == following, f"{node_id}: {effect.operation}, next is {following}"
    due = node.retry.next_effect_at
    assert not _is_in_future(due, now), f"{node_id}: an effect before {due}, at {now}"
    message = f"{node_id}: {name} (adopt only: {is_search_only(command)}) is not allowed"
    if node.intent is NodeIntent.DELETING:
        _check_cleanup_order(node, command, now, message)
    else:
        assert _is_next_call_while_active(node, command), (
            f"{message} while active; {describe_node_state(node)}"
        )
    # Make the peer addresses equal on both sides of the comparison below, because
    # `check_addresses` already checks them.
    if isinstance(command, StartBootstrap):
        node = replace(node, addresses=command.session.addresses)
    if isinstance(command, CreateLease):
        # Leave the price out of the comparison below, because `check_hourly_budget` checks it.
        command = replace(command, price_max=0.0)
    expected = [filled for filled in _possible_commands(node) if type(filled) is type(command)]
    assert command in expected, f"{node_id}: expected {expected}, found {command}"


def _check_cleanup_order(
    node: ManagedNode, command: NodeManagerCommand, now: datetime, message: str
) -> None:
    """Check that `command` is the correct next step in deleting the node.  Its startup must be
    cancelled before its machine is destroyed.
    """
    assert _is_next_call_while_deleting(node, command, now), (
        f"{message} while deleting; {describe_node_state(node)}"
    )


def _is_next_call_while_active(node: ManagedNode, command: NodeManagerCommand) -> bool:
    """Return whether `command` is the right next provider call for a starting or running node."""
    record = node.record
    if is_search_only(command):
        return False
    if _needs_existence_check(node):
        return isinstance(command, LookupEndpoint)
    if record.ready:
        return False
    if isinstance(command, CreateLease):
        return record.lease is None
    if isinstance(command, LookupEndpoint):
        return record.lease is not None and record.connection is None
    if isinstance(command, StartBootstrap):
        return record.connection is not None and record.bootstrap is None
    hands_over = isinstance(command, BootstrapConvergenceObserved)
    return hands_over and node.active_bootstrap is not None and record.swactor is not None


def _needs_existence_check(node: ManagedNode) -> bool:
    """Return whether the next step is to ask the provider if the node's machine still exists.

    That is so if the node has been reported missing, and is either ready or waiting to join the
    cluster.
    """
    waits = node.active_bootstrap is not None and node.record.swactor is None
    return node.missing is not None and (node.record.ready or waits)


def _is_next_call_while_deleting(
    node: ManagedNode, command: NodeManagerCommand, now: datetime
) -> bool:
    """Return whether `command` is the provider call that should come next in deleting the node.

    The order is:

    - if an earlier call has an unknown outcome, look for what it may have created;
    - cancel the node's startup, unless that has kept failing until its deadline;
    - destroy the machine.
    """
    record, unsure = node.record, node.retry.ambiguous_operation is not None
    if record.lease is None:
        return isinstance(command, CreateLease) and command.adopt_only and unsure
    gave_way = node.cancel_failures > 0 and not _is_in_future(node.cancel_deadline, now)
    if gave_way or not (unsure or node.active_bootstrap is not None):
        return isinstance(command, DestroyLease)
    if unsure:
        return isinstance(command, StartBootstrap) and command.adopt_only
    return isinstance(command, CancelBootstrap)


def _possible_commands(node: ManagedNode) -> list[NodeManagerCommand]:
    """Return every provider command that can be built from the node's current state."""
    record, session = node.record, node.active_bootstrap
    adopt_only = node.intent is NodeIntent.DELETING
    filled: list[NodeManagerCommand] = [CreateLease(record.desired, adopt_only)]
    if record.lease is not None:
        filled += [LookupEndpoint(record.lease), DestroyLease(record.lease.handle)]
        if record.connection is not None:
            boot, join = record.desired.boot, record.desired.swarm_join
            identity = (record.run_id, record.logical_node_id, record.lease.lease_id)
            boot = replace(boot, env=boot.env | dict(node.addresses))
            start = BootstrapSessionSpec(*identity, record.connection, boot, join, node.addresses)
            start = replace(start, plain_values=node.version.variables)
            filled.append(StartBootstrap(start, adopt_only))
    if session is not None:
        filled.append(CancelBootstrap(session))
        if record.swactor is not None:
            filled.append(BootstrapConvergenceObserved(session, record.swactor.swactor_id))
    return filled


# -- nodes without an action -----------------------------------------------------------------------


def _check_nodes_without_action(
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
    plan: ReconcilePlan,
    waiting: set[LogicalNodeId],
) -> None:
    """Check that every node without an action has a reason to wait.  Skip those in `waiting`."""
    acting, held_back = {action.node for action in plan.actions}, set(plan.held_back)
    starved = []
    for node_id in sorted(desired.nodes.keys() - observed.nodes.keys() - acting - waiting):
        assert plan.allocator_exhausted, f"{node_id}: desired only, expected Insert, found nothing"
        starved.append(node_id)
    for node_id, node in observed.nodes.items():
        if node_id in acting or node_id in waiting:
            continue
        due = _is_destroyed(node) and not _is_in_future(node.retry.restart_at, now)
        if plan.allocator_exhausted and due and node_id in desired.nodes:
            starved.append(node_id)
            continue
        _check_reason_to_wait(
            node_id, node, desired.nodes.get(node_id), now, held=node_id in held_back
        )
    unknown = held_back - observed.nodes.keys()
    assert not unknown, f"held back, but unknown: {sorted(unknown)}"
    if plan.allocator_exhausted:
        assert starved or desired.lives, "no attempt id is left, and no node needs one"


def _check_reason_to_wait(
    node_id: LogicalNodeId,
    node: ManagedNode,
    spec: LogicalNodeSpec | None,
    now: datetime,
    *,
    held: bool,
) -> None:
    """Assert that a node for which nothing is planned has a reason to wait, such as a backoff.

    `held` says that the plan lists the node as delayed by a concurrency limit.
    """
    prefix = f"{node_id}: found no action, expected"
    if held and is_lost_node_to_replace(node, spec):
        return
    assert not _must_be_deleted(node, spec), f"{prefix} BeginDelete; {describe_node_state(node)}"
    if _is_destroyed(node):
        assert spec is not None, f"{prefix} Reap"
        due = node.retry.restart_at
        assert _is_in_future(due, now), f"{prefix} Restart, due since {due}"
        reason: str | None = "destroyed"
    elif node.pending is not None:
        reason = "an operation is pending"
    elif _is_cleaned_up(node):
        raise AssertionError(f"{prefix} MarkDestroyed; {describe_node_state(node)}")
    elif _is_in_future(node.retry.next_effect_at, now):
        reason = "backing off"
    elif node.intent is NodeIntent.ACTIVE and _needs_existence_check(node):
        reason = None
    elif node.record.ready:
        reason = "ready"
    else:
        running = node.active_bootstrap is not None and node.intent is NodeIntent.ACTIVE
        hands_over = running and node.record.swactor is not None
        assert not hands_over, f"{prefix} a hand-over, which no limit holds back"
        reason = "awaiting its join" if running else None
    if held:
        assert reason is None, f"{node_id}: held back, but {reason}"
    else:
        assert reason is not None, f"{prefix} an effect; {describe_node_state(node)}"


def _check_new_attempt_ids(observed: ClusterState, plan: ReconcilePlan) -> None:
    """Assert that the plan numbers its new attempts consecutively, from the next unused id."""
    allocated = [
        action.attempt if isinstance(action, Insert) else action.new_attempt
        for action in plan.actions
        if isinstance(action, Insert | Restart)
    ]
    first = observed.next_attempt_id
    following = first + len(allocated)
    assert allocated == list(range(first, following)), f"attempt ids {allocated}, from {first} on"
    assert following <= ATTEMPT_ID_MAX, f"attempt ids beyond the end: {allocated}"
    if plan.allocator_exhausted:
        assert following >= ATTEMPT_ID_MAX, f"allocator_exhausted, but id {following} is free"


def _must_be_deleted(node: ManagedNode, spec: LogicalNodeSpec | None) -> bool:
    """Return whether the deletion of an active node must begin, because the node is no longer
    desired, its spec has changed, or it has failed.
    """
    failed = node.record.failed_at is not None
    return node.intent is NodeIntent.ACTIVE and (node.record.desired != spec or failed)


def _is_destroyed(node: ManagedNode) -> bool:
    return node.record.stage is NodeStage.DESTROYED


def _is_cleaned_up(node: ManagedNode) -> bool:
    """Return whether the cleanup is complete but the node is not yet marked as destroyed."""
    left = (node.record.lease, node.active_bootstrap, node.retry.ambiguous_operation)
    deleting = node.intent is NodeIntent.DELETING and not _is_destroyed(node)
    return deleting and left == (None, None, None)


def _is_in_future(deadline: datetime | None, now: datetime) -> bool:
    return deadline is not None and deadline > now


# -- the plan's wake-up time -----------------------------------------------------------------------


def _check_wake_time(
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
    plan: ReconcilePlan,
    trials: list[tuple[datetime, LogicalNodeId]],
    lives: set[LogicalNodeId],
) -> None:
    """Assert that the plan asks to wake up (`requeue_at`) at the earliest deadline of any node.

    That deadline may already have passed, since queued results are handled before timeouts.

    Args:
        trials: extra deadlines, from rolling updates and from nodes that wait to stop.
        lives: the nodes with `Lifecycle` settings, such as jobs.  Not all their deadlines are known
            here, so an earlier wake-up is accepted if there are any such nodes.
    """
    waits = [
        (deadline, node_id)
        for node_id, node in observed.nodes.items()
        if node_id not in lives
        for deadline in _node_deadlines(node, desired.nodes.get(node_id), now)
    ]
    waiting = (lives & observed.nodes.keys()) - {action.node for action in plan.actions}
    waits += [(pending.deadline, n) for n in waiting if (pending := observed.nodes[n].pending)]
    asking = {
        *plan.held_back,
        *(action.node for action in plan.actions if isinstance(action, Dispatch)),
    }
    buyers = (
        observed.nodes[n] for n in asking - lives if would_start_paying(observed.nodes[n], now)
    )
    waits += [(node.quote.until, node.record.logical_node_id) for node in buyers if node.quote]
    # The nodes in `lives` have deadlines that are missing from `waits`, such as backoffs.  Assume
    # that the plan's own wake-up time is one of those deadlines.
    if lives and plan.requeue_at is not None:
        waits.append((plan.requeue_at, min(lives)))
    expected, who = min(waits + trials, default=(None, "no node waits"))
    assert plan.requeue_at == expected, f"{who}: requeue at {plan.requeue_at}, expected {expected}"


def _node_deadlines(
    node: ManagedNode, spec: LogicalNodeSpec | None, now: datetime
) -> Iterator[datetime]:
    """Yield the deadlines at which the node may need another step."""
    if _must_be_deleted(node, spec):
        if is_lost_node_to_replace(node, spec) and node.pending is not None:
            yield node.pending.deadline
        return
    waits: list[datetime | None] = []
    if _is_destroyed(node):
        waits = [node.retry.restart_at] if spec is not None else []
    elif node.pending is not None:
        yield node.pending.deadline
    elif not _is_cleaned_up(node):
        waits = [node.retry.next_effect_at]
    yield from (wait for wait in waits if wait is not None and wait > now)
    if node.progress is not None and node.active_bootstrap is not None:
        yield node.progress.deadline


def _check_stop_order(
    observed: ClusterState, now: datetime, plan: ReconcilePlan
) -> tuple[set[LogicalNodeId], list[tuple[datetime, LogicalNodeId]]]:
    """Check that no node stops before the nodes that use its address.

    Return the nodes whose stop must wait, and the times at which those waits end.
    """
    nodes = observed.nodes
    ends = [(at, n) for n, node in nodes.items() if (at := peer_wait_deadline(node, observed, now))]
    named = {name for _, node_id in ends for name in referenced_peers(nodes[node_id])}
    waiting_units = {stop_unit_of(nodes[name]) for name in named & nodes.keys()}
    waiting = set()
    if waiting_units and _can_stop_without_deadlock(observed, waiting_units):
        waiting = {
            n
            for n, node in nodes.items()
            if stop_unit_of(node) in waiting_units and stopping_since(node)
        }
    for action in plan.actions:
        is_stop = isinstance(action, Dispatch) and type(action.effect.command) in STOPS
        assert not (is_stop and action.node in waiting), (
            f"{action.node}: stops before a node that names it"
        )
    limited = [(at, node_id) for at, node_id in ends if at < END_OF_TIME]
    if limited:
        at, node_id = min(limited)
        is_due = plan.requeue_at is not None and plan.requeue_at <= at
        assert is_due, f"{node_id}: is awaited beyond {at}"
    return waiting - set(plan.held_back), limited


def _can_stop_without_deadlock(observed: ClusterState, left: set[Unit]) -> bool:
    """Return whether everything in `left` can be stopped without a deadlock.

    Each element is a node, or a group of nodes that stop together.  It may stop only after the
    elements that use its address.
    """
    nodes = observed.nodes
    members = [node for node in nodes.values() if stop_unit_of(node) in left]
    pairs = {
        (stop_unit_of(m), stop_unit_of(nodes[n]))
        for m in members
        for n in referenced_peers(m)
        if n in nodes
    }
    while free := left - {then for first, then in pairs if first in left}:
        left = left - free
    return not left
