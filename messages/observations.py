"""What can be observed of a node: results of its operations, and news from outside."""

from datetime import timedelta
from typing import TYPE_CHECKING, final

from msgspec import UNSET, Struct, UnsetType

from cluster_reconciler.messages.facts import BootstrapStage, Endpoint
from cluster_reconciler.messages.ids import BootstrapSessionId, OperationId, SwactorId
from cluster_reconciler.messages.lives import LifeEnd
from cluster_reconciler.messages.outcomes import EffectError, OperationOutcome


@final
class OperationSucceeded(Struct, frozen=True, gc=False, tag=True):
    """The operation has an outcome.  It may be of the wrong kind."""

    operation: OperationId
    outcome: OperationOutcome


@final
class OperationFailed(Struct, frozen=True, gc=False, tag=True):
    """The operation ended without an outcome."""

    operation: OperationId
    error: EffectError


@final
class BootstrapObserved(Struct, frozen=True, gc=False, tag=True):
    """The session's stage, and the numbers of the last lines of output."""

    session_id: BootstrapSessionId
    stage: BootstrapStage
    last_stdout_seq: int | None = None
    last_stderr_seq: int | None = None
    marker: str | None = None
    """Details from the node, such as the check that failed."""
    endpoint: Endpoint | UnsetType = UNSET
    """Where its machine has turned out to be, if that was still queued at the start."""


@final
class BootstrapFailed(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """The session has failed: the node will not join."""

    session_id: BootstrapSessionId
    reason: str
    # The default is not encoded, so the checksums in older traces stay valid.
    exit_code: int | None = None
    """Of the node's command, if its end is the cause: not of a check, nor of a command that was
    stopped.  Signal N is 128 + N, or -N as `subprocess` gives it."""


@final
class SwactorJoined(Struct, frozen=True, gc=False, tag=True):
    """The node has joined the swarm."""

    session_id: BootstrapSessionId
    swactor_id: SwactorId

    if TYPE_CHECKING:  # Providers may write plain values for the ids.

        def __init__(self, session_id: int, swactor_id: str) -> None: ...


@final
class BootstrapClosed(Struct, frozen=True, gc=False, tag=True):
    """The session has ended without being cancelled."""

    session_id: BootstrapSessionId


@final
class CommandEnded(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """The session's life has ended, and its machine is still usable.  It counts after the hand-over
    too."""

    session_id: BootstrapSessionId
    end: LifeEnd
    needs_stop: bool = True
    """False: the end is recorded and no process is left, so `stop_command` need not be called."""


@final
class NodeLost(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """The node has ended or left the swarm: the node or its machine says so itself."""

    reason: str
    exit_code: int | None = None
    """See `BootstrapFailed`."""


@final
class NodeMissing(Struct, frozen=True, gc=False, tag=True):
    """A listing lacks the node's machine, or the swarm misses the node; neither is proof."""

    reason: str


@final
class OutputsAbandoned(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """The outputs of a node that is being deleted are given up, so that its machine can go."""

    reason: str = "they were abandoned"


@final
class CleanupUnblocked(Struct, frozen=True, gc=False, tag=True):
    """What has made the node's cleanup fail is over, so it need not wait for its next try."""


@final
class RateObserved(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """The node's machine costs so many US dollars per hour from now on."""

    per_hour: float
    unseen: timedelta = timedelta(0)
    """It has also been billed for this time, during which the driver's clock stood still."""
    so_far: float | None = None
    """What it has cost until now, if its own record of its stops corrects the estimate."""
    fetch_s: int | None = None
    """The seconds that a fetch of its outputs would take now, if they have been measured."""
    has_told: bool = False
    """The machine has answered, so nothing of its cost is in doubt any more."""


@final
class Saved(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """A whole copy of the `checkpoints` that this life has written is on the reconciler's disk."""

    life: int
    folder: str
    ago: timedelta = timedelta(0)
    """The time since the command wrote them."""


def shell_code(code: int | None) -> int | None:
    """An exit code as a shell gives it: 128 + N for signal N."""
    return code if code is None or code >= 0 else 128 - code


SessionObservation = (
    BootstrapObserved | BootstrapFailed | SwactorJoined | BootstrapClosed | CommandEnded
)

NodeObservation = (
    OperationSucceeded
    | OperationFailed
    | SessionObservation
    | NodeLost
    | NodeMissing
    | OutputsAbandoned
    | CleanupUnblocked
    | RateObserved
    | Saved
)
