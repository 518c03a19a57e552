"""Keeps the fault of one monitor away from the driver, and from the other monitors."""

from collections.abc import Callable, Collection

from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.messages import LogicalNodeId


class DriverHook:
    """Tells a monitor which nodes have changed.  Only the driver's thread may use it.

    If the monitor raises, a warning is shown, and the monitor gets the same nodes again after the
    driver's next message.
    """

    def __init__(
        self,
        background: BackgroundRunner,
        name: str,
        update: Callable[[Collection[LogicalNodeId]], object],
    ) -> None:
        self._background, self._name, self._update = background, name, update
        self._missed: set[LogicalNodeId] | None = None

    def __call__(self, touched: Collection[LogicalNodeId]) -> None:
        """Pass on the nodes that have changed, and those of an earlier call that failed."""
        if self._missed is not None:
            touched = self._missed.union(touched)
        try:
            self._update(touched)
        except Exception as error:  # noqa: BLE001 - the other monitors must go on
            self._missed = set(touched)
            self._background.report(self._name, error)
        else:
            if self._missed is not None:
                self._missed = None
                self._background.report(self._name, None)
