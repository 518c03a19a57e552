"""Keeps the import path that `actors.system.clock` had in version 0.1.0."""

from cluster_reconciler.actors.system.clock import Clock, ManualClock, SystemClock

__all__ = ["Clock", "ManualClock", "SystemClock"]
