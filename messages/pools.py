"""Names and helpers for groups with `reuse`, whose tasks run one after another on pooled machines.

A group with `reuse` has an implicit second group, its pool.  A pool's node owns a machine, with its
tags, bill and timer, and runs only the `setup`.  A task's lease is its assignment to such a
machine.  A job that lists providers has a pool at each.  See "Pools" in docs/design.md.
"""

from datetime import timedelta

from msgspec import Struct

from cluster_reconciler.messages.facts import LeaseFacts
from cluster_reconciler.messages.ids import (
    ENTRY_POOL,
    POOL,
    AttemptIdentity,
    LogicalNodeId,
    NodeAttemptId,
    NodeGroupId,
    ProviderKind,
    is_pool_name,
)
from cluster_reconciler.messages.shape import LogicalNodeSpec

IN_USE_GRACE = timedelta(seconds=30)
"""The least time for which a machine with `idle_timeout` stays after a report that it is in use."""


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

    def as_task_lease(self, provider: ProviderKind, task: NodeAttemptId) -> LeaseFacts:
        """Describe the shared machine as if the provider had allocated it to this task alone.

        The task's attempt number is appended to the machine's id.  Other code can then treat the
        task like any node with a machine of its own.
        """
        return LeaseFacts(provider, f"{self.lease_id}#{task}", provider_metadata=self.metadata)


def is_task_lease(lease: LeaseFacts, task: NodeAttemptId) -> bool:
    """Return whether `Place.as_task_lease` has made the lease for this attempt."""
    return lease.lease_id.endswith(f"#{task}")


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


def group_of_pool(group: str) -> NodeGroupId:
    """Map the name of an internal group that owns shared machines back to the user's group whose
    tasks run on them.

    This is the inverse of `pool_group_id`.  Any other name is returned unchanged.
    """
    job, is_of_entry, _ = group.partition(ENTRY_POOL)
    return NodeGroupId(job if is_of_entry else group.removesuffix(POOL))


def is_pool_machine_holder(spec: LogicalNodeSpec) -> bool:
    """Return whether this is an internal node whose only purpose is to hold a machine on which a
    group's tasks run one after another.
    """
    lifecycle = spec.boot.lifecycle
    return lifecycle is not None and lifecycle.reuse and is_pool_name(spec.group_id)


def is_job(spec: LogicalNodeSpec) -> bool:
    """Return whether the node is a job.  The internal nodes that own a pool's machines are not
    jobs.
    """
    lifecycle = spec.boot.lifecycle
    return (
        lifecycle is not None
        and lifecycle.is_job
        and not (lifecycle.reuse and is_pool_machine_holder(spec))
    )


def is_pooled_task(spec: LogicalNodeSpec) -> bool:
    """Return whether the node is a task that runs on one of its group's reusable machines."""
    lifecycle = spec.boot.lifecycle
    return lifecycle is not None and lifecycle.reuse and not is_pool_machine_holder(spec)
