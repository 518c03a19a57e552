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
    """Asks the driver to replace the desired shape."""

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
    """New code snapshots by group, to be added to `ClusterShape.code`."""
    unfit: tuple[LogicalNodeId, ...] = ()
    """The nodes that get a new machine if they restart: theirs has an old image or cannot start."""
    shape: ClusterShape | None = None
    """A new shape to accept just before the order, with no step of any node in between."""
    stale: tuple[LogicalNodeId, ...] = ()
    """The pool nodes that must repeat their setup.  It is used only together with `shape`."""


@final
class Drain(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """Asks the driver to remove all nodes, in a new generation, and to refuse every later shape."""

    wait: timedelta | None = None
    """The longest time that a node waits for the users of its address to stop first.

    With None, only the stop limits of those nodes apply.
    """


@final
class NodeObserved(Struct, frozen=True, gc=False, tag=True):
    """Reports an observation about one attempt that is not the result of an operation."""

    node: LogicalNodeId
    attempt: NodeAttemptId
    observation: NodeObservation


@final
class Trigger(Struct, frozen=True, gc=False, tag=True):
    """Asks the driver for a pass, because something may have changed."""


@final
class RunPass(Struct, frozen=True, gc=False, tag=True):
    """Compare the state with the shape, and act.  At most one is in the mailbox."""


@final
class DeadlineDue(Struct, frozen=True, gc=False, tag=True):
    """Notifies the driver that a deadline has passed.

    The driver sends itself a second message with `judged` set, and only then fails what is overdue.
    So results that are already in the mailbox count as in time.
    """

    judged: bool = False


@final
class SafetyTick(Struct, frozen=True, gc=False, tag=True):
    """Asks the driver for a pass at a fixed interval, in case one was missed."""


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
