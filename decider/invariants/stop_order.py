"""Checks of a plan for the nodes that stop after those that name them."""

from datetime import datetime

from cluster_reconciler.decider.plan import Dispatch, ReconcilePlan
from cluster_reconciler.decider.retry import END_OF_TIME
from cluster_reconciler.decider.state import ClusterState
from cluster_reconciler.decider.stop_order import (
    STOPS,
    Unit,
    awaited_until,
    others_named,
    stopping_since,
    unit_of,
)
from cluster_reconciler.messages import LogicalNodeId


def check_stop_order(
    observed: ClusterState, now: datetime, plan: ReconcilePlan
) -> tuple[set[LogicalNodeId], list[tuple[datetime, LogicalNodeId]]]:
    """Returns the nodes whose stop must wait, and the moments at which such waits end."""
    nodes = observed.nodes
    ends = [(at, n) for n, node in nodes.items() if (at := awaited_until(node, observed, now))]
    named = {name for _, node_id in ends for name in others_named(nodes[node_id])}
    held = {unit_of(nodes[name]) for name in named & nodes.keys()}
    waiting = set()
    if held and _can_end(observed, held):
        waiting = {n for n, node in nodes.items() if unit_of(node) in held and stopping_since(node)}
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


def _can_end(observed: ClusterState, left: set[Unit]) -> bool:
    """Whether these units can stop one after another."""
    nodes = observed.nodes
    members = [node for node in nodes.values() if unit_of(node) in left]
    pairs = {
        (unit_of(m), unit_of(nodes[n])) for m in members for n in others_named(m) if n in nodes
    }
    while free := left - {then for first, then in pairs if first in left}:
        left = left - free
    return not left
