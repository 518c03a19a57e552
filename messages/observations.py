"""What can be observed of a node: results of its operations, and news from outside."""

from typing import TYPE_CHECKING, final

from msgspec import Struct

from cluster_reconciler.messages.facts import BootstrapStage
from cluster_reconciler.messages.ids import BootstrapSessionId, OperationId, SwactorId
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


@final
class BootstrapFailed(Struct, frozen=True, gc=False, tag=True):
    """The session has failed: the node will not join."""

    session_id: BootstrapSessionId
    reason: str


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
class NodeLost(Struct, frozen=True, gc=False, tag=True):
    """The node has ended or left the swarm: the node or its machine says so itself."""

    reason: str


@final
class NodeMissing(Struct, frozen=True, gc=False, tag=True):
    """A listing lacks the node's machine, or the swarm misses the node; neither is proof."""

    reason: str


SessionObservation = BootstrapObserved | BootstrapFailed | SwactorJoined | BootstrapClosed

NodeObservation = OperationSucceeded | OperationFailed | SessionObservation | NodeLost | NodeMissing
