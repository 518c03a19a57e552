"""The methods of `Cluster` that restart, stop and start single nodes."""

from abc import ABC, abstractmethod
from collections.abc import Iterable

from cluster_reconciler.messages import OrderNodes, ShapeError


class NodeOrders(ABC):
    """Each method takes names of nodes or groups, and returns when the order is accepted;
    `wait_converged` waits for its end.  Raises ShapeRefused, and then nothing has changed, or
    DriverDied."""

    def restart(self, nodes: str | Iterable[str]) -> None:
        """Replace these nodes, `max_unavailable` of a group at a time, or else one.  Those that do
        not run are replaced at once, without their backoff."""
        self._ask(OrderNodes("restart", _names(nodes)))

    def stop_nodes(self, nodes: str | Iterable[str]) -> None:
        """Remove the machines of these nodes until `start_nodes`.  Later shapes don't undo it."""
        self._ask(OrderNodes("stop", _names(nodes)))

    def start_nodes(self, nodes: str | Iterable[str]) -> None:
        """Start those of these nodes that are stopped."""
        self._ask(OrderNodes("start", _names(nodes)))

    @abstractmethod
    def _ask(self, message: object) -> object:
        """The driver's answer."""


def _names(nodes: object) -> tuple[str, ...]:
    names = tuple(nodes) if isinstance(nodes, Iterable) and not isinstance(nodes, str) else (nodes,)
    if not all(isinstance(name, str) for name in names):
        raise ShapeError(f"expected names of nodes or groups, found {nodes!r}")
    return tuple(map(str, names))
