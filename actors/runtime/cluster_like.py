"""Defines `ClusterLike`, the type of a cluster in code that also runs on a test cluster."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from types import TracebackType
from typing import Protocol, Self

from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runtime.errors import LeftLease
from cluster_reconciler.actors.runtime.orders import LOST
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors.outages import UncheckedHost
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeGroupId


class ClusterLike(Protocol):
    """The methods that `Cluster` and `SteppingCluster` share.  `Cluster` documents the details.

    A newer method has a protocol of its own, so that programs' own classes still satisfy this one.
    """

    @property
    def shape(self) -> ClusterShape:
        """Return the desired shape."""

    @property
    def is_draining(self) -> bool:
        """Return whether the cluster has begun to remove all its nodes."""

    def update_desired(self, shape: ClusterShape, *, restart: bool = True) -> None:
        """Change the desired shape."""

    def scale(self, counts: Mapping[str, int] | None = None, /, **more: int) -> None:
        """Set the number of nodes of these groups."""

    def update_retry(self, policy: RetryPolicy) -> None:
        """Replace the policy for timeouts and retries."""

    def restart(
        self, nodes: str | Iterable[str], *, attempt: int | None = None, restarts: int | None = None
    ) -> bool:
        """Restart nodes or groups.  Return False if the request is late.

        A request or report with `attempt` is late if that attempt is over, `restarts` differs, the
        node is unknown or unwanted, or its job has succeeded.  It then changes nothing.
        """

    def stop_nodes(self, nodes: str | Iterable[str], *, attempt: int | None = None) -> bool:
        """Stop nodes or groups until `start_nodes` is called.

        Return False if the request is outdated, as when `attempt` is over (see `restart`).
        """

    def cancel(self, jobs: str | Iterable[str], *, attempt: int | None = None) -> bool:
        """Cancel the given jobs.  `start_nodes` undoes this.

        Return False if the request is outdated, as when `attempt` is over (see `restart`).
        """

    def start_nodes(self, nodes: str | Iterable[str]) -> None:
        """Start stopped or cancelled nodes or groups."""

    def report_ready(self, node: str, attempt: int, *, restarts: int | None = None) -> bool:
        """Declare a node ready, in a cluster where the embedding program decides that.

        Return False if the report is outdated, as when `attempt` is over (see `restart`).
        """

    def report_lost(
        self, node: str, attempt: int, reason: str = LOST, *, restarts: int | None = None
    ) -> bool:
        """Declare a node failed, so that it is replaced.

        Return False if the report is outdated, as when `attempt` is over (see `restart`).
        """

    def add_rows(self, group: str, rows: Iterable[Mapping[str, str | float]]) -> list[str]:
        """Add tasks to an open matrix, and return each row's node."""

    def close_matrix(self, group: str) -> None:
        """Stop waiting for more rows in this group."""

    def cancel_waiting(self, nodes: str | Iterable[str]) -> list[str]:
        """Cancel each named task that has not begun, and return their names."""

    def resume_hosts(self, hosts: str | Iterable[str]) -> None:
        """Allow jobs again on hosts that were avoided after failures."""

    def rerun_failed(self, nodes: str | Iterable[str] | None = None) -> None:
        """Run failed jobs again."""

    def edited_code(self) -> dict[NodeGroupId, list[LogicalNodeId]]:
        """Return the groups whose code has changed, with the nodes that have older code."""

    def update_code(self) -> None:
        """Restart the nodes whose code has changed."""

    def abandon_outputs(self) -> None:
        """Stop fetching outputs from the nodes that are being removed."""

    def wait_converged(self, timeout: float | timedelta | None = None) -> ClusterStatus:
        """Wait until the nodes match the shape, and return the status."""

    def wait_finished(self, timeout: float | timedelta | None = None) -> ClusterStatus:
        """Wait until every job has a result, and return the status."""

    def status(self, *, details: bool = True) -> ClusterStatus:
        """Return the status of the cluster and its nodes."""

    def events(self, *, past: bool = False) -> Iterator[ClusterEvent]:
        """Iterate over events until the cluster is closed."""

    def story(self, node: str, /) -> list[str]:
        """Return the latest messages and events of one node as text."""

    def possibly_left(self) -> tuple[LeftLease, ...]:
        """Return every machine of the run that exists or may exist."""

    def unchecked(self) -> tuple[UncheckedHost, ...]:
        """Return the hosts and provider APIs that a drain could not check for leftover machines."""

    def drain_timeout(self) -> timedelta:
        """Return how long `drain` would wait by default."""

    def drain(self, timeout: timedelta | float | None = None) -> None:
        """Delete all nodes, and refuse any later change of the shape."""

    def close(self, drain: bool = True) -> None:
        """Drain the cluster, and shut it down."""

    def __enter__(self) -> Self:
        """Return the cluster."""

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
        /,
    ) -> None:
        """Close the cluster."""


class RemovesNodes(ClusterLike, Protocol):
    """Adds `remove_nodes` to `ClusterLike`.  `Cluster` and `SteppingCluster` satisfy it."""

    def remove_nodes(self, nodes: str | Iterable[str]) -> None:
        """Take these nodes out of their services, and lower the counts."""
