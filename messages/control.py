"""The messages that the driver takes.

Several of them say only that something may have changed: a pass then looks at the whole state.
"""

from datetime import timedelta
from typing import Literal, final

from msgspec import Struct

from cluster_reconciler.messages.ids import LogicalNodeId, NodeAttemptId, NodeGroupId
from cluster_reconciler.messages.observations import NodeObservation
from cluster_reconciler.messages.outcomes import ExecutorResult
from cluster_reconciler.messages.shape import ClusterShape


@final
class UpdateDesired(Struct, frozen=True, gc=False, tag=True):
    """Ask for another shape."""

    shape: ClusterShape


@final
class OrderNodes(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """Restart, stop or start the nodes or groups with these names.

    "rerun" restarts only the jobs among them that have failed.  "update" restarts the nodes whose
    code is not the latest, except jobs that have succeeded.  "move" restarts services on another
    machine, also those that would keep theirs.  "evict" takes the machines of these nodes: see
    `EVICTED`.  "resume" takes names of hosts, and forgets the failures there.
    "anew" forgets the jobs that have ended, so that they run as in a new cluster.
    """

    verb: Literal["restart", "stop", "start", "rerun", "update", "move", "evict", "resume", "anew"]
    names: tuple[str, ...]
    code: dict[NodeGroupId, str] = {}
    """New entries for `ClusterShape.code`."""
    unfit: tuple[LogicalNodeId, ...] = ()
    """Nodes whose machine has an older image, or cannot start.  Those of them that restart get a
    new one."""
    shape: ClusterShape | None = None
    """It is accepted first, and no node takes a step in between."""
    stale: tuple[LogicalNodeId, ...] = ()
    """With `shape`: the nodes of pools that repeat their setup."""


@final
class Drain(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """Ask for no nodes at all, in a new generation, and refuse every later shape."""

    wait: timedelta | None = None
    """How long from now a node may wait for those that name it to stop.  None: their own limits."""


@final
class NodeObserved(Struct, frozen=True, gc=False, tag=True):
    """News of one attempt that answers no operation."""

    node: LogicalNodeId
    attempt: NodeAttemptId
    observation: NodeObservation


@final
class Trigger(Struct, frozen=True, gc=False, tag=True):
    """Something may have changed."""


@final
class RunPass(Struct, frozen=True, gc=False, tag=True):
    """Compare the state with the shape, and act.  At most one is in the mailbox."""


@final
class DeadlineDue(Struct, frozen=True, gc=False, tag=True):
    """A deadline has passed.  The driver then sends itself a second one, with `judged`, and only at
    that one fails what is overdue: results that are in the mailbox already are in time."""

    judged: bool = False


@final
class SafetyTick(Struct, frozen=True, gc=False, tag=True):
    """Comes at a fixed interval, in case a pass was missed."""


DriverMessage = (
    UpdateDesired
    | OrderNodes
    | Drain
    | NodeObserved
    | ExecutorResult
    | Trigger
    | RunPass
    | DeadlineDue
    | SafetyTick
)
