"""The names and values of `reuse`: machines are the nodes of a pool, and tasks take turns on them.

A group with `reuse` has a second group beside it, its pool, which nobody declares.  A pool's node
owns a machine, with its tags, bill and timer, and runs only the `setup`.  A task's lease is a place
on such a machine.  See "Pools" in docs/design.md.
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
    """The machine on which a task has its turn."""

    node: LogicalNodeId
    """Of the pool."""
    attempt: NodeAttemptId
    lease_id: str
    """Of that attempt."""
    metadata: dict[str, str] = {}
    """Of that lease, without its price: only the pool's node has a bill."""
    is_later: bool = False
    """Other tasks have used the machine before, and so a part of its wall time."""
    spoiled: str = ""
    """Why the place cannot be removed.  It then goes with its machine."""

    def lease_of(self, provider: ProviderKind, task: NodeAttemptId) -> LeaseFacts:
        """The task's own lease."""
        return LeaseFacts(provider, f"{self.lease_id}#{task}", provider_metadata=self.metadata)


class Turn(Struct, frozen=True, gc=False):
    """Which task has a machine.  Its provider knows that also without the state file."""

    task: AttemptIdentity
    digest: str
    """Of the task's spec."""
    place: Place


def served_by(group: str) -> NodeGroupId:
    """The group whose pool this is.  Any other name stays as it is."""
    return NodeGroupId(group.removesuffix(POOL))


def is_pool(spec: LogicalNodeSpec) -> bool:
    """Whether the node holds a machine for tasks."""
    return (one := spec.boot.lifecycle) is not None and one.reuse and spec.group_id.endswith(POOL)


def is_pooled(spec: LogicalNodeSpec) -> bool:
    """Whether the node is a task that takes its turn on a pool's machine."""
    return (one := spec.boot.lifecycle) is not None and one.reuse and not is_pool(spec)
