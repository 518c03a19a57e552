"""Re-exports `check_change` under its import path of version 0.1.0."""

from cluster_reconciler.decider.invariants.change import check_change

__all__ = ["check_change"]
