"""The messages that the driver accepts.

Several of them say only that something may have changed: a cycle then looks at the whole state.
"""

from datetime import timedelta
from enum import StrEnum, auto
from typing import Literal, final

from msgspec import Struct

from cluster_reconciler.messages.ids import LogicalNodeId, NodeAttemptId, NodeGroupId, ProviderKind
from cluster_reconciler.messages.lifecycle import Pruned
from cluster_reconciler.messages.observations import NodeObservation
from cluster_reconciler.messages.outcomes import ExecutorResult
from cluster_reconciler.messages.service_version import Versions
from cluster_reconciler.messages.shape import ClusterShape

OutdatedSetups = tuple[tuple[str, str, str], ...]
"""The setups that must run again, because a file that they name was edited.

An entry is (group, `setup`, snapshot), and applies to the group's machines that have this earlier
snapshot.  A `workdir` has no snapshots, so its entry is (node, `setup`, "").
"""


@final
class UpdateDesired(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """A request to change the running cluster so that it matches the configuration in `shape`."""

    shape: ClusterShape
    outdated_setups: OutdatedSetups = ()


@final
class OrderNodes(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """A request to restart, stop or start the named nodes or groups, according to `verb`.

    Besides "restart", "stop" and "start", the verb can be:

    - "cancel": stop jobs, and go on without them.  `names` may hold settings, as for "start".
    - "remove": take these nodes out of their services, and lower the counts.
    - "ready", "lost": the embedding program's verdict about one `attempt`.
    - "rerun": restart only the failed jobs.
    - "update": restart the nodes with outdated code, except jobs that have succeeded.
    - "move": restart services on another machine.
    - "displace": look for another listed provider for exactly these nodes on drained hosts.
    - "evict": make nodes leave their machines at once, without counting a failure.
    - "resume": clear the failures recorded for some hosts.  `names` then holds host names.
    - "anew": forget the results of finished jobs, so that they run again.
    - "use": note that the user is working on these reused machines, so that they are not idle.
    - "withdraw": cancel those of these jobs that have not begun.  The answer names them.
    - "close": stop waiting for more rows in the open matrices of these groups.
    - "spare": take `shape` and `code`, but let the jobs that have begun stay as they began.
    - "scan": add the fingerprints in `versions` where the applied ones are unknown.  In the named
      groups, they replace the applied ones.
    """

    verb: Literal[
        "restart",
        "stop",
        "start",
        "ready",
        "lost",
        "rerun",
        "update",
        "move",
        "evict",
        "resume",
        "anew",
        "spare",
        "cancel",
        "use",
        "withdraw",
        "close",
        "remove",
        "displace",
        "scan",
    ]
    names: tuple[str, ...]
    code: dict[NodeGroupId, str] = {}
    """A new snapshot of each group's `copy` folder, so that the restarted nodes get the latest
    code.  The entries are added to `ClusterShape.code`.
    """
    unfit: tuple[LogicalNodeId, ...] = ()
    """The nodes that must get a new machine if this request restarts them, because their current
    machine has an old image, has a plain service's old code, or cannot start.
    """
    shape: ClusterShape | None = None
    """A new shape to apply in the same step as the restart, or None to keep the current shape.
    With two separate messages, a node could start between the two changes.
    """
    stale: tuple[LogicalNodeId, ...] = ()
    """The reused machines that must repeat their `setup` command before the jobs run again.  Each
    is given by the id of the node that holds it.  This is ignored unless `shape` is set.
    """
    afresh: tuple[str, ...] = ()
    """The finished jobs whose results a "rerun" forgets, as "anew" does for all jobs.  This too is
    ignored unless `shape` is set.
    """
    attempt: int | None = None
    """The attempt that is meant, of the only node in `names`.  If it is over, nothing changes."""
    restarts: int | None = None
    """The node's number of restarts, which tells apart the processes of one `attempt`."""
    reason: str = ""
    """Why the node is "lost"."""
    pruned: Pruned | None = None
    """The cause of a "cancel" that prunes a trial.  It needs `attempt` and `life`."""
    life: int | None = None
    """The number of the life whose metrics caused the pruning."""
    new_machine: bool = False
    """Whether a "restart" of services also replaces their machines."""
    versions: Versions = {}
    """The new version of each service whose version changes with this request."""
    outdated_setups: OutdatedSetups = ()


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
class GetStatus(Struct, frozen=True, gc=False, tag=True):
    """Asks a `ClusterActor` for the `ClusterStatus`.  With `details`, providers are asked too."""

    details: bool = False


@final
class Trigger(Struct, frozen=True, gc=False, tag=True):
    """Asks the actor that manages the cluster to plan its next steps after a possible change."""


@final
class RunPass(Struct, frozen=True, gc=False, tag=True):
    """Asks for one round of reconciliation: compare the actual cluster with the desired one, and
    act on the differences.

    At most one of these messages is queued at a time.
    """


@final
class DeadlineDue(Struct, frozen=True, gc=False, tag=True):
    """Tells the actor that manages the cluster's state that a deadline has passed.

    The awaited result may already be in the actor's mailbox, behind this message.  So the actor
    first sends itself a copy with `judged=True`, and declares a timeout only when that copy
    arrives.
    """

    judged: bool = False


@final
class SafetyTick(Struct, frozen=True, gc=False, tag=True):
    """A periodic request to compare the cluster with its desired state, in case a change was
    missed.
    """


class Room(StrEnum):
    """Says whether a provider would give a task a machine now."""

    FREE = auto()
    FULL = auto()
    UNKNOWN = auto()
    """The provider's capacity cannot be known without requesting a machine."""


@final
class RoomSeen(Struct, frozen=True, gc=False, tag=True):
    """The result of checking a listed provider's capacity.  The check reserves and rents
    nothing.
    """

    group: NodeGroupId
    provider: ProviderKind
    room: Room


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
    | RoomSeen
)
