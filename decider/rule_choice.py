"""Chooses the rule that decides a node's next step.  Both planners ask here."""

from datetime import datetime

from cluster_reconciler.decider.addresses import decide_with_addresses
from cluster_reconciler.decider.changes import decide_rolling_update
from cluster_reconciler.decider.lives.rules import LifeRules
from cluster_reconciler.decider.node import reconcile_node
from cluster_reconciler.decider.plan import ExpandedShape, NodeDecision
from cluster_reconciler.decider.state import ClusterState, ManagedNode
from cluster_reconciler.decider.steps import NOTHING, decide_to_add_node
from cluster_reconciler.messages import LogicalNodeId, LogicalNodeSpec


def decide_next_step(
    node_id: LogicalNodeId,
    node: ManagedNode | None,
    spec: LogicalNodeSpec | None,
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
    *,
    life_rules: LifeRules | None,
) -> NodeDecision:
    """Return the node's next step, before any limit is applied.

    `node` and `spec` are its entries in `observed` and `desired`.  `life_rules` is given if either
    has a `Lifecycle`.
    """
    if life_rules is not None:
        return life_rules.decide(node_id)
    if node is None:
        return NOTHING if spec is None else decide_to_add_node(spec)
    if node_id in desired.paced:
        return decide_rolling_update(node, observed, desired, now)
    if node.record.group_id in desired.references:
        return decide_with_addresses(node, observed, desired, now)
    return reconcile_node(node, spec, now)
