"""Collects what the driver did for one message, and turns that into one line of the trace.

`TraceRecording` runs in the driver's thread and only collects: nodes, plans and effects are frozen,
so they are handed over as they are.  `build_trace_line` computes the checksums, later and in any
thread.  If one cannot be computed, the line is written without it.
"""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Protocol

from msgspec import Struct

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.interfaces import (
    AddRows,
    Asked,
    KeepResults,
    StatusQuery,
    UpdateRetry,
)
from cluster_reconciler.actors.system.mailbox import Delivery
from cluster_reconciler.actors.trace.checksums import (
    NAMED_MAX,
    EffectChecksum,
    NodeChecksums,
    change_checksums,
    effect_checksum,
    plan_checksum,
)
from cluster_reconciler.actors.trace.format import ExecutorCall, SubmitAnswer, TraceLine
from cluster_reconciler.decider import ManagedNode, ReconcilePlan
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import (
    Drain,
    ExecutorResult,
    LogicalNodeId,
    NodeObserved,
    OperationId,
    OrderNodes,
    PlannedEffect,
    RunPass,
    UpdateDesired,
)

RAISED_LENGTH_MAX = 500

_SUBMIT = ExecutorCall.SUBMIT


class SubmittedOperation(Struct, frozen=True, gc=False):
    """A provider operation that was submitted, with the executor's immediate result or error."""

    effect: PlannedEffect
    result: ExecutorResult | None
    raised: str | None


class PlanningCycleResult(Struct, frozen=True, gc=False):
    """What one round of planning has produced, as input for the trace.

    `wake_at` is when the reconciler will plan again.  `held_back` names the nodes that a limit has
    delayed, or is just their number if there are many.
    """

    plan: ReconcilePlan
    wake_at: datetime | None
    held_back: tuple[LogicalNodeId, ...] | int


class HandledMessage(Struct, frozen=True, gc=False):
    """The node changes and provider calls that one message caused: the data of one trace line."""

    sequence: int
    at: datetime
    actor: str
    calls: Sequence[SubmittedOperation | SubmitAnswer]
    """The requests to start or cancel provider calls that this message caused, in order."""
    next_attempt: int
    generation: int
    changed: dict[LogicalNodeId, ManagedNode | None]
    """The new state of each changed node, or None for a node that was removed."""
    decided: PlanningCycleResult | None = None
    raised: str | None = None


class TraceSink(Protocol):
    """A destination for trace records, such as a `TraceWriter`."""

    def add(self, message: object, handled: HandledMessage) -> None:
        """Add one handled message to the trace."""


class TraceRecording:
    """Collects the provider calls and node changes that each of the reconciler's messages causes,
    and passes them to the writer of the trace file.
    """

    def __init__(self, writer: TraceSink) -> None:
        self._writer = writer
        self._calls: list[SubmittedOperation | SubmitAnswer] = []
        self._wake_at: datetime | None = None
        self._query: HandledMessage | None = None
        """The latest message, if it was a status query that has been left out of the trace."""

    def submit(
        self, effect: PlannedEffect, submit: Callable[[PlannedEffect], ExecutorResult | None]
    ) -> ExecutorResult | None:
        """Start the provider call `effect` with `submit`, and return any immediate result.

        That result, or the exception, is recorded for the trace.
        """
        try:
            answer = submit(effect)
        except Exception as error:
            self._calls.append(SubmittedOperation(effect, None, str(error) or type(error).__name__))
            raise
        self._calls.append(SubmittedOperation(effect, answer, None))
        return answer

    def withdraw(self, operation: OperationId, ask: Callable[[OperationId], bool]) -> bool:
        """Call `ask` to cancel an operation that is no longer wanted, and record the result."""
        return self.cancel_and_record(ExecutorCall.WITHDRAW, operation, ask)

    def expire(self, operation: OperationId, ask: Callable[[OperationId], bool]) -> bool:
        """Call `ask` to cancel an operation that has timed out, and record the result."""
        return self.cancel_and_record(ExecutorCall.EXPIRE, operation, ask)

    def cancel_and_record(
        self, call: ExecutorCall, operation: OperationId, ask: Callable[[OperationId], bool]
    ) -> bool:
        """Call `ask(operation)`, which tries to cancel a provider operation before it begins.

        The result, True if cancelled, is written to the trace under the label `call`, and returned.
        An exception is written to the trace too, and re-raised.
        """
        try:
            withdrawn = ask(operation)
        except Exception as error:
            raised = str(error) or type(error).__name__
            self._calls.append(SubmitAnswer(operation, raised=raised, call=call))
            raise
        self._calls.append(SubmitAnswer(operation, call=call, withdrawn=withdrawn))
        return withdrawn

    def record_wake_time(self, moment: datetime | None) -> None:
        """Record, for the trace, the time to which the driver has set its wake-up timer."""
        self._wake_at = moment

    def record_message(self, delivery: Delivery, driver: Driver, raised: str | None) -> None:
        """Write a message to the trace, with the provider calls and node changes that it caused."""
        message, calls, wake_at = delivery.message, self._calls, self._wake_at
        self._calls, self._wake_at = [], None
        decided, is_query = None, False
        if type(message) is RunPass and (plan := driver.planning.latest) is not None:
            waiting = driver.planning.waiting
            number = len(waiting)
            decided = PlanningCycleResult(
                plan, wake_at, tuple(waiting) if 0 < number <= NAMED_MAX else number
            )
        elif type(message) is Asked:
            is_query = isinstance(message.message, StatusQuery)
            message = StatusQuery() if is_query else _unwrap_request(message)
        state, changed = driver.state, {}
        for node_id in driver.touched:
            changed[node_id] = state.nodes.get(node_id)
        handled = HandledMessage(
            delivery.sequence,
            delivery.at,
            delivery.actor,
            calls or (),
            state.next_attempt_id,
            state.observed_generation,
            changed,
            decided,
            raised and raised[:RAISED_LENGTH_MAX],
        )
        # `stood_still` means that this process was just suspended.  Write the status query from
        # before the pause, because a replay needs its time to compute the pause's length.
        if driver.stood_still and self._query is not None:
            self._writer.add(StatusQuery(), self._query)
        # Normally, keep a status query out of the trace, because a live view sends several a
        # second.
        self._query = handled if is_query and not driver.stood_still else None
        if self._query is None:
            self._writer.add(message, handled)


def build_trace_line(shown: object, handled: HandledMessage) -> TraceLine:
    """Build the trace line that records one message and what the reconciler did about it.

    `shown` is the message to write, after any redaction.  `handled` has the resulting changes and
    plan, which are stored as checksums.
    """
    answers, submitted = _executor_call_records(handled.calls) if handled.calls else ((), ())
    digest, plan, decided = "", None, handled.decided
    nodes: NodeChecksums = {}
    try:
        digest, nodes = change_checksums(handled.next_attempt, handled.generation, handled.changed)
        if decided is not None:
            plan = plan_checksum(decided.plan, submitted, decided.wake_at, decided.held_back)
    except Exception as error:  # noqa: BLE001 - a trace must not harm what it traces
        sequence = handled.sequence
        logger.error(
            "internal error while recording the trace: cannot compute the checksum of the state "
            "after message {}: {!r}",
            sequence,
            error,
        )
    return TraceLine(
        handled.sequence,
        handled.at,
        handled.actor,
        shown,  # type: ignore[arg-type]  # a redacted message encodes like a real one
        answers,
        digest,
        nodes,
        plan,
        handled.raised,
    )


def _executor_call_records(
    calls: Sequence[SubmittedOperation | SubmitAnswer],
) -> tuple[tuple[SubmitAnswer, ...], Sequence[EffectChecksum]]:
    """Convert requests to start or cancel provider calls into records for the trace.

    Return the immediate answer to each request, and the checksums of the calls to be started.
    """
    answers, marks = [], []
    for call in calls:
        if not isinstance(call, SubmittedOperation):
            answers.append(call)
            continue
        operation, checksum = call.effect.operation, None
        try:
            marks.append(effect_checksum(call.effect))
            checksum = marks[-1].sum
        except Exception as error:  # noqa: BLE001 - a trace must not harm what it traces
            logger.error(
                "internal error while recording the trace: cannot compute the checksum of "
                "operation {}: {!r}",
                operation,
                error,
            )
        answers.append(SubmitAnswer(operation, call.result, call.raised, _SUBMIT, False, checksum))
    return tuple(answers), marks


def _unwrap_request(asked: Asked) -> object:
    """Unwrap a request to the reconciler, so that it can be written to the trace.

    `asked` holds the request and the future for its reply.  Return None for a cancelled or
    read-only request, since that changes nothing.
    """
    if asked.reply.cancelled() or not isinstance(
        asked.message,
        UpdateDesired | UpdateRetry | KeepResults | AddRows | Drain | OrderNodes | NodeObserved,
    ):
        return None
    return asked.message
