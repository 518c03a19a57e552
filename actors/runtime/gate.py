"""Defines the check that a cluster's owner can put before each new shape and upload."""

from collections.abc import Callable, Container, Sequence
from typing import Protocol

from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec


class Gate(Protocol):
    """Refuses a request by raising ShapeRefused, before the cluster has changed anything."""

    def check_shape(
        self,
        providers: Sequence[Provider],
        given: ClusterShape,
        running: Callable[[], Sequence[RunNodeGroupSpec]],
    ) -> None:
        """Check a valid shape, as its author wrote it.  `running` returns the present groups."""

    def check_uploads(
        self, providers: Sequence[Provider], shape: ClusterShape, names: Container[str]
    ) -> None:
        """Check the files that the named groups would now send to their machines."""
