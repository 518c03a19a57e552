"""The protocols for carrying out the driver's outputs, and the requests that it answers."""

from collections.abc import Callable, Mapping
from concurrent.futures import Future
from datetime import datetime
from typing import Protocol

from msgspec import Struct, field

from cluster_reconciler.actors.driver.outputs import Reply
from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.system.orders import RequestName, current_order, refusal_listener
from cluster_reconciler.decider import ExpandedShape, ManagedNode, RetryPolicy
from cluster_reconciler.decider.orders.shapes import EarlierSuccess
from cluster_reconciler.messages import (
    AttemptIdentity,
    ExecutorResult,
    LogicalNodeId,
    NodeGroupId,
    OperationId,
    PlannedEffect,
    Refusal,
)
from cluster_reconciler.messages.matrix import Rows


class Executor(Protocol):
    """The interface for running planned provider operations, such as creating a machine."""

    def submit(self, effect: PlannedEffect) -> ExecutorResult | None:
        """Accept a provider operation for execution, and return without waiting for it.

        The result is returned if it is known at once, and otherwise arrives later as a message.
        Raises an exception if the operation was not accepted.
        """


class DriverHost(Executor, Protocol):
    """The interface through which the driver calls providers, sets timers and publishes events.

    Real clusters, tests and replays each have their own implementation.
    """

    def withdraw(self, operation: OperationId) -> bool:
        """Try to cancel a provider operation, because its node has been deleted.

        Return True if the operation was cancelled before it started.
        """

    def expire(self, operation: OperationId) -> bool:
        """Cancel an overdue operation.  Return True if it had not begun and never will."""

    def retire(self, identity: AttemptIdentity) -> None:
        """Discard what is kept about one attempt (a node's time on one machine), now that the
        machine is destroyed.

        If a process of that attempt connects later, it is refused.
        """

    def tell_driver(self, message: object) -> None:
        """Put a message at the end of the driver's mailbox."""

    def wake_at(self, moment: datetime | None) -> None:
        """Set a timer to wake the driver at `moment`, replacing any earlier timer.  None cancels
        it.
        """

    def happened(self, event: ClusterEvent) -> None:
        """Pass an event on to the cluster's listeners."""

    def cycle_done(self, generation: int, converged: bool, /) -> None:
        """Report that a planning cycle has completed, and whether the cluster has converged."""


class StatusQuery(Struct, frozen=True, gc=False, tag=True, repr_omit_defaults=True):
    """Asks for a `ClusterSnapshot`, from which the sender builds the cluster's status."""

    jobs: tuple[LogicalNodeId, ...] | None = None
    """If given, the answer is only a tuple with the `NodeStatus` of each of these tasks."""


class UpdateRetry(Struct, frozen=True, gc=False, tag=True):
    """A request to switch to another retry policy.  Existing deadlines stay as they are."""

    policy: RetryPolicy


class KeepResults(Struct, frozen=True, gc=False, tag=True):
    """A request to reuse an earlier run's results for the tasks that the next shape adds."""

    rows: dict[NodeGroupId, Rows]
    """The numbered rows of each `matrix`, with those of `jobs` among them."""
    jobs: tuple[EarlierSuccess, ...]


class AddRows(Struct, frozen=True, gc=False, tag=True):
    """A request to add tasks to a group with `open_matrix`.  The answer names each row's node."""

    group: str
    rows: Rows


class Asked(Struct, frozen=True):
    """A request to the driver, with the future on which its sender waits for the reply."""

    message: object
    reply: Future[object]
    given_as: RequestName | None = field(default_factory=current_order.get)
    """The name of the sender's command, if `message` alone does not identify it."""
    on_refusal: Callable[[Refusal], None] | None = field(default_factory=refusal_listener.get)
    """A function that gets the code of a refusal, before the reply is sent."""

    def answer(self, by: Callable[[object], object]) -> list[Reply]:
        """Handle the request by calling `by(message)`, and return a list with the one reply to
        send.

        The reply holds the result or the exception.  If the sender has already given up waiting,
        `by` is not called and the list is empty, because the sender would never learn that its
        request took effect.
        """
        if not self.reply.set_running_or_notify_cancel():
            return []
        try:
            return [Reply(self.reply, by(self.message))]
        except Exception as error:  # noqa: BLE001 - the sender must not wait for ever
            return [Reply(self.reply, error=error)]


class BeforeDrain(Struct, frozen=True):
    """A snapshot of the shape and nodes from just before the cluster began to shut down, kept for
    reporting the run's results.
    """

    desired: ExpandedShape
    nodes: Mapping[LogicalNodeId, ManagedNode]
    """The state of the nodes just before the cluster began to shut down.  Plain services may be
    left out, since they have no results to report.
    """
    at: datetime
    status: ClusterStatus | None = None
    """The cluster's status just before it began to shut down.  The driver sets this only when it
    starts the shutdown itself, because the budget is spent.
    """
