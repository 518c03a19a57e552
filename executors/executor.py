"""Re-exports `Executors` under its import path of version 0.1.0."""

from cluster_reconciler.executors.operations.executor import Executors

__all__ = ["Executors"]
