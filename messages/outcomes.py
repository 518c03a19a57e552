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
    """The provider lists no lease of this attempt.  `conclusive`: it would list one by now."""

    conclusive: bool = True


@final
class EndpointLookup(Struct, frozen=True, gc=False, tag=True):
    """The machine's address; None: it has none yet."""

    endpoint: Endpoint | None = None
    is_queued: bool = False
    """The machine waits in a queue of its provider, so `endpoint_timeout` begins anew."""
    is_placed: bool = False
    """With `is_queued`: it has its resources already, and is being prepared."""
    wait: timedelta | None = None
    """Without an endpoint: when the provider will know more.  None: `endpoint_probe_interval`."""


@final
class CreateDeferred(Struct, frozen=True, gc=False, tag=True):
    """Nothing was rented, and nothing has failed: it is not this attempt's turn, or the cheapest
    machine costs more than the plan has allowed."""

    wait: timedelta = timedelta(0)
    """Until the next try."""
    price: float = 0.0
    """Per hour, of the machine that it would get now.  0: it is free, or its price is unknown."""


@final
class BootstrapStarted(Struct, frozen=True, gc=False, tag=True):
    """The session was started.  If it has ended already, a `BootstrapClosed` follows."""

    session_id: BootstrapSessionId


@final
class BootstrapAbsent(Struct, frozen=True, gc=False, tag=True):
    """No session of this attempt was ever started.  `conclusive`: it would show by now."""

    conclusive: bool = True


@final
class BootstrapConvergenceAccepted(Struct, frozen=True, gc=False, tag=True):
    """The provider knows that the node has joined."""


@final
class BootstrapCancelled(Struct, frozen=True, gc=False, tag=True):
    """There is no session of this attempt."""


@final
class LeaseDestroyed(Struct, frozen=True, gc=False, tag=True):
    """`confirmed`: the lease is gone.  Otherwise its end was requested, and it is still there."""

    confirmed: bool = True
    requested_for: timedelta = timedelta(0)
    """If it is still there: how long ago its end was requested for the first time."""
    spoiled: str = ""
    """If it is still there: why this place can only go with its machine."""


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
    """The id of what exists according to the outcome; empty: nothing.  If the outcome is refused, a
    person can find the machine by it in the provider's console."""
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
    """It had none."""
    AMBIGUOUS = auto()
    """It may have had one."""
    ATTEMPT_ENDING = auto()
    """It had none, and a retry in the same attempt would fail too."""


class EffectError(Struct, frozen=True, gc=False):
    """Why an operation failed; `reason` is the provider's text."""

    reason: str
    disposition: Disposition = Disposition.DEFINITE
    retry_after: timedelta | None = None
    """The provider asks for a pause of this length."""
    not_run: bool = False
    """The operation was withdrawn before it began.  It is tried again, and says nothing about
    whether an earlier one had an effect."""
    needs_user: bool = False
    """No retry helps until somebody acts."""
    is_away: bool = False
    """Of a fetch or a stop: the service does not answer, so a destroy would fail as well."""
    never_starts: bool = False
    """With `needs_user`: the cause is in the node's present machine, which is kept."""
    is_held: bool = False
    """Of a destroy: the provider was not asked, because a success is not stored yet."""


@final
class ExecutorResult(Struct, frozen=True, gc=False, tag=True):
    """The result of one operation, with either `outcome` or `error`."""

    node: LogicalNodeId
    operation: OperationId
    outcome: OperationOutcome | None = None
    error: EffectError | None = None
