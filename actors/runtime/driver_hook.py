"""Keeps the fault of one monitor away from the driver, and from the other monitors."""

from collections.abc import Callable, Collection, Mapping

from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.messages import LogicalNodeId

Hook = Callable[[Collection[LogicalNodeId]], object]


class DriverHooks:
    """Tells several monitors which nodes have changed.  Only the driver's thread may use it.

    If a monitor raises, a warning is shown, and that monitor gets the same nodes again next time.
    """

    def __init__(self, background: BackgroundRunner, hooks: Mapping[str, Hook]) -> None:
        """`hooks` has each monitor's function under the name that its warning uses."""
        self._background, self._hooks = background, tuple(hooks.items())
        self.missed: dict[str, set[LogicalNodeId]] = {}
        """The nodes that each failing monitor has yet to get."""

    def run(self, touched: Collection[LogicalNodeId]) -> None:
        """Pass on the nodes that have changed, and those of an earlier call that failed."""
        missed = self.missed
        for name, update in self._hooks:
            try:
                if name in missed:
                    missed[name].update(touched)
                    update(missed[name])
                    del missed[name]
                    self._background.report(name, None)
                else:
                    update(touched)
            except Exception as error:  # noqa: BLE001 - the other monitors must go on
                missed.setdefault(name, set(touched))
                self._background.report(name, error)
