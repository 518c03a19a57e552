"""The result of one operation: its outcome, or its error."""

from datetime import timedelta
from enum import StrEnum, auto
from typing import final

from msgspec import Struct

from cluster_reconciler.messages.facts import Endpoint, LeaseFacts
from cluster_reconciler.messages.ids import BootstrapSessionId, LogicalNodeId, OperationId
from cluster_reconciler.messages.lives import CommandStopped, FetchAnswer


@final
class LeaseCreated(Struct, frozen=True, gc=False, tag=True):
    """The attempt has a lease: a new one, or one that was found."""

    lease: LeaseFacts
    endpoint: Endpoint | None = None


@final
class LeaseAbsent(Struct, frozen=True, gc=False, tag=True):
    """Reports that the provider lists no machine of this attempt.

    `conclusive` means that enough time has passed for an existing machine to be listed.
    """

    conclusive: bool = True


@final
class EndpointLookup(Struct, frozen=True, gc=False, tag=True):
    """The result of asking for a machine's address.  `endpoint` is None if it has none yet."""

    endpoint: Endpoint | None = None
    is_queued: bool = False
    """Whether the machine waits in its provider's queue, which restarts `endpoint_timeout`."""
    is_placed: bool = False
    """Whether the queued machine has been given its resources, and is being prepared."""
    wait: timedelta | None = None
    """How long to wait before asking again.  None means `endpoint_probe_interval`."""


@final
class CreateDeferred(Struct, frozen=True, gc=False, tag=True):
    """Reports that a create was postponed, which is not a failure.

    Either it is not this attempt's turn, or the cheapest machine costs more than the plan allows.
    """

    wait: timedelta = timedelta(0)
    """How long to wait before the create is tried again."""
    price: float = 0.0
    """The hourly price of the machine that is available now, or 0 if it is free or unknown."""


@final
class BootstrapStarted(Struct, frozen=True, gc=False, tag=True):
    """The session was started.  If it has ended already, a `BootstrapClosed` follows."""

    session_id: BootstrapSessionId


@final
class BootstrapAbsent(Struct, frozen=True, gc=False, tag=True):
    """Reports that no session of this attempt was ever started.

    `conclusive` means that enough time has passed for an existing session to be found.
    """

    conclusive: bool = True


@final
class BootstrapConvergenceAccepted(Struct, frozen=True, gc=False, tag=True):
    """The provider knows that the node has joined."""


@final
class BootstrapCancelled(Struct, frozen=True, gc=False, tag=True):
    """Reports that a cancel has succeeded, so that the attempt has no session any more."""


@final
class LeaseDestroyed(Struct, frozen=True, gc=False, tag=True):
    """The result of a destroy.

    Unless `confirmed`, the request was made but the machine remains.
    """

    confirmed: bool = True
    requested_for: timedelta = timedelta(0)
    """The time since the destroy was first requested, if the machine still exists."""
    spoiled: str = ""
    """Why a pooled task can be cleaned up only by destroying its machine, or else empty."""


OperationOutcome = (
    LeaseCreated
    | LeaseAbsent
    | CreateDeferred
    | EndpointLookup
    | BootstrapStarted
    | BootstrapAbsent
    | BootstrapConvergenceAccepted
    | BootstrapCancelled
    | LeaseDestroyed
    | CommandStopped
    | FetchAnswer
)


def id_in(outcome: OperationOutcome) -> str:
    """Return the lease or session id in an outcome as text for a message, or "" if it has none.

    If the outcome is refused, the user can find the machine by this id in the provider's console.
    """
    match outcome:
        case LeaseCreated(lease):
            return f"lease_id {lease.lease_id}"
        case BootstrapStarted(session_id):
            return f"session_id {session_id}"
        case _:
            return ""


class Disposition(StrEnum):
    """Whether a failed operation had an effect."""

    DEFINITE = auto()
    """The failed operation had no effect."""
    AMBIGUOUS = auto()
    """The failed operation may have had an effect."""
    ATTEMPT_ENDING = auto()
    """The failed operation had no effect, and a retry in the same attempt would fail too."""


class EffectError(Struct, frozen=True, gc=False):
    """Why an operation failed; `reason` is the provider's text."""

    reason: str
    disposition: Disposition = Disposition.DEFINITE
    retry_after: timedelta | None = None
    """The pause that the provider requests before the next try."""
    not_run: bool = False
    """Whether the operation was withdrawn before it began.

    It is then tried again, and says nothing about whether an earlier operation had an effect.
    """
    needs_user: bool = False
    """Whether retries cannot succeed until the user acts."""
    is_away: bool = False
    """Whether a fetch or stop failed because the provider is down, so a destroy would fail too."""
    never_starts: bool = False
    """Whether the node's current machine cannot start until the user acts.  The machine is kept."""
    is_held: bool = False
    """Whether a destroy was not sent to the provider because the job's success is not stored yet.
    """


@final
class ExecutorResult(Struct, frozen=True, gc=False, tag=True):
    """The result of one operation, with either `outcome` or `error`."""

    node: LogicalNodeId
    operation: OperationId
    outcome: OperationOutcome | None = None
    error: EffectError | None = None
