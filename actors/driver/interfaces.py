"""The protocols for carrying out the driver's outputs, and the requests that it answers."""

from collections.abc import Callable, Mapping
from concurrent.futures import Future
from datetime import datetime
from typing import Protocol

from msgspec import Struct

from cluster_reconciler.actors.driver.outputs import Reply
from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.decider import ExpandedShape, ManagedNode, RetryPolicy
from cluster_reconciler.messages import (
    AttemptIdentity,
    ExecutorResult,
    LogicalNodeId,
    OperationId,
    PlannedEffect,
)


class Executor(Protocol):
    """Carries out effects."""

    def submit(self, effect: PlannedEffect) -> ExecutorResult | None:
        """Take the effect and return without waiting for it.  The result comes as a message, or is
        returned if it is known at once.  Raises if the effect was not taken."""


class DriverHost(Executor, Protocol):
    """The interface that carries out a driver's outputs: operations, timers and events."""

    def withdraw(self, operation: OperationId) -> bool:
        """Cancel an operation of a deleted node.

        Return True if it had not begun and never will.
        """

    def expire(self, operation: OperationId) -> bool:
        """Cancel an overdue operation.  Return True if it had not begun and never will."""

    def retire(self, identity: AttemptIdentity) -> None:
        """Forget a destroyed attempt, and refuse connections from its node from now on."""

    def tell_driver(self, message: object) -> None:
        """Put a message at the end of the driver's mailbox."""

    def wake_at(self, moment: datetime | None) -> None:
        """Send the driver a DeadlineDue at `moment`.  Replaces the moment that was set before."""

    def happened(self, event: ClusterEvent) -> None:
        """Publish an event."""

    def pass_done(self, generation: int, converged: bool, /) -> None:
        """Report that a reconcile pass has completed, and whether the cluster has converged."""


class StatusQuery(Struct, frozen=True, gc=False, tag=True):
    """A request for the cluster's current status."""


class UpdateRetry(Struct, frozen=True, gc=False, tag=True):
    """A request to switch to another retry policy.  Existing deadlines stay as they are."""

    policy: RetryPolicy


class Asked(Struct, frozen=True):
    """A message whose sender waits for the answer."""

    message: object
    reply: "Future[object]"

    def answer(self, by: Callable[[object], object]) -> list[Reply]:
        """Call `by` with the message, and return a reply with its result or exception.

        If the sender has given up, nothing is called or returned, since the sender would never
        learn that an update took effect.
        """
        if not self.reply.set_running_or_notify_cancel():
            return []
        try:
            return [Reply(self.reply, by(self.message))]
        except Exception as error:  # noqa: BLE001 - the sender must not wait for ever
            return [Reply(self.reply, error=error)]


class BeforeDrain(Struct, frozen=True):
    """The shape and nodes from just before a drain, kept for reporting the run's results."""

    desired: ExpandedShape
    nodes: Mapping[LogicalNodeId, ManagedNode]
    """The nodes before the drain, including at least all that have a lifecycle."""
    at: datetime
    status: ClusterStatus | None = None
    """The status before the drain.  The driver sets it only if the budget began the drain, since
    any other caller can ask for the status first.
    """
