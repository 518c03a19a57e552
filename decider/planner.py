"""Computes one plan from the observed state and the desired state.

It changes neither, and the same input always gives the same plan.  It does not know which event led
to the cycle.

Each node decides for itself (`node.py`).  Three things concern several nodes and are done here:
inserting and removing nodes, handing out attempt ids in order of node ids, and the limits of
providers (`limits.py`) and of the budget (`budget.py`).  For nodes that name other nodes see
`addresses.py` and `stop_order.py`, and for `max_unavailable` and restarts `changes.py`.  Groups
with a lifecycle have rules in `lives/`.

`incremental.py` makes the same plan and looks only at what has changed.
"""

from datetime import datetime
from operator import attrgetter

from msgspec.structs import replace

from cluster_reconciler.decider.budget import HourlyBudget, price_asked
from cluster_reconciler.decider.changes import min_healthy_time_end, unavailable_nodes_by_group
from cluster_reconciler.decider.limits import (
    CALLS,
    CHANGES,
    Buyer,
    ConcurrencyLimitKey,
    Turn,
    assign_providers,
    budget_queue_key,
    concurrency_limit_of,
    occupied_concurrency_limits,
    queue_sort_key,
    rental_sort_key,
    slot_limit,
    spec_for_concurrency_limit,
    usable_slots,
)
from cluster_reconciler.decider.lives.backlog import with_free_capacity
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.lives.rules import LifeRules
from cluster_reconciler.decider.pace import assign_trials, free_turns
from cluster_reconciler.decider.plan import (
    Dispatch,
    ExpandedShape,
    Insert,
    NodeAction,
    NodeDecision,
    ReconcilePlan,
    Restart,
    expand_shape,
)
from cluster_reconciler.decider.retry import END_OF_TIME
from cluster_reconciler.decider.rule_choice import decide_next_step
from cluster_reconciler.decider.state import ACTIVE, ATTEMPT_ID_MAX, ClusterState
from cluster_reconciler.decider.stop_order import StopOrder
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeAttemptId, NodeGroupId

_NODE = attrgetter("node")


def reconcile(
    observed: ClusterState, desired: ClusterShape | ExpandedShape, now: datetime
) -> ReconcilePlan:
    """Return the next step of every node.  Raises ShapeError when the shape is invalid."""
    expanded = desired if isinstance(desired, ExpandedShape) else expand_shape(desired)
    groups = GroupCounts.of(observed, expanded, now)
    observed, room_changes_at = with_free_capacity(observed, expanded, groups, now)
    decisions = _apply_stop_order(_decide_all_nodes(observed, expanded, groups, now), observed, now)
    decisions.append(NodeDecision(None, room_changes_at))
    admitted, held_back = _apply_limits(decisions, observed, expanded, now)
    admitted = assign_trials(admitted, observed, expanded)
    actions, exhausted = assign_attempt_ids(
        assign_providers(admitted, observed, expanded), observed.next_attempt_id
    )
    return ReconcilePlan(
        actions=tuple(actions),
        observed_generation=expanded.shape.generation,
        requeue_at=min((d.requeue_at for d in decisions if d.requeue_at is not None), default=None),
        held_back=tuple(sorted(held_back)),
        allocator_exhausted=exhausted,
    )


def _decide_all_nodes(
    observed: ClusterState, expanded: ExpandedShape, groups: GroupCounts, now: datetime
) -> list[NodeDecision]:
    """Return the next steps of all desired and existing nodes, before limits are applied.  Nodes
    that already run as desired may be left out.
    """
    nodes = observed.nodes
    specs = expanded.nodes
    life_rules = LifeRules(observed, expanded, groups, now)
    depend_on_others = set(expanded.shape.restarts)
    for group in (*expanded.references, *expanded.shape.versions, *expanded.min_healthy_time):
        depend_on_others.update(expanded.members[group])
    missing = 0
    decisions = []
    for node_id, spec in specs.items():
        node = nodes.get(node_id)
        if node is None:
            missing += 1
        elif (
            # Skip nodes that already run as desired, which most do.  This condition inlines
            # `is_steady`, because calling it would cost more than the comparisons.
            node.pending is None
            and node.missing is None
            and (record := node.record).desired is spec
            and record.ready
            and node.intent is ACTIVE
            and node.life is None
            and not node.trial_time
            and not (depend_on_others and node_id in depend_on_others)
        ):
            continue
        rules = life_rules if node_id in groups else None
        decisions.append(
            decide_next_step(node_id, node, spec, observed, expanded, now, life_rules=rules)
        )
        if node_id in expanded.paced:
            decisions.append(
                NodeDecision(None, min_healthy_time_end(node, observed, expanded, now))
            )
    if len(specs) - missing < len(nodes):
        for node_id in nodes.keys() - specs:
            rules = life_rules if node_id in groups else None
            node = nodes[node_id]
            decisions.append(
                decide_next_step(node_id, node, None, observed, expanded, now, life_rules=rules)
            )
    return decisions


def _apply_stop_order(
    decisions: list[NodeDecision], observed: ClusterState, now: datetime
) -> list[NodeDecision]:
    """Adjust the decisions so that clients stop before the servers whose addresses they use.

    A decision to stop a server too early becomes a decision to wait.  Extra decisions are appended
    that wake the reconciler when those waits time out.
    """
    if not decisions or not (order := StopOrder.of(observed, now)).until:
        return decisions
    nodes = observed.nodes
    revised = [
        order.defer_early_stop(nodes[decision.action.node], decision)
        if type(decision.action) is Dispatch
        else decision
        for decision in decisions
    ]
    return revised + [NodeDecision(None, at) for at in order.until.values() if at < END_OF_TIME]


def _apply_limits(
    decisions: list[NodeDecision], observed: ClusterState, desired: ExpandedShape, now: datetime
) -> tuple[list[NodeAction], list[LogicalNodeId]]:
    """Apply the concurrency limits and the hourly budget.  Return the actions that may run now, and
    the nodes that must wait.
    """
    admitted: list[NodeAction] = []
    contenders: dict[ConcurrencyLimitKey, list[tuple[Turn, NodeAction]]] = {}
    purchases: list[tuple[Buyer, Turn, float, NodeAction]] = []
    for decision in decisions:
        action = decision.action
        if action is None:
            continue
        node = observed.nodes.get(action.node)
        price = node and node.quote and price_asked(action, node, desired.shape, observed.account)
        if node is not None and price:
            purchases.append((budget_queue_key(node), rental_sort_key(price, node), price, action))
        elif (
            gate := concurrency_limit_of(
                action, node, spec_for_concurrency_limit(action, node, desired)
            )
        ) is None:
            admitted.append(action)
        else:
            turn = queue_sort_key(gate, action.node, observed, desired)
            contenders.setdefault(gate, []).append((turn, action))
    if not contenders and not purchases:
        return admitted, []
    held_back: list[LogicalNodeId] = []
    occupied = count_occupied_slots(observed)
    down = unavailable_nodes_by_group(observed, desired, now)
    for gate, turns in contenders.items():
        group = NodeGroupId(gate.owner)
        free = (
            free_turns(group, down.get(group, ()), observed, desired)
            if gate.limit is CHANGES
            else slot_limit(gate, desired, observed.next_attempt_id) - occupied.get(gate, 0)
        )
        slots = usable_slots(max(free, 0), gate, observed)
        turns.sort(key=lambda contender: contender[0])
        admitted.extend(action for _, action in turns[:slots])
        held_back.extend(action.node for _, action in turns[slots:])
        occupied[gate] = occupied.get(gate, 0) + len(turns[:slots])
    if purchases:
        hourly_budget = HourlyBudget(observed.account, desired)
        purchases.sort(key=lambda purchase: purchase[:2])
        for (group, provider), _, price, action in purchases:
            gate = ConcurrencyLimitKey(CALLS, provider)
            limit = slot_limit(gate, desired, observed.next_attempt_id)
            if occupied.get(gate, 0) < limit and hourly_budget.try_reserve(group, price):
                occupied[gate] = occupied.get(gate, 0) + 1
                admitted.append(action)
            else:
                held_back.append(action.node)
    return admitted, held_back


def count_occupied_slots(observed: ClusterState) -> dict[ConcurrencyLimitKey, int]:
    """Return how many slots are taken under each concurrency limit."""
    counts: dict[ConcurrencyLimitKey, int] = {}
    for node in observed.nodes.values():
        if node.pending is not None or node.under_repair or node.life is not None:
            for gate in occupied_concurrency_limits(node):
                counts[gate] = counts.get(gate, 0) + 1
    return counts


def assign_attempt_ids(
    actions: list[NodeAction], next_attempt_id: NodeAttemptId
) -> tuple[list[NodeAction], bool]:
    """Sort the actions by node, and give a unique attempt id to each that adds or restarts a node.

    The ids count up from `next_attempt_id`.  Return `(actions, exhausted)`.  `exhausted` is True if
    the ids reached their maximum, so that some of those actions had to be dropped.
    """
    numbered: list[NodeAction] = []
    exhausted = False
    for action in sorted(actions, key=_NODE) if len(actions) > 1 else actions:
        if type(action) is not Insert and type(action) is not Restart:
            numbered.append(action)
        elif next_attempt_id >= ATTEMPT_ID_MAX:
            # The attempt ids have run out: the next one would not fit in 64 bits.
            exhausted = True
        else:
            attempt, next_attempt_id = next_attempt_id, NodeAttemptId(next_attempt_id + 1)
            if type(action) is Insert:
                numbered.append(replace(action, attempt=attempt))
            else:
                numbered.append(replace(action, new_attempt=attempt))
    return numbered, exhausted
