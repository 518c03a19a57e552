"""Keeps the import path that `actors.driver.guard` had in version 0.1.0."""

from cluster_reconciler.actors.driver.guard import InvariantBroken, InvariantGuard

__all__ = ["InvariantBroken", "InvariantGuard"]
