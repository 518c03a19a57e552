"""Keeps the import path that `actors.testing.world` had in version 0.1.0."""

from cluster_reconciler.actors.testing.world import SteppingWorld

__all__ = ["SteppingWorld"]
