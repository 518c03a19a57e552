"""Remembers each operation with its input and its result, so that none runs twice.

The lock of `Executors` guards it.
"""

from bisect import bisect_right
from datetime import datetime
from enum import Enum

from msgspec import Struct

from cluster_reconciler.messages import (
    AttemptIdentity,
    Disposition,
    EffectError,
    ExecutorResult,
    NodeAttemptId,
    OperationId,
    OperationKind,
    PlannedEffect,
    kind_of,
)

RECORDS_KEPT = 32
"""How many finished provider calls are remembered for each machine, to detect duplicates.

Polling can make any number of calls, but only the latest is ever submitted again.
"""


class SubmissionRefused(Exception):
    """Raised when a submitted provider call is rejected without being run.  `reason` says why, and
    what to do.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    @classmethod
    def of(cls, effect: PlannedEffect, why: str) -> SubmissionRefused:
        """Build the error that refuses the provider call `effect`.  Its message is "OPERATION of
        NODE: WHY".
        """
        return cls(f"{effect.operation} of {effect.node}: {why}")


class OperationState(Enum):
    """The progress of a submitted provider call: waiting, running, answered or withdrawn."""

    WAITING = "waiting"
    RUNNING = "running"
    ANSWERED = "answered"
    WITHDRAWN = "withdrawn"
    """The operation never began, and never will."""


class RecordedOperation(Struct):
    """The record of one submitted provider call, with its state and its result."""

    effect: PlannedEffect
    state: OperationState = OperationState.WAITING
    expired: bool = False
    """Whether the provider call has timed out, although it may still be running."""
    began_at: datetime | None = None
    result: ExecutorResult | None = None
    """The operation's result, which is set once it is answered or withdrawn."""
    hangs: bool = False
    """Whether the call has timed out, and a suspension of the reconciler does not explain that."""

    def mark_not_run(self, reason: str) -> ExecutorResult:
        """Record that this provider call was cancelled before it began.  Return an error result
        that makes the reconciler retry the call.
        """
        effect = self.effect
        error = EffectError(reason, Disposition.DEFINITE, not_run=True)
        self.state = OperationState.WITHDRAWN
        self.result = ExecutorResult(effect.node, effect.operation, error=error)
        return self.result


class RunningOperation(Struct, frozen=True):
    """A description, for display, of a provider call that has begun and has no result yet."""

    identity: AttemptIdentity
    operation: OperationId
    kind: OperationKind
    since: datetime | None

    def __str__(self) -> str:
        since = f", since {self.since.isoformat(timespec='seconds')}" if self.since else ""
        return f"{self.kind} {self.operation} ({self.identity}{since})"


class OperationLedger:
    """Remembers the latest provider calls for one node's machine, and their results, so that a call
    that is submitted twice runs only once.
    """

    def __init__(self, kept: int = RECORDS_KEPT) -> None:
        if kept < 1:
            raise ValueError(
                "`kept`, the number of past operations to remember, must be at least 1, "
                f"found {kept}"
            )
        self._kept = kept
        self._records: dict[int, RecordedOperation] = {}
        """The remembered operations by sequence number, in the order of submission."""
        self._forgotten_up_to = 0

    def __len__(self) -> int:
        return len(self._records)

    def get(self, operation: OperationId) -> RecordedOperation | None:
        """Return the record of the provider call with this id, or None if there is none."""
        return self._records.get(operation.sequence)

    def find_duplicate(self, effect: PlannedEffect) -> RecordedOperation | None:
        """Detect a duplicate submission: return the existing record with the same operation id as
        `effect`, or None if the id is new.

        Raises SubmissionRefused if the id was used for a different call, or is so old that its
        record may have been discarded.
        """
        if (record := self.get(effect.operation)) is None:
            if effect.operation.sequence <= self._forgotten_up_to:
                raise SubmissionRefused(
                    f"{effect.operation} of node {effect.node} is too old for duplicate "
                    f"detection; use a sequence number above {self._forgotten_up_to}"
                )
            return None
        if record.effect != effect:
            old_kind, new_kind = kind_of(record.effect.command), kind_of(effect.command)
            raise SubmissionRefused(
                f"{effect.operation} of node {effect.node} was already submitted with different "
                f"input (was {old_kind}, now {new_kind}); use a new sequence number for a new "
                "operation"
            )
        return record

    def add_operation(self, effect: PlannedEffect) -> RecordedOperation:
        """Record a new provider call and return its record.  If there are too many records, forget
        the oldest finished calls.
        """
        record = RecordedOperation(effect)
        self._records[effect.operation.sequence] = record
        for sequence in list(self._records)[: max(0, len(self._records) - self._kept)]:
            if self._records[sequence].result is not None:
                del self._records[sequence]
                self._forgotten_up_to = max(self._forgotten_up_to, sequence)
        return record

    def remove_operation(self, record: RecordedOperation) -> None:
        """Forget a provider call that could not be started, so that it can be submitted again."""
        self._records.pop(record.effect.operation.sequence, None)


class RetiredAttempts:
    """A compact set of the ids of finished node attempts.  An attempt is a node's stay on one
    machine.

    The ids are stored as ranges, such as 1-7 and 9-500.  Only attempts that are still active leave
    gaps, so the set stays small however long the run lasts.
    """

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []
        """The inclusive end of each range of ids.  The ranges are sorted, and never adjacent."""

    @property
    def range_count(self) -> int:
        """Return how many ranges the finished attempts' ids form.  Ids 1-7 and 9-500 give 2."""
        return len(self._starts)

    def __contains__(self, attempt: NodeAttemptId) -> bool:
        at = bisect_right(self._starts, attempt) - 1
        return at >= 0 and attempt <= self._ends[at]

    def add(self, attempt: NodeAttemptId) -> None:
        """Remember that `attempt`, a node's stay on one machine, is over."""
        if attempt in self:
            return
        at = bisect_right(self._starts, attempt)
        self._starts.insert(at, attempt)
        self._ends.insert(at, attempt)
        # Merge the new range with the adjacent ranges.
        for left in (at, at - 1):
            if 0 <= left < self.range_count - 1 and self._ends[left] + 1 == self._starts[left + 1]:
                del self._ends[left], self._starts[left + 1]
