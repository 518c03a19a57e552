"""The messages that the driver accepts.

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
    """Asks the driver, which owns the cluster state, to work towards a new desired cluster."""

    shape: ClusterShape


@final
class OrderNodes(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """A request to restart, stop or start the named nodes or groups, according to `verb`.

    "rerun" restarts only failed jobs.  "update" restarts the nodes with outdated code, except jobs
    that have succeeded.  "move" restarts services on another machine.  "evict" makes nodes leave
    their machines at once, without counting a failure.  "resume" takes host names, and clears the
    failures recorded for them.  "anew" forgets the results of finished jobs, so that they run
    again.
    """

    verb: Literal["restart", "stop", "start", "rerun", "update", "move", "evict", "resume", "anew"]
    names: tuple[str, ...]
    code: dict[NodeGroupId, str] = {}
    """New code snapshots by group, to be added to `ClusterShape.code`."""
    unfit: tuple[LogicalNodeId, ...] = ()
    """The nodes that must get a new machine if this request restarts them, because their current
    machine has an old image or cannot start.
    """
    shape: ClusterShape | None = None
    """A new desired cluster to apply just before this request, so that no node acts between the two
    changes.
    """
    stale: tuple[LogicalNodeId, ...] = ()
    """The node ids of the reusable machines that must run their setup again.  This is used only if
    `shape` is set.
    """


@final
class Drain(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """A request to shut the cluster down: remove all nodes, and refuse any later configuration."""

    wait: timedelta | None = None
    """The longest time that a node waits for its dependents to stop first.  Its dependents are the
    nodes that use its address.

    With None, the node waits for as long as their own stop timeouts allow.
    """


@final
class NodeObserved(Struct, frozen=True, gc=False, tag=True):
    """Reports an event of a node other than the result of a provider call, such as its exit."""

    node: LogicalNodeId
    attempt: NodeAttemptId
    observation: NodeObservation


@final
class Trigger(Struct, frozen=True, gc=False, tag=True):
    """Asks the driver to plan the cluster's next steps, because something may have changed."""


@final
class RunPass(Struct, frozen=True, gc=False, tag=True):
    """Makes the driver compare the observed and desired cluster, and act on the differences.  At
    most one such message is queued at a time.
    """


@final
class DeadlineDue(Struct, frozen=True, gc=False, tag=True):
    """Notifies the driver that a deadline has passed.

    The driver sends itself a second message with `judged` set, and only then fails what is overdue.
    So results that are already in the mailbox count as in time.
    """

    judged: bool = False


@final
class SafetyTick(Struct, frozen=True, gc=False, tag=True):
    """A periodic message that makes the driver plan again, in case it has missed a change."""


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
