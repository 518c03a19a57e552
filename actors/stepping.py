"""Keeps the import path that `actors.testing.cluster` had in version 0.1.0."""

from cluster_reconciler.actors.testing.cluster import (
    DEFAULT_START,
    InvariantBroken,
    Reentered,
    SteppingCluster,
)

__all__ = ["DEFAULT_START", "InvariantBroken", "Reentered", "SteppingCluster"]
