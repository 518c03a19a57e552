"""Runs the decider: the driver actor, timers, tracing, the embedding API and the command line.

Every name of the package is imported when it is first asked for: a command that only reads a file
must not wait for the runtime.

Everything that connects the decider and the executors to a user or a host program belongs here.
Read `embedding/cluster.py` first, and then the package `driver`.
"""

lazy from cluster_reconciler.actors.embedding.cluster import Cluster
lazy from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
lazy from cluster_reconciler.actors.reports.status import (
    ClusterStatus,
    FailureNote,
    NodeStatus,
    StatusCounts,
)
lazy from cluster_reconciler.actors.runtime.errors import (
    ClusterClosed,
    ClusterError,
    DrainIncomplete,
    DriverDied,
    JobsFailed,
    LeftLease,
    NotConverged,
    NotFinished,
    RunLocked,
    StartFailed,
)
lazy from cluster_reconciler.decider import RetryPolicy
lazy from cluster_reconciler.messages import ShapeRefused

__all__ = [
    "Cluster",
    "ClusterClosed",
    "ClusterError",
    "ClusterEvent",
    "ClusterStatus",
    "DrainIncomplete",
    "DriverDied",
    "EventKind",
    "FailureNote",
    "JobsFailed",
    "LeftLease",
    "NodeStatus",
    "NotConverged",
    "NotFinished",
    "RetryPolicy",
    "RunLocked",
    "ShapeRefused",
    "StartFailed",
    "StatusCounts",
]
