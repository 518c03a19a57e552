"""The instructions that the driver returns, as data.  `carry_out` executes them."""

from concurrent.futures import Future
from datetime import datetime
from typing import final

from msgspec import Struct

from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.decider import BeginDelete, EndLife, ManagedNode, MarkDestroyed, NodeAction
from cluster_reconciler.messages import (
    AttemptIdentity,
    DeadlineDue,
    Disposition,
    EffectError,
    LogicalNodeId,
    NodeAttemptId,
    NodeObserved,
    OperationFailed,
    OperationId,
    PlannedEffect,
    RunPass,
)


@final
class Submit(Struct, frozen=True, gc=False):
    """An instruction to run a provider operation that the driver has recorded as pending."""

    effect: PlannedEffect


@final
class Withdraw(Struct, frozen=True, gc=False):
    """An instruction to cancel a pending provider call because its node is being stopped.

    A call that has already begun is not cancelled.
    """

    node: LogicalNodeId
    operation: OperationId


@final
class Expire(Struct, frozen=True, gc=False):
    """An instruction to cancel a provider call that has timed out, unless the call has already
    begun.
    """

    node: LogicalNodeId
    operation: OperationId


@final
class Retire(Struct, frozen=True, gc=False):
    """An instruction to discard the bookkeeping for an attempt (a node's time on one machine),
    because that machine has been destroyed.
    """

    identity: AttemptIdentity


@final
class Tell(Struct, frozen=True, gc=False):
    """An instruction by which the driver sends itself a message to handle later, such as `RunPass`
    to make a new plan.
    """

    message: RunPass | DeadlineDue | NodeObserved


@final
class WakeAt(Struct, frozen=True, gc=False):
    """An instruction to set a timer that wakes the driver at `moment`, replacing any earlier
    timer.
    """

    moment: datetime | None
    """The time at which to wake the driver, or None to cancel the timer."""


@final
class CycleDone(Struct, frozen=True, gc=False):
    """A notification that a planning cycle has completed."""

    generation: int
    converged: bool


@final
class Reply(Struct, frozen=True):
    """An instruction to answer a caller that is waiting for the driver."""

    to: Future[object]
    value: object = None
    error: Exception | None = None
    """The exception to raise in the waiting caller, if the request failed."""


@final
class Defect(Struct, frozen=True):
    """An instruction to raise `error`, an unexpected exception that the driver caught in its own
    code.

    This is always the last of the driver's instructions, so that the others are carried out first.
    """

    error: Exception


Output = (
    ClusterEvent | Submit | Withdraw | Expire | Retire | Tell | WakeAt | CycleDone | Reply | Defect
)
"""Anything that the driver returns after a message: an instruction to carry out, or an event to
publish and log.
"""


@final
class Answered(Struct, frozen=True):
    """Immediate feedback to the driver about one of its instructions.

    It may say that a provider call could not be submitted, or was cancelled before it started.  It
    is passed to the driver directly, ahead of any queued messages.
    """

    output: Submit | Withdraw | Expire | Retire
    never_runs: bool = False
    """Whether the operation was cancelled before it began."""
    error: Exception | None = None
    """The exception raised while carrying out the driver's instruction, such as submitting or
    cancelling a provider call.  None if there was no exception.
    """

    @property
    def warning(self) -> tuple[str, LogicalNodeId, NodeAttemptId] | None:
        """Return a warning if cancelling a provider call or cleaning up after a node raised an
        exception.

        The result is (text, node id, attempt id), or None if there was no such exception.
        """
        output, error = self.output, self.error
        if error is None or isinstance(output, Submit):
            return None
        if isinstance(output, Retire):
            node, attempt = output.identity.node, output.identity.attempt
            return f"attempt {attempt} of {node} could not be retired: {error!r}", node, attempt
        call, operation = type(output).__name__.lower(), output.operation
        text = f"the executor failed to {call} {operation}, it is taken to run: {error!r}"
        return text, output.node, operation.attempt

    @property
    def failure(self) -> NodeObserved | None:
        """Return a message that tells the driver that a provider call it requested was never made.

        That happens if submitting the call raised an exception, or if the call was withdrawn before
        it began.  Otherwise return None.
        """
        output, error = self.output, self.error
        if isinstance(output, Submit) and error is not None:
            effect, failed = output.effect, EffectError(str(error) or type(error).__name__)
            return _failure_message(effect.node, effect.operation, failed)
        if isinstance(output, Withdraw) and self.never_runs:
            failed = EffectError("withdrawn before it began", Disposition.DEFINITE, not_run=True)
            return _failure_message(output.node, output.operation, failed)
        return None


def _failure_message(
    node: LogicalNodeId, operation: OperationId, error: EffectError
) -> NodeObserved:
    """Build the message that tells the driver that a node's provider operation has failed."""
    return NodeObserved(node, operation.attempt, OperationFailed(operation, error))


def cleanup_instructions(action: NodeAction, node: ManagedNode) -> list[Output]:
    """Return the cleanup instructions needed after `action` has been applied to `node`.

    When a node begins to stop, its pending provider call is cancelled (`Withdraw`).  When its
    machine is gone, the executors are told to drop what they keep about it (`Retire`).  For other
    actions, the list is empty.
    """
    if (type(action) is BeginDelete or type(action) is EndLife) and node.pending is not None:
        # Withdraw the pending call, which could create a machine or start a command for a node that
        # is already stopping.
        return [Withdraw(action.node, node.pending.id)]
    if type(action) is MarkDestroyed:
        return [Retire(AttemptIdentity(node.record.run_id, action.node, node.attempt))]
    return []
