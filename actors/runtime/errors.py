"""The errors that a cluster raises, and the leases that it may have left behind."""

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta

from msgspec import Struct

from cluster_reconciler.actors.reports.events import state_word
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.decider import ClusterState, ManagedNode
from cluster_reconciler.decider.state import has_unfetched_outputs
from cluster_reconciler.executors.picklable import PicklableError
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeAttemptId,
    NodeIntent,
    OperationId,
    OperationKind,
    ProviderKind,
)
from cluster_reconciler.messages.ids import attempt_identity
from cluster_reconciler.messages.money import dollars
from cluster_reconciler.messages.phrases import OPERATIONS
from cluster_reconciler.messages.uncoded import split_reason

NAMED_MAX = 20
"""The maximum number of nodes that an error message lists before it says "and N more"."""

_NO_NODE = "no node uses this machine, end it at the provider"


class LeftLease(Struct, frozen=True, gc=False):
    """A machine of the run that still exists, or may exist, at its provider."""

    node: LogicalNodeId
    attempt: NodeAttemptId
    provider: ProviderKind
    lease_id: str | None
    """The provider's id for the lease, or None if the create request is still unanswered."""
    identity: str
    """The machine's owner, such as "run 7, node worker-0, attempt 3".  Providers name machines
    after these values, so they help to find a machine whose id is unknown.
    """
    certain: bool
    """Whether the lease is known to exist."""
    detail: str

    def __str__(self) -> str:
        machine = self.lease_id or f"a machine of {self.identity} may exist"
        return f"{self.node} at provider {self.provider}: {machine} ({self.detail})"


class StrayLease(LeftLease, frozen=True, gc=False):
    """A machine that its provider lists but that belongs to no node, so the cluster will not
    destroy it.
    """


def describe_leftover(lease: ListedLease) -> str:
    """Describe a leftover machine for the user, as `NODE at provider PROVIDER: MACHINE_ID
    (DETAILS)`.
    """
    detail = f" ({lease.detail})" if lease.detail else ""
    machine = f"{lease.lease.provider}: {lease.lease.lease_id}{detail}"
    return f"{lease.identity.node} at provider {machine}"


class ClusterError(PicklableError):
    """The base class of the errors that a `Cluster` raises."""


class RunLocked(ClusterError):
    """Another process runs a cluster with this run id."""


class StartFailed(ClusterError):
    """The cluster could not start, because a provider could not list its existing machines.

    Without that list, a new machine might get the name of an old one.
    """


class ClusterClosed(ClusterError):
    """The cluster was closed before it could answer."""

    def __init__(self) -> None:
        super().__init__("the cluster is closed: start another one")


class DriverDied(ClusterError):
    """Raised when the cluster has crashed with an internal error.  `left` lists the machines that
    may still exist.
    """

    def __init__(self, reason: str, left: Sequence[LeftLease] = ()) -> None:
        text = f"internal error: {reason}; please report it; the next start takes over"
        super().__init__(_with_leftover_list(text, left))
        self.left = tuple(left)


class NotConverged(ClusterError):
    """Raised when the cluster has not reached its desired state within the timeout.

    The message lists the nodes that are still starting, stopping or waiting.  The `status`
    attribute has the details.
    """

    def __init__(self, status: ClusterStatus) -> None:
        missing = [node for node in status.nodes if not (node.desired and node.ready)]
        missing = [node for node in missing if node.desired or node.attempt is not None]
        missing = [node for node in missing if not node.result and node.phase != "queued"]
        missing += [node for node in status.nodes if node.desired and node.ready and node.waits_for]
        counts = status.counts
        summary = f"timed out: {counts.ready} of {counts.wanted} nodes are running"
        if counts.leaving:
            summary += f", {counts.leaving} stopping"
        if not missing and not status.converged:
            summary += "; the cluster waits for its next pass"
        lines = [
            summary,
            *[f"  {stall}" for stall in status.stalled],
            *[f"  {_describe_node(node, status.at)}" for node in missing[:NAMED_MAX]],
            *_and_more_lines(len(missing)),
        ]
        super().__init__("\n".join(lines))
        self.status = status


class NotFinished(ClusterError):
    """The timeout has passed, and some jobs have no result yet."""

    def __init__(self, status: ClusterStatus) -> None:
        jobs = [node for node in status.nodes if node.is_job]
        going = sorted((n for n in jobs if not n.result), key=lambda node: node.phase == "queued")
        lines = [
            f"timed out: {len(jobs) - len(going)} of {len(jobs)} jobs have ended",
            *[f"  {_describe_node(node, status.at)}" for node in going[:NAMED_MAX]],
            *_and_more_lines(len(going)),
        ]
        super().__init__("\n".join(lines))
        self.status = status


class JobsFailed(ClusterError):
    """All jobs have ended, and some have failed or none has succeeded.  The text says why."""

    def __init__(self, status: ClusterStatus) -> None:
        jobs = sum(node.is_job for node in status.nodes)
        failed, skipped = status.counts.failed, status.counts.skipped
        how = "could not run" if skipped and not failed else "failed"
        text = f"{failed or skipped} of {jobs} jobs {how}: {status.failure}"
        super().__init__(text if status.failure else "all jobs were cancelled")
        self.status = status


class BudgetSpent(ClusterError):
    """The run has nearly reached its spending limit, so all nodes are being stopped."""

    def __init__(self, status: ClusterStatus) -> None:
        spent = f" after about {dollars(status.spend.total)}" if status.spend else ""
        super().__init__(f"budget.total has stopped the run{spent}; raise it to go on")
        self.status = status


class DrainIncomplete(ClusterError):
    """Machines may remain after the cluster's shutdown.  `left` lists them.

    Either the shutdown timed out, or the machines belong to no node and so were not destroyed.
    """

    def __init__(self, left: Sequence[LeftLease]) -> None:
        super().__init__(_with_leftover_list(leftover_reason(left), left))
        self.left = tuple(left)


def leftover_reason(left: Sequence[LeftLease]) -> str:
    """Return a message that says why these machines remain after the cluster's shutdown: either it
    timed out, or the machines belong to no node.
    """
    if left and all(isinstance(lease, StrayLease) for lease in left):
        return "there are machines of this run that no node has"
    return "not all machines ended in time"


def possibly_left_leases(
    state: ClusterState, unanswered: Mapping[OperationId, timedelta] | None = None
) -> tuple[LeftLease, ...]:
    """List the cluster's machines that are not known to be destroyed, sorted by node id.

    `unanswered` says how long each pending provider operation has been running.  It is used to
    explain why a machine is still there.
    """
    ages = unanswered or {}
    leases = (
        _remaining_machine_of(node_id, node, ages) for node_id, node in sorted(state.nodes.items())
    )
    return tuple(lease for lease in leases if lease is not None)


def to_stray_lease(lease: ListedLease) -> LeftLease:
    """Build the record that reports a leftover machine, which its provider lists but no node
    owns.
    """
    identity, facts = lease.identity, lease.lease
    return StrayLease(
        node=identity.node,
        attempt=identity.attempt,
        provider=facts.provider,
        lease_id=facts.lease_id,
        identity=str(identity),
        certain=True,
        detail="; ".join(filter(None, (lease.detail, _NO_NODE))),
    )


def _remaining_machine_of(
    node_id: LogicalNodeId, node: ManagedNode, ages: Mapping[OperationId, timedelta]
) -> LeftLease | None:
    """Describe the node's machine if it exists or may exist, and otherwise return None."""
    record = node.record
    creating = node.pending is not None and node.pending.kind is OperationKind.CREATE_LEASE
    if record.lease is None and not creating and node.retry.ambiguous_operation is None:
        return None
    error = node.retry.last_error or ""
    return LeftLease(
        node=node_id,
        attempt=node.attempt,
        provider=record.desired.provider,
        lease_id=record.lease.lease_id if record.lease is not None else None,
        identity=str(attempt_identity(record.run_id, node_id, node.attempt)),
        certain=record.lease is not None,
        detail="; ".join(filter(None, (error, _removal_progress(node, ages)))),
    )


def _removal_progress(node: ManagedNode, ages: Mapping[OperationId, timedelta]) -> str:
    """Describe how far the removal of the node's machine has got."""
    pending = node.pending
    if has_unfetched_outputs(node) and node.life is not None and not node.life.may_run:
        return "it stays until its outputs are fetched"
    if pending is not None:
        age = ages.get(pending.id)
        so_far = f" for {age.total_seconds():.1f} s" if age is not None else ""
        asked = f"asked to {OPERATIONS[pending.kind]}, the provider has not answered{so_far}"
        if node.record.lease is None or pending.kind is OperationKind.DESTROY_LEASE:
            return asked
        return f"{asked}; its end is not asked for yet"
    if node.record.lease is None:
        return "the provider has not said whether it was made"
    if node.intent is NodeIntent.DELETING and node.retry.next_effect_at is not None:
        return "its end is asked for again after a wait"
    return "its end is not asked for yet"


def _describe_node(node: NodeStatus, now: datetime) -> str:
    """Describe a node's state, its last error and what it is waiting for."""
    cause, details = split_reason(node.last_error or "")
    text = f"{node.node} is {state_word(node)}{': ' if cause else ''}{cause}"
    if node.consecutive_failures > 1:
        text += f" ({node.consecutive_failures} failures in a row)"
    if waits := node.waits_for:
        left = (node.until - now).total_seconds() if node.until is not None else 0.0
        text += f"; waits for {waits}{f', at most {left:.3g} s' if left > 0 else ''}"
    return text + details


def _and_more_lines(total: int) -> list[str]:
    """Return the line "and N more" that ends a shortened list, or [] if all `total` items fit."""
    return [f"  and {total - NAMED_MAX} more"] if total > NAMED_MAX else []


def _with_leftover_list(summary: str, left: Sequence[LeftLease]) -> str:
    """Return the error text `summary`, followed by a list of the machines that may still exist."""
    if not left:
        return summary
    named = [f"  {lease}" for lease in left[:NAMED_MAX]]
    return "\n".join([f"{summary}; still there, or possibly:", *named, *_and_more_lines(len(left))])
