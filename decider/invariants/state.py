"""Checks the invariants of a cluster state, a state change, a plan and a dispatched operation.

Each check raises AssertionError with the node, what was expected and what was found.  Drivers run
the checks in tests, and when their caller asks for it.  See "What always holds" in docs/design.md.
"""

from collections.abc import Mapping
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.decider.convergence import is_converged
from cluster_reconciler.decider.invariants.addresses import must_be_replaced
from cluster_reconciler.decider.invariants.change import check_change
from cluster_reconciler.decider.invariants.limits import check_account, check_bill, is_search_only
from cluster_reconciler.decider.invariants.lives import nodes_with_lives, why_node_not_converged
from cluster_reconciler.decider.invariants.node import check_node
from cluster_reconciler.decider.invariants.plan import KIND_OF, check_actions
from cluster_reconciler.decider.lives.backlog import with_free_capacity
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.plan import ExpandedShape, ReconcilePlan
from cluster_reconciler.decider.planner import reconcile
from cluster_reconciler.decider.state import ClusterState, ManagedNode
from cluster_reconciler.decider.versions import has_old_version
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeAttemptId,
    NodeIntent,
    NodeObservation,
    OperationFailed,
    OperationSucceeded,
    PlannedEffect,
    StartBootstrap,
)


def check_state(state: ClusterState) -> None:
    """Check every node of the state, the uniqueness of attempt ids, and the cost totals."""
    owners: dict[NodeAttemptId, LogicalNodeId] = {}
    for node_id, node in state.nodes.items():
        check_node(node_id, node, state.next_attempt_id)
        other = owners.setdefault(node.attempt, node_id)
        assert other == node_id, f"{node_id}: shares attempt {node.attempt} with {other}"
        check_bill(node_id, node)
    check_account(state)


def check_step(before: ClusterState, after: ClusterState) -> None:
    """Assert that each changed node made one legal transition.

    Also assert that `next_attempt_id` and `observed_generation` have not decreased.
    """
    went = (before.next_attempt_id, after.next_attempt_id)
    assert went[0] <= went[1], f"the attempt allocator went back from {went[0]} to {went[1]}"
    seen = (before.observed_generation, after.observed_generation)
    assert seen[0] <= seen[1], f"observed_generation went back from {seen[0]} to {seen[1]}"
    for node_id in {**before.nodes, **after.nodes}:
        old, new = before.nodes.get(node_id), after.nodes.get(node_id)
        if new is not old:
            check_change(node_id, old, new, next_before=went[0], next_after=went[1])


def check_plan(
    observed: ClusterState, desired: ExpandedShape, now: datetime, plan: ReconcilePlan
) -> None:
    """Assert that the plan's actions are allowed, and that planning again gives the same plan."""
    nodes, specs = dict(observed.nodes), dict(desired.nodes)
    limits = dict(desired.shape.limits)
    again = reconcile(observed, desired, now)
    same = (observed.nodes, desired.nodes, desired.shape.limits) == (nodes, specs, limits)
    _check_inputs_unchanged(same)
    _check_same_plan(plan, again)
    if desired.provider_lists or observed.backlogs:
        observed, changes_at = with_free_capacity(
            observed, desired, GroupCounts.of(observed, desired, now), now
        )
        # `plan.requeue_at` can come from a provider's timer, such as the end of its `wait`.
        # `check_actions` knows only the nodes' deadlines, so recompute the time from those.
        if changes_at is not None:
            plan = replace(plan, requeue_at=reconcile(observed, desired, now).requeue_at)
    check_actions(observed, desired, now, plan)


def _check_inputs_unchanged(same: bool) -> None:
    """Assert `same`, which says that `reconcile` has left its arguments unchanged."""
    assert same, "reconcile has changed its input"


def _check_same_plan(plan: ReconcilePlan, again: ReconcilePlan) -> None:
    """Check that two plans made from the same input are equal."""
    assert again == plan, f"the same input gave two plans: {plan} and {again}"


def check_driver_is_only_writer(
    observed: ClusterState, put: Mapping[LogicalNodeId, ManagedNode]
) -> None:
    """Assert that the driver (the reconciler's main loop) is the only writer of the nodes' states.

    `put` has the object that the driver last stored for each node.  `observed` must contain exactly
    those objects.
    """
    for node_id in {**observed.nodes, **put}:
        actual, written = observed.nodes.get(node_id), put.get(node_id)
        assert actual is written, (
            f"{node_id}: changed by something other than the driver: {actual}, was {written}"
        )


def check_observation_is_current(
    node_id: LogicalNodeId, node: ManagedNode, attempt: NodeAttemptId, observation: NodeObservation
) -> None:
    """Assert that `observation` is not out of date for this node.

    A node gets a new attempt id each time it is replaced, and `attempt` must be the current id.  If
    the observation is the result of a provider call, the node must still be waiting for that call.
    """
    assert attempt == node.attempt, (
        f"{node_id}: news of attempt {attempt} folded into attempt {node.attempt}"
    )
    if isinstance(observation, OperationSucceeded | OperationFailed):
        pending = node.pending.id if node.pending is not None else None
        answered = observation.operation
        assert answered == pending, f"{node_id}: answered was {answered}, pending is {pending}"


def check_dispatch(observed: ClusterState, effect: PlannedEffect) -> None:
    """Check that a provider call is recorded as pending in its node's state before the call is
    submitted.
    """
    node = observed.nodes.get(effect.node)
    assert node is not None, f"{effect.node}: {effect.operation} for a node that does not exist"
    pending = node.pending
    assert pending is not None, f"{effect.node}: {effect.operation} is not recorded"
    assert pending.id == effect.operation, (
        f"{effect.node}: {pending.id} is recorded, submitted {effect.operation}"
    )
    command = effect.command
    adopt_only = is_search_only(command)
    recorded, submitted = (pending.kind, pending.adopt_only), (KIND_OF[type(command)], adopt_only)
    assert recorded == submitted, (
        f"{effect.node}: {effect.operation} is recorded as {recorded}, submitted as {submitted}"
    )
    if isinstance(command, StartBootstrap):
        given = command.session.addresses
        assert node.addresses == given, f"{effect.node}: the addresses {given} are not recorded"


def check_converged(observed: ClusterState, desired: ExpandedShape) -> None:
    """Check that `is_converged` is true exactly when nothing is left to do."""
    left = _why_not_converged(observed, desired)
    if is_converged(observed, desired):
        assert left is None, f"is_converged is true, but {left}"
    elif not nodes_with_lives(observed, desired):
        # This assertion holds only if no node has a `Lifecycle`, which every job has.  A queued job
        # can prevent convergence without `_why_not_converged` reporting it.
        assert left is not None, "is_converged is false, but every node is as desired"


def _why_not_converged(observed: ClusterState, desired: ExpandedShape) -> str | None:
    """Return the first difference between the state and the desired one, if any."""
    lives = nodes_with_lives(observed, desired)
    for node_id in sorted(lives):
        if why := why_node_not_converged(node_id, observed.nodes.get(node_id), desired):
            return why
    if absent := [n for n in desired.nodes if n not in observed.nodes and n not in lives]:
        return f"{absent[0]}: desired, and there is no node"
    plain = ((node_id, node) for node_id, node in observed.nodes.items() if node_id not in lives)
    for node_id, node in plain:
        record = node.record
        if node_id not in desired.nodes:
            return f"{node_id}: not desired, and at stage {record.stage}"
        if record.desired != desired.nodes[node_id] or has_old_version(node, desired):
            return f"{node_id}: of another spec"
        if node.intent is not NodeIntent.ACTIVE:
            return f"{node_id}: {node.intent}"
        if not record.ready:
            return f"{node_id}: not ready, at stage {record.stage}"
        if node.pending is not None:
            return f"{node_id}: {node.pending.id} is pending"
        if node.missing is not None:
            return f"{node_id}: its machine may be gone"
        if must_be_replaced(node, observed, desired):
            return f"{node_id}: it has an old address"
        if desired.shape.restarts.get(node_id) == node.attempt:
            return f"{node_id}: its restart was asked for"
    return None
