"""Re-exports `decider.folding.observe` under its import path of version 0.1.0."""

from cluster_reconciler.decider.folding.observe import expire, is_overdue, observe, refusal

__all__ = ["expire", "is_overdue", "observe", "refusal"]
