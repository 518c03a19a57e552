"""Chooses the rule that decides a node's next step.  Both planners ask here."""

from datetime import datetime

from cluster_reconciler.decider.addresses import decide_with_addresses
from cluster_reconciler.decider.changes import decide_rolling_update
from cluster_reconciler.decider.lives.rules import LifeRules
from cluster_reconciler.decider.node import reconcile_node
from cluster_reconciler.decider.plan import ExpandedShape, NodeDecision
from cluster_reconciler.decider.state import ClusterState, ManagedNode
from cluster_reconciler.decider.steps import NOTHING, decide_to_add_node
from cluster_reconciler.decider.versions import with_applied_version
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
    shape = desired.shape
    if life_rules is not None:
        decision = life_rules.decide(node_id)
    elif node is None:
        decision = NOTHING if spec is None else decide_to_add_node(spec)
    elif node_id in desired.paced:
        decision = decide_rolling_update(node, observed, desired, now)
    elif node.record.group_id in desired.references or node.record.group_id in shape.versions:
        decision = decide_with_addresses(node, observed, desired, now)
    else:
        decision = reconcile_node(node, spec, now)
    return with_applied_version(decision, shape) if shape.versions else decision
