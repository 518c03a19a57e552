"""Declare groups of nodes; the reconciler makes real machines match, and keeps them so.

Each name is imported at its first use: commands that only read a file start faster.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

__all__ = [
    "BootSpec",
    "Cluster",
    "ClusterClosed",
    "ClusterError",
    "ClusterEvent",
    "ClusterShape",
    "ClusterStatus",
    "CommandAddress",
    "DesiredNodeShape",
    "DockerProvider",
    "DrainIncomplete",
    "DriverDied",
    "EventKind",
    "LeftLease",
    "Machine",
    "Machines",
    "MachinesProvider",
    "NodeStatus",
    "NotConverged",
    "ProcessProvider",
    "Provider",
    "ProviderError",
    "ProviderLimits",
    "ProviderMount",
    "ReadyCheck",
    "RetryPolicy",
    "RunLocked",
    "RunNodeGroupSpec",
    "ShapeRefused",
    "SshAddress",
    "SshProvider",
    "StartFailed",
]

if TYPE_CHECKING:
    from cluster_reconciler.actors import (
        Cluster,
        ClusterClosed,
        ClusterError,
        ClusterEvent,
        ClusterStatus,
        DrainIncomplete,
        DriverDied,
        EventKind,
        LeftLease,
        NodeStatus,
        NotConverged,
        RunLocked,
        StartFailed,
    )
    from cluster_reconciler.decider import RetryPolicy
    from cluster_reconciler.executors.machines import CommandAddress, Machine, Machines, SshAddress
    from cluster_reconciler.executors.provider import Provider, ProviderError
    from cluster_reconciler.executors.providers.docker import DockerProvider
    from cluster_reconciler.executors.providers.process import ProcessProvider
    from cluster_reconciler.executors.providers.remote import MachinesProvider, SshProvider
    from cluster_reconciler.messages import (
        BootSpec,
        ClusterShape,
        DesiredNodeShape,
        ProviderLimits,
        ProviderMount,
        ReadyCheck,
        RunNodeGroupSpec,
        ShapeRefused,
    )
else:  # Hidden from type checkers: with a `__getattr__`, they would accept any name.
    __getattr__, __dir__ = lazy_names(
        __name__,
        {
            "cluster_reconciler.actors": (
                "Cluster",
                "ClusterClosed",
                "ClusterError",
                "ClusterEvent",
                "ClusterStatus",
                "DrainIncomplete",
                "DriverDied",
                "EventKind",
                "LeftLease",
                "NodeStatus",
                "NotConverged",
                "RunLocked",
                "StartFailed",
            ),
            "cluster_reconciler.decider": ("RetryPolicy",),
            "cluster_reconciler.executors.machines": (
                "CommandAddress",
                "Machine",
                "Machines",
                "SshAddress",
            ),
            "cluster_reconciler.executors.provider": (
                "Provider",
                "ProviderError",
            ),
            "cluster_reconciler.executors.providers.docker": ("DockerProvider",),
            "cluster_reconciler.executors.providers.process": ("ProcessProvider",),
            "cluster_reconciler.executors.providers.remote": ("MachinesProvider", "SshProvider"),
            "cluster_reconciler.messages": (
                "BootSpec",
                "ClusterShape",
                "DesiredNodeShape",
                "ProviderLimits",
                "ProviderMount",
                "ReadyCheck",
                "RunNodeGroupSpec",
                "ShapeRefused",
            ),
        },
    )
