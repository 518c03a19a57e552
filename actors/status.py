"""Keeps the import path that `actors.reports.status` had in version 0.1.0."""

from cluster_reconciler.actors.reports.status import (
    ClusterStatus,
    FailureNote,
    NodeStatus,
    StatusCounts,
)

__all__ = ["ClusterStatus", "FailureNote", "NodeStatus", "StatusCounts"]
