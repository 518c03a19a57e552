"""The names and values of `reuse`: machines are the nodes of a pool, and tasks take turns on them.

A group with `reuse` has a second group beside it, its pool, which nobody declares.  A pool's node
owns a machine, with its tags, bill and timer, and runs only the `setup`.  A task's lease is its
assignment to such a machine.  See "Pools" in docs/design.md.
"""

from msgspec import Struct

from cluster_reconciler.messages.facts import LeaseFacts
from cluster_reconciler.messages.ids import (
    POOL,
    AttemptIdentity,
    LogicalNodeId,
    NodeAttemptId,
    NodeGroupId,
    ProviderKind,
)
from cluster_reconciler.messages.shape import LogicalNodeSpec


class Place(Struct, frozen=True, gc=False, omit_defaults=True):
    """The assignment of a task with `reuse` to one machine of its pool."""

    node: LogicalNodeId
    """The id of the pool's node that owns the machine."""
    attempt: NodeAttemptId
    lease_id: str
    """The id of the pool machine's lease."""
    metadata: dict[str, str] = {}
    """The metadata of the machine's lease, without the price: only the pool's node has a bill."""
    is_later: bool = False
    """Whether other tasks have used the machine before, and with it a part of its wall time."""
    spoiled: str = ""
    """Why the task can be cleaned up only by destroying the machine, or else empty."""

    def lease_of(self, provider: ProviderKind, task: NodeAttemptId) -> LeaseFacts:
        """Return the lease that stands for this task's use of the pool machine."""
        return LeaseFacts(provider, f"{self.lease_id}#{task}", provider_metadata=self.metadata)


class Turn(Struct, frozen=True, gc=False):
    """A provider's record of which task occupies a pool machine, known without the state file."""

    task: AttemptIdentity
    digest: str
    """The digest of the task's spec."""
    place: Place


def served_by(group: str) -> NodeGroupId:
    """Return the name of the group that a pool serves.  Any other name is returned unchanged."""
    return NodeGroupId(group.removesuffix(POOL))


def is_pool(spec: LogicalNodeSpec) -> bool:
    """Return whether the node belongs to a pool, and so holds a machine for tasks."""
    lifecycle = spec.boot.lifecycle
    return lifecycle is not None and lifecycle.reuse and spec.group_id.endswith(POOL)


def is_pooled(spec: LogicalNodeSpec) -> bool:
    """Return whether the node is a task that takes its turn on a pool's machine."""
    lifecycle = spec.boot.lifecycle
    return lifecycle is not None and lifecycle.reuse and not is_pool(spec)
