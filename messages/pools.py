"""Names and helpers for groups with `reuse`, whose tasks run one after another on pooled machines.

A group with `reuse` has an implicit second group, its pool.  A pool's node owns a machine, with its
tags, bill and timer, and runs only the `setup`.  A task's lease is its assignment to such a
machine.  See "Pools" in docs/design.md.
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
    """The assignment of a task to one of its group's reusable machines."""

    node: LogicalNodeId
    """The id of the placeholder node that owns the shared machine while tasks take turns on it."""
    attempt: NodeAttemptId
    lease_id: str
    """The provider's id of the reusable machine."""
    metadata: dict[str, str] = {}
    """The provider's metadata about the reusable machine.  The price is left out, so that the
    machine is not billed a second time for the task.
    """
    is_later: bool = False
    """Whether another task has used this machine before.  If so, this task gets less than the
    machine's full time limit.
    """
    spoiled: str = ""
    """The reason why the task could not be cleaned off the machine, which must therefore be
    destroyed.  It is empty otherwise.
    """

    def lease_of(self, provider: ProviderKind, task: NodeAttemptId) -> LeaseFacts:
        """Return a lease for the task's use of the reusable machine, so that the task can be
        handled like a node with its own machine.
        """
        return LeaseFacts(provider, f"{self.lease_id}#{task}", provider_metadata=self.metadata)


class Turn(Struct, frozen=True, gc=False):
    """A provider's record of which task occupies a reusable machine.  It lets a new reconciler find
    the task even if the state file is lost.
    """

    task: AttemptIdentity
    digest: str
    """A hash of the task's configuration.  A new reconciler uses it to see whether the running task
    is outdated.
    """
    place: Place


def served_by(group: str) -> NodeGroupId:
    """Given the name of a pool of reusable machines, return the name of the group whose tasks use
    it.  Any other name is returned unchanged.
    """
    return NodeGroupId(group.removesuffix(POOL))


def is_pool(spec: LogicalNodeSpec) -> bool:
    """Return whether the node stands for a reusable machine, rather than for a task or service."""
    lifecycle = spec.boot.lifecycle
    return lifecycle is not None and lifecycle.reuse and spec.group_id.endswith(POOL)


def is_pooled(spec: LogicalNodeSpec) -> bool:
    """Return whether the node is a task that runs on one of its group's reusable machines."""
    lifecycle = spec.boot.lifecycle
    return lifecycle is not None and lifecycle.reuse and not is_pool(spec)
