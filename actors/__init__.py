"""Runs the decider: the driver actor, timers, tracing, the embedding API and the command line.

Every name of the package is imported when it is first asked for: a command that only reads a file
must not wait for the runtime.

Everything that connects the decider and the executors to a user or a host program belongs here.
Read `embedding/cluster.py` first, and then the package `driver`.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

if TYPE_CHECKING:
    from cluster_reconciler.actors.embedding.cluster import Cluster as Cluster
    from cluster_reconciler.actors.reports.events import ClusterEvent as ClusterEvent
    from cluster_reconciler.actors.reports.events import EventKind as EventKind
    from cluster_reconciler.actors.reports.status import ClusterStatus as ClusterStatus
    from cluster_reconciler.actors.reports.status import FailureNote as FailureNote
    from cluster_reconciler.actors.reports.status import NodeStatus as NodeStatus
    from cluster_reconciler.actors.reports.status import StatusCounts as StatusCounts
    from cluster_reconciler.actors.runtime.errors import ClusterClosed as ClusterClosed
    from cluster_reconciler.actors.runtime.errors import ClusterError as ClusterError
    from cluster_reconciler.actors.runtime.errors import DrainIncomplete as DrainIncomplete
    from cluster_reconciler.actors.runtime.errors import DriverDied as DriverDied
    from cluster_reconciler.actors.runtime.errors import JobsFailed as JobsFailed
    from cluster_reconciler.actors.runtime.errors import LeftLease as LeftLease
    from cluster_reconciler.actors.runtime.errors import NotConverged as NotConverged
    from cluster_reconciler.actors.runtime.errors import NotFinished as NotFinished
    from cluster_reconciler.actors.runtime.errors import RunLocked as RunLocked
    from cluster_reconciler.actors.runtime.errors import StartFailed as StartFailed
    from cluster_reconciler.decider import RetryPolicy as RetryPolicy
    from cluster_reconciler.messages import ShapeRefused as ShapeRefused
# Hide the lazy imports from type checkers, which accept any name if they see `__getattr__`.
else:
    __getattr__, __dir__, __all__ = lazy_names(
        __name__,
        {
            "cluster_reconciler.actors.runtime.errors": (
                "ClusterClosed",
                "ClusterError",
                "DrainIncomplete",
                "DriverDied",
                "LeftLease",
                "NotConverged",
                "NotFinished",
                "JobsFailed",
                "RunLocked",
                "StartFailed",
            ),
            "cluster_reconciler.actors.reports.events": ("ClusterEvent", "EventKind"),
            "cluster_reconciler.actors.embedding.cluster": ("Cluster",),
            "cluster_reconciler.actors.reports.status": (
                "ClusterStatus",
                "FailureNote",
                "NodeStatus",
                "StatusCounts",
            ),
            "cluster_reconciler.decider": ("RetryPolicy",),
            "cluster_reconciler.messages": ("ShapeRefused",),
        },
    )
