"""Keeps the import path that `actors.testing.oracle` had in version 0.1.0."""

from cluster_reconciler.actors.testing.oracle import accounted, check_machines, check_world

__all__ = ["accounted", "check_machines", "check_world"]
