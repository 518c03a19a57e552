"""Shows a warning while an operation's call to its provider does not return."""

from contextlib import AbstractContextManager

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.system.describe import OPERATIONS
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors import Executors
from cluster_reconciler.executors.operations.provisioner import Provisioner
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.messages import NodeManagerCommand, kind_of


class HungCallMonitor:
    """Times the provider calls of all nodes.  It is thread-safe."""

    def __init__(
        self,
        view: DriverView,
        executors: Executors,
        background: BackgroundRunner,
        retry: RetryPolicy,
    ) -> None:
        self._view, self._executors = view, executors
        self._background, self._retry = background, retry

    def watch(
        self, provisioner: Provisioner, command: NodeManagerCommand
    ) -> AbstractContextManager[object]:
        """Return the context in which the executor's thread runs `command`."""
        call = OPERATIONS[kind_of(command)]
        return self._background.timed(f"{provisioner.identity.node}: a provider call ({call})")
