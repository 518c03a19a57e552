"""Keeps the import path that `actors.runtime.errors` had in version 0.1.0."""

from cluster_reconciler.actors.runtime.errors import (
    ClusterClosed,
    ClusterError,
    DrainIncomplete,
    DriverDied,
    LeftLease,
    NotConverged,
    RunLocked,
    StartFailed,
)

__all__ = [
    "ClusterClosed",
    "ClusterError",
    "DrainIncomplete",
    "DriverDied",
    "LeftLease",
    "NotConverged",
    "RunLocked",
    "StartFailed",
]
