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
    """Identifies one call to a provider.  `attempt` identifies one try at running a node, and
    `sequence` numbers the calls of that try.
    """

    attempt: NodeAttemptId
    sequence: int

    def __str__(self) -> str:
        return f"op({self.attempt},{self.sequence})"


class AttemptIdentity(Struct, frozen=True, order=True, gc=False):
    """Identifies one attempt to run a node, by run, node and attempt number.

    A node begins a new attempt whenever it needs a new machine.  Providers derive the names of
    machines and other resources from this identity.
    """

    run_id: RunId
    node: LogicalNodeId
    attempt: NodeAttemptId

    def __str__(self) -> str:
        return f"run {self.run_id}, node {self.node}, attempt {self.attempt}"


def duplicate_machine_node_id(node: LogicalNodeId, attempt: NodeAttemptId) -> LogicalNodeId:
    """Return a made-up node id, `NODE~ATTEMPT`, for tracking a duplicate machine until it is
    destroyed.

    The id cannot clash with that of a configured node.
    """
    return LogicalNodeId(f"{node}~{attempt}")


def attempt_identity(run_id: RunId, slot: LogicalNodeId, attempt: NodeAttemptId) -> AttemptIdentity:
    """Build the identity (run, node and attempt number) that names a machine in calls to a
    provider.

    `slot` is normally the node's id.  A duplicate machine is tracked under a made-up id such as
    "worker-0~3"; the identity then has the real id, "worker-0".
    """
    return AttemptIdentity(run_id, LogicalNodeId(slot.removesuffix(f"~{attempt}")), attempt)


POOL = ".pool"
"""The suffix that is added to a group's name to name its pool of reusable machines.  The name of a
group with `reuse` must not end with it.
"""
ENTRY_POOL = f"{POOL}@"
"""What joins the names of a job and of a listed provider, to name the job's pool there."""


def pool_group_id(group: str, entry: str = "") -> NodeGroupId:
    """Return the name of the internal group that owns the machines on which the tasks of `group`
    run one after another.

    A job with a list of providers has such a group for each provider, whose name is `entry`.
    """
    return NodeGroupId(group + ENTRY_POOL + entry if entry else group + POOL)


def is_pool_name(group: str) -> bool:
    """Return whether this is the name of a pool: the internal group that owns the machines of a job
    with `reuse`.
    """
    return group.endswith(POOL) or ENTRY_POOL in group
