"""Works out from a run's status why none of its calls makes progress."""

from msgspec import Struct

from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.messages.codes import FOR_CAPACITY, WaitKind

WORKING = {"running", "setup", "finishing"}
_TURNS = {WaitKind.PARALLEL, WaitKind.POOL}
_QUEUES = {WaitKind.QUEUE, *FOR_CAPACITY}


class StallReason(Struct, frozen=True):
    """The reason why no call is running."""

    text: str
    is_fault: bool
    """Whether the nodes fail to get machines, rather than wait in a queue or for the user."""


def why_no_call_runs(status: RunStatus) -> StallReason | None:
    """Return why no call runs, or None if some call or machine is making progress."""
    # Ignore a pool's node that is "running", because it merely holds a machine.
    nodes = [n for n in status.nodes if not (n.result or (n.is_pool and n.state == "running"))]
    nodes = [node for node in nodes if node.wait_kind not in _TURNS] or nodes
    reasons = [*map(_why_node_is_stalled, nodes)]
    if None in reasons:
        return None
    return min(filter(None, reasons), key=lambda reason: reason.is_fault, default=None)


def _why_node_is_stalled(node: NodeView) -> StallReason | None:
    """Return why this node makes no progress, or None if it does."""
    name = node.node
    if node.state in WORKING:
        return None
    if node.state == "stopped":
        return StallReason(f"{name} is stopped, and waits for `start` or `cancel`", False)
    if node.state == "unreachable":
        return StallReason(f"{name} cannot be reached, but may still run; see `status`", False)
    if node.wait_kind in _QUEUES:
        return StallReason(f"{name} waits for {node.waits_for}", False)
    if node.machine and not node.error and node.wait_kind != WaitKind.NEVER_STARTS:
        return None
    cause = node.error or f"it waits for {node.waits_for or 'its turn'}"
    return StallReason(f"{name} has not started: {cause}", True)
