"""Re-exports `check_node` under its import path of version 0.1.0."""

from cluster_reconciler.decider.invariants.node import check_node

__all__ = ["check_node"]
