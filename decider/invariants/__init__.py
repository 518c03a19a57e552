"""Checks of what must always hold of a node, a state, a step and a plan.

Read `node.py` first, which checks one node.  `change.py` checks a node's transitions.
"""

from cluster_reconciler.decider.invariants.change import check_change
from cluster_reconciler.decider.invariants.node import check_node
from cluster_reconciler.decider.invariants.state import (
    check_converged,
    check_dispatch,
    check_plan,
    check_state,
    check_step,
)

__all__ = [
    "check_change",
    "check_converged",
    "check_dispatch",
    "check_node",
    "check_plan",
    "check_state",
    "check_step",
]
