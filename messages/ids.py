"""The ids of a run: distinct types for the type checker, plain numbers and strings at run time.

A logical node is a slot.  An attempt is one machine in that slot.  An operation is one call to a
provider for one attempt.
"""

from typing import NewType

from msgspec import Struct

RunId = NewType("RunId", int)
NodeGroupId = NewType("NodeGroupId", str)
RoleId = NewType("RoleId", str)
LogicalNodeId = NewType("LogicalNodeId", str)
ProviderKind = NewType("ProviderKind", str)
ProviderLeaseId = NewType("ProviderLeaseId", str)
SwactorId = NewType("SwactorId", str)
NodeAttemptId = NewType("NodeAttemptId", int)
BootstrapSessionId = NewType("BootstrapSessionId", int)


class OperationId(Struct, frozen=True, order=True, gc=False):
    """Identifies one provider call, by the node attempt that makes it and a sequence number."""

    attempt: NodeAttemptId
    sequence: int

    def __str__(self) -> str:
        return f"op({self.attempt},{self.sequence})"


class AttemptIdentity(Struct, frozen=True, order=True, gc=False):
    """Identifies one attempt of a node in a run.  Providers name machines and sessions after it."""

    run_id: RunId
    node: LogicalNodeId
    attempt: NodeAttemptId

    def __str__(self) -> str:
        return f"run {self.run_id}, node {self.node}, attempt {self.attempt}"


def surplus_id(node: LogicalNodeId, attempt: NodeAttemptId) -> LogicalNodeId:
    """Return the temporary node id under which a node's duplicate machine is cleaned up.

    No shape can contain such an id.
    """
    return LogicalNodeId(f"{node}~{attempt}")


def identity_in(run_id: RunId, slot: LogicalNodeId, attempt: NodeAttemptId) -> AttemptIdentity:
    """Return the identity by which the provider knows a node's machine.

    `slot` is the node's id.  The `~ATTEMPT` suffix that marks a duplicate machine is removed.
    """
    return AttemptIdentity(run_id, LogicalNodeId(slot.removesuffix(f"~{attempt}")), attempt)


POOL = ".pool"
"""The suffix that is added to a group's name to name its pool of reusable machines.  The name of a
group with `reuse` must not end with it.
"""


def pool_of(group: str) -> NodeGroupId:
    """Return the name of the generated group that holds this group's reusable machines."""
    return NodeGroupId(group + POOL)
