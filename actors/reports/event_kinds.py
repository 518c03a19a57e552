"""Defines the kinds of cluster events, and the fields of an event."""

from enum import StrEnum, auto
from typing import NamedTuple

from cluster_reconciler.messages.codes import Step


class EventKind(StrEnum):
    """The kinds of cluster events."""

    INSERTED = auto()
    DELETING = auto()
    DESTROYED = auto()
    RESTARTED = auto()
    REAPED = auto()
    STAGE = auto()
    READY = auto()
    FAILED = auto()
    """A node has failed, either as a whole or in one run of its command."""
    RETRY = auto()
    """A provider operation has failed and will be tried again."""
    REFUSED = auto()
    """A message was stale or invalid, and was ignored."""
    GENERATION = auto()
    CONVERGED = auto()
    DIVERGED = auto()
    OUTPUT = auto()
    """A line of a node's output."""
    WARNING = auto()
    DROPPED = auto()
    """The reader was too slow, and some events are missing here.  The text says how many."""
    PROGRESS = auto()
    """A report of progress in slow work, or of recovery from a fault."""
    SUCCEEDED = auto()
    """A job has succeeded.  Its outputs are fetched next."""
    GIVEN_UP = auto()
    """A job has failed, and no try is left."""
    FETCHED = auto()
    FINISHED = auto()
    """Every job has ended or is skipped."""
    BLOCKED = auto()
    """A node cannot get a machine until the user fixes a cause such as a wrong key or no credit.
    Retries continue.
    """
    BUDGET_SPENT = auto()
    """The run has nearly reached its spending limit, so all nodes are being stopped."""
    RESULT = auto()
    """A job has ended for good: its result is stored, and its outputs are in their folder."""


class EventDraft(NamedTuple):
    """A draft of an event, such as "all jobs have ended".  The time and the node are added later to
    make a `ClusterEvent`.
    """

    kind: EventKind
    text: str
    step: Step = Step.OTHER
    cause: str = ""
    details: str = ""
