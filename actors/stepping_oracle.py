"""The documented import path of a test's checks for leaked machines."""

from cluster_reconciler.actors.testing.oracle import accounted, check_machines, check_world

__all__ = ["accounted", "check_machines", "check_world"]
