"""The observed state of the cluster.

All values are frozen.  `ClusterState.nodes` is the driver's own dict: only the driver changes it,
and others get copies.
"""

from datetime import datetime, timedelta
from enum import StrEnum, auto
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster_reconciler.decider.account import Account, Bill, Quote
from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.retry import END_OF_TIME
from cluster_reconciler.messages import (
    BootstrapSessionId,
    ClusterShape,
    EndCause,
    Fetching,
    HostEndpoint,
    Lifecycle,
    LogicalNodeId,
    NodeAttemptId,
    NodeGroupId,
    NodeIntent,
    NodeRecord,
    NodeStage,
    NotFetched,
    OperationId,
    OperationKind,
    SessionObservation,
)
from cluster_reconciler.messages.addresses import Addresses
from cluster_reconciler.messages.lifecycle import CHECKPOINTS, folder_name
from cluster_reconciler.messages.pools import Place
from cluster_reconciler.messages.shape import ALL_LIVES, EVICTED

ATTEMPT_ID_MAX = NodeAttemptId(2**64 - 1)
"""The upper bound of attempt ids.  It is never used itself, as the next id must fit in 64 bits."""

FIRST_SEQUENCE = 1

_SERVICE = Lifecycle()

# Python 3.11 takes 0.15 µs to read a member of an enumeration, and 0.01 µs for a module's name.
ACTIVE, DELETING = NodeIntent.ACTIVE, NodeIntent.DELETING
LEASE_REQUESTED, ENDPOINT_KNOWN = NodeStage.LEASE_REQUESTED, NodeStage.ENDPOINT_KNOWN
BOOTSTRAP_RUNNING, SWACTOR_JOINED = NodeStage.BOOTSTRAP_RUNNING, NodeStage.SWACTOR_JOINED
DORMANT, FAILED, DESTROYED = NodeStage.DORMANT, NodeStage.FAILED, NodeStage.DESTROYED


class PendingOperation(Struct, frozen=True, gc=False):
    """An operation that is running.  It is recorded before its effect is submitted, so that no
    effect runs unknown to the state."""

    id: OperationId
    kind: OperationKind
    deadline: datetime
    """When the operation counts as timed out."""
    adopt_only: bool = False


class RetryState(Struct, frozen=True, gc=False):
    """A node's failure count and retry deadlines.

    Each deadline is computed once, when its cause is observed, and decisions only read it.  So the
    same state gives the same plan.
    """

    consecutive_failures: int = 0
    """The number of failures in a row.  It survives a restart, and resets at readiness ‡."""
    next_effect_at: datetime | None = None
    """The earliest time for the node's next provider call.  A success clears it."""
    restart_at: datetime | None = None
    """The earliest time at which a new attempt may replace this failed one."""
    last_error: str | None = None
    """The latest counted failure; cleared when the node becomes ready."""
    ambiguous_operation: OperationId | None = None
    """A create (no lease is known) or a start (a lease is known) whose outcome is unknown.  It
    stays until its result is found, or is known not to exist ‡."""
    ambiguous_since: datetime | None = None
    """The time since which the outcome of `ambiguous_operation` has been unknown."""
    last_error_attempt: NodeAttemptId | None = None
    """The attempt that had `last_error`; it may be an earlier one."""


class ProgressWait(StrEnum):
    """What a node waits for with a deadline."""

    ENDPOINT = auto()
    JOIN = auto()


JOIN = ProgressWait.JOIN


class ProgressDeadline(Struct, frozen=True, gc=False):
    """The deadline by which an attempt must get its endpoint or join the swarm.

    While no session is known, it is checked only when a look-up or start is answered, because a
    node that waits for its turn under a limit must not fail ‡.
    """

    wait: ProgressWait
    deadline: datetime


class InQueue(StrEnum):
    """How far a machine has come in its provider's queue."""

    WAITING = auto()
    PLACED = auto()


class Missing(Struct, frozen=True, gc=False):
    """Records that a provider's listing lacks a node's machine, or that the node is silent.

    The machine counts as gone only when a direct look-up does not find it either.
    """

    reason: str
    since: datetime


class ManagedNode(Struct, frozen=True, gc=False):
    """One node: its current attempt, what is known of it, and its pending operation."""

    attempt: NodeAttemptId
    intent: NodeIntent
    record: NodeRecord
    active_bootstrap: BootstrapSessionId | None = None
    """The running session.  `record.bootstrap` keeps its facts after it has ended."""
    pending: PendingOperation | None = None
    """The operation that is running, at most one."""
    next_operation_sequence: int = FIRST_SEQUENCE
    retry: RetryState = RetryState()
    progress: ProgressDeadline | None = None
    """The deadline for the endpoint or the join, set only while the node is starting."""
    kept: tuple[SessionObservation, ...] = ()
    """Session reports that arrived before the start's result, buffered until that result comes."""
    ready_at: datetime | None = None
    failures_before_ready: int = 0
    """The failures before the node became ready.  If it is lost soon after, the count continues
    from here: a command that crashes after joining must back off too."""
    deleting_since: datetime | None = None
    cancel_deadline: datetime | None = None
    """The time after which the machine is destroyed even if cancelling its session keeps failing.
    """
    started_at: datetime | None = None
    """When this attempt began."""
    cancel_failures: int = 0
    """How often, during this cleanup, a cancel or the search for a session has failed."""
    missing: Missing | None = None
    """The suspicion that the machine is gone, until a look-up settles it.  The node runs on."""
    under_repair: bool = False
    """Whether the node was lost after being ready, and is now being replaced.

    It holds one of its group's repair slots until it is ready again or has another failure.
    """
    addresses: Addresses = ()
    """The addresses of other nodes that the command was given, fixed at its first start."""
    attach_until: datetime | None = None
    """The deadline for reattaching to a node that was ready under an earlier reconciler.

    The node probably still runs, so until then neither a timeout nor a failed start ends the
    attempt.
    """
    trial_time: timedelta | None = None
    """How long the node must stay ready before a rolling update moves on to the next node.

    A `Restart` with a cause sets it.
    """
    exited: bool = False
    """Whether the attempt failed because its command was seen to exit, so the loss is certain."""
    life: Life | None = None
    """The state of the command's latest start, or None if the node's spec has no lifecycle."""
    quote: Quote | None = None
    bill: Bill | None = None
    """The machine's costs, set while a machine with a known price exists or may exist."""
    failed_rentals: int = 0
    """How many rented machines in a row have failed before their first login, or were taken back
    before their command began.  A change, a requested restart and a takeover reset it."""
    stopped_by: datetime | None = None
    """The time after which the nodes whose addresses this node uses no longer wait for its stop.

    It is set when the stop begins.
    """
    in_queue: InQueue | None = None
    """The last reported queue status of a gang member's machine that has no endpoint yet."""


class Gathering(Struct, frozen=True, gc=False, omit_defaults=True):
    """The state of a gang's wait for a full set of machines.

    `lives/gathering.py` has the rules.
    """

    since: Annotated[datetime, Meta(tz=True)] | None = None
    """When the gang began to hold only some of its machines, or finished releasing them."""
    is_overlong: bool = False
    """Whether the gang has waited for its remaining machines longer than a normal start takes."""
    rounds: int = 0
    """How often the gang has given its machines back since it last ran or was changed."""
    released: frozenset[LogicalNodeId] = frozenset()
    """The members that must give their machines back, and may not request new ones for now."""
    pause: timedelta | None = None
    """How long the released members wait, or None to wait until another member gets a machine."""


class ClusterState(Struct, frozen=True, gc=False):
    """Everything that is known of the cluster."""

    observed_generation: int = 0
    """The latest generation that a pass has planned for.  Its nodes need not be ready."""
    next_attempt_id: NodeAttemptId = NodeAttemptId(1)
    """The id for the next new attempt.  It only grows, so no id is used twice."""
    nodes: dict[LogicalNodeId, ManagedNode] = {}
    account: Account = Account()
    ordered_until: datetime = END_OF_TIME
    """The time after which nodes stop without waiting for each other, so a drain ends in time."""
    gatherings: dict[NodeGroupId, Gathering] | None = {}
    """Each incomplete gang's wait for machines, or None in old traces, where it had no limit.

    Like `nodes`, this dict is changed in place, and only by the driver.
    """

    def copied(self) -> "ClusterState":
        """Return a copy of the state that the driver's later changes do not affect."""
        gatherings = None if self.gatherings is None else dict(self.gatherings)
        return replace(self, nodes=dict(self.nodes), gatherings=gatherings)


def has_ambiguous_create(node: ManagedNode) -> bool:
    """Return whether a create may have made a lease that is not known."""
    return node.retry.ambiguous_operation is not None and node.record.lease is None


def has_ambiguous_start(node: ManagedNode) -> bool:
    """Return whether a start may have made a session that is not known."""
    return node.retry.ambiguous_operation is not None and node.record.lease is not None


def is_lost(node: ManagedNode) -> bool:
    """Return whether the attempt has failed after being ready, and its cleanup has not begun."""
    return node.intent is ACTIVE and node.record.failed_at is not None and node.ready_at is not None


def needs_repair(node: ManagedNode) -> bool:
    """Return whether the node is lost, and its replacement is limited by `repair_share`.

    That limit protects services against false reports of losses.  It does not apply to jobs, gangs
    or commands that have exited, whose nodes may wait for each other.
    """
    if not is_lost(node) or node.exited:
        return False
    return not (lifecycle_of(node).is_job or lifecycle_of(node).together)


def is_live(node: ManagedNode) -> bool:
    """Return whether the attempt is neither failed nor being deleted."""
    return node.intent is ACTIVE and node.record.failed_at is None


def lifecycle_of(node: ManagedNode) -> Lifecycle:
    """Return the lifecycle in the node's current spec, or that of a service if it has none."""
    return node.record.desired.boot.lifecycle or _SERVICE


def assignment_of(node: ManagedNode) -> Place | None:
    """Return the pool machine assigned to a task with `reuse`, or None if it has none."""
    return None if node.life is None else node.life.place


def is_spoiled(node: ManagedNode) -> bool:
    """Return whether a pooled task can be cleaned up only by destroying its machine."""
    assignment = assignment_of(node)
    return assignment is not None and bool(assignment.spoiled)


def is_billed(node: ManagedNode) -> bool:
    """Return whether the node's machine, or the pool machine that it uses, costs money."""
    if assignment_of(node) is None or node.record.lease is None:
        return node.bill is not None
    return node.record.lease.metadata.is_rented


def starts_alone(node: ManagedNode) -> bool:
    """Return whether the node's machine can start its command without a reconciler."""
    return node.record.lease is not None and node.record.lease.metadata.starts_alone


def hardware_of(node: ManagedNode) -> str:
    """Return the name of the physical host of the node's machine, or "" if it is unknown."""
    endpoint = node.record.connection
    return (endpoint.hardware or "") if type(endpoint) is HostEndpoint else ""


def is_asked_to_restart(node: ManagedNode, shape: ClusterShape) -> bool:
    """Return whether a requested restart is still to come."""
    node_id, life = node.record.logical_node_id, node.life
    if shape.restarts.get(node_id) != node.attempt:
        return False
    return life is None or shape.restart_lives.get(node_id) in {life.number, ALL_LIVES}


def is_asked_to_move(node: ManagedNode, shape: ClusterShape) -> bool:
    """Return whether a restart of the node on a different machine has been requested."""
    is_move = shape.restart_lives.get(node.record.logical_node_id) == ALL_LIVES
    return is_move and is_asked_to_restart(node, shape)


def is_evicted(node: ManagedNode, shape: ClusterShape) -> bool:
    """Return whether the attempt must give up its machine now."""
    node_id = node.record.logical_node_id
    return shape.restart_lives.get(node_id) == EVICTED and shape.restarts[node_id] == node.attempt


def is_released(node: ManagedNode, state: ClusterState) -> bool:
    """Return whether the node must give up its machine because its gang stayed incomplete."""
    gathering = state.gatherings.get(node.record.group_id) if state.gatherings else None
    return gathering is not None and node.record.logical_node_id in gathering.released


def owes_outputs(node: ManagedNode) -> bool:
    """Return whether the machine may have outputs that are neither fetched nor given up."""
    life = node.life
    if life is None or not life.has_run or life.is_misplaced or not lifecycle_of(node).outputs:
        return False
    return life.fetch is None or type(life.fetch) is Fetching


def keeps_disk(node: ManagedNode) -> bool:
    """Return whether the node's machine can be stopped with its disk kept.

    Only the user gives up the results on such a machine.
    """
    lease = node.record.lease
    return lease is not None and lease.metadata.stopped_price is not None


def may_stop_unseen(node: ManagedNode) -> bool:
    """Return whether the machine may stop while unobserved, and report its lower cost later."""
    lease = node.record.lease
    return lease is not None and bool(lease.metadata.stopped_price)


def owes_result(node: ManagedNode) -> bool:
    """Return whether the job's result is still to be read from a machine that keeps its disk."""
    life = node.life
    if life is None or not life.may_run or life.is_setup or type(life.fetch) is NotFetched:
        return False
    return keeps_disk(node)


def is_unread(node: ManagedNode) -> bool:
    """Return whether the job is marked as lost, but its stopped machine may hold the
    real result."""
    end = node.life.end if node.life else None
    return end is not None and end.cause is EndCause.LOST and owes_result(node)


def outputs_folder(node: ManagedNode) -> str:
    """Return the local folder to which the node's outputs are fetched."""
    return f"{lifecycle_of(node).outputs_to}/{folder_name(node.record.logical_node_id)}"


def copies_folder(node: ManagedNode) -> str:
    """Return the local folder to which the node's checkpoints are copied."""
    name = folder_name(node.record.logical_node_id)
    return f"{lifecycle_of(node).outputs_to}/{CHECKPOINTS}/{name}"


def without_session(node: ManagedNode) -> ManagedNode:
    """Clear the session state of a node whose life has ended.

    The stop that follows covers every session, known or not.
    """
    retry = node.retry
    if has_ambiguous_start(node):
        retry = replace(retry, ambiguous_operation=None, ambiguous_since=None)
    return replace(node, active_bootstrap=None, kept=(), retry=retry)
