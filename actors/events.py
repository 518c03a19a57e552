"""Keeps the import path that `actors.reports.events` had in version 0.1.0."""

from cluster_reconciler.actors.reports.events import ClusterChanges, ClusterEvent, EventKind

__all__ = ["ClusterChanges", "ClusterEvent", "EventKind"]
