"""Finds what a job holds at each entry of its list of providers: machines, and tasks that wait."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from cluster_reconciler.decider.addresses import address_of
from cluster_reconciler.decider.folding.failures import is_rental
from cluster_reconciler.decider.life import CONCLUDED
from cluster_reconciler.decider.lives.groups import Groups
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    ACTIVE,
    DESTROYED,
    ClusterState,
    InQueue,
    ManagedNode,
    Rest,
    has_ambiguous_create,
    is_live,
    life_of,
    lifecycle_of,
)
from cluster_reconciler.decider.steps import has_failed, holds_nothing
from cluster_reconciler.messages import (
    CreateDeferred,
    EndpointLookup,
    LeaseCreated,
    LogicalNodeId,
    NodeGroupId,
    NodeObservation,
    OperationSucceeded,
    ProviderKind,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.group import ListedProvider

ANSWER_TIME = timedelta(seconds=30)
"""How long a provider may take to give a machine before it counts as full."""
REST = timedelta(seconds=30)
"""How long a provider is not asked after a task has left it.  This doubles each time."""
REST_MAX = timedelta(minutes=8)
_DOUBLINGS_MAX = 20
_BY_AGE = attrgetter("attempt")

# -- one task -------------------------------------------------------------------------------------


def with_answer(task: ManagedNode, news: NodeObservation) -> ManagedNode:
    """Note in `in_queue` whether the provider has just said that the task must wait for room."""
    match news:
        case OperationSucceeded(outcome=EndpointLookup(is_placed=True)):
            return replace(task, in_queue=InQueue.PLACED)
        case OperationSucceeded(
            outcome=CreateDeferred(is_full=True) | EndpointLookup(is_queued=True)
        ):
            return replace(task, in_queue=InQueue.WAITING)
        case OperationSucceeded(outcome=CreateDeferred() | LeaseCreated() | EndpointLookup()):
            return replace(task, in_queue=None)
        case _:
            return task


def lacks_machine(task: ManagedNode) -> bool:
    """Return whether the task's attempt has not got a usable machine so far.

    A lease is not a machine, since it may be a place in a scheduler's queue.  But a rented machine
    counts from its accepted order, since it costs money from then on.
    """
    life = life_of(task)
    if life.has_run and life.end is None:  # Each cycle asks this of every running task.
        return False
    has_begun = life.has_run or life.began_at is not None or life.place is not None
    if (has_begun or task.record.connection) and not life.is_misplaced:
        return False
    is_ordered = is_rental(task) or (task.bill is not None and task.bill.is_certain)
    return not is_ordered and life.phase is not CONCLUDED


def is_tied(node: ManagedNode) -> bool:
    """Return whether a service's node has crashed, and takes a machine only from the same entry."""
    return bool(life_of(node).goes_to) and not lifecycle_of(node).is_job


def is_in_scheduler_queue(task: ManagedNode) -> bool:
    """Return whether the task holds a place that it would lose by leaving."""
    return task.record.lease is not None and task.in_queue is InQueue.WAITING


def can_leave(task: ManagedNode) -> bool:
    """Return whether it is certain that the waiting task leaves no machine behind.

    A create of unknown outcome stays, because a cleanup would not settle it any sooner.
    """
    if not is_live(task) or life_of(task).leaves or is_tied(task):
        return False
    return is_in_scheduler_queue(task) or (task.pending is None and holds_nothing(task))


def refused_at(task: ManagedNode, answer_time: timedelta = ANSWER_TIME) -> datetime:
    """Return the time from which this waiting task shows that its provider is full."""
    assert task.started_at is not None, f"{task.record.logical_node_id}: every attempt has a start"
    if task.record.lease is not None:  # Even an idle scheduler queues a job for a moment.
        return later(task.started_at, answer_time)
    return task.started_at if is_turned_down(task) else later(task.started_at, ANSWER_TIME)


def is_turned_down(task: ManagedNode) -> bool:
    """Return whether the provider has answered the task's request with no room, or an error."""
    has_create_failed = task.retry.last_error_attempt == task.attempt
    return task.record.lease is None and (has_create_failed or task.in_queue is InQueue.WAITING)


def doubled(span: timedelta, times: int) -> timedelta:
    """Return the span doubled so many times, up to a limit that keeps it from overflowing."""
    return span * (1 << min(times, _DOUBLINGS_MAX))


# -- one entry ------------------------------------------------------------------------------------


class Entry:
    """Holds one provider of a job's list, with the job's tasks that run or wait there."""

    def __init__(
        self, listed: ListedProvider, attempts: list[ManagedNode], rest: Rest | None, now: datetime
    ) -> None:
        self.provider = listed.provider
        self.parallel = listed.parallel
        self.wait = listed.wait
        self.failover = listed.failover
        self.stay = listed.stay
        self.attempts = attempts
        """All of the job's tasks on this provider, in no particular order."""
        self.waiting = sorted(filter(lacks_machine, attempts), key=_BY_AGE)
        self.asking = [task for task in self.waiting if is_live(task) or has_ambiguous_create(task)]
        """The waiting tasks whose request may still bring a machine, the oldest first."""
        self.refusals = [*map(refused_at, self.asking)]
        """The time from which each task in `asking` shows that the provider is full."""
        self.machines = len(self.attempts) - len(self.waiting)
        self.spares: list[ManagedNode] = []
        """The machines of the entry's pool that no task has or awaits.  They may still boot."""
        self.unclaimed_requests: list[ManagedNode] = []
        """The nodes of that pool that ask for a machine, although their task has gone."""
        self.returning: list[ManagedNode] = []
        """The nodes of a service that have crashed here, and have yet to ask again."""
        self.rest = rest if rest is not None and rest.machines == self.machines else None
        # An attempt that ends without a machine cannot stay to show that the provider is full.
        for task in self.waiting:
            ends_now = task.intent is ACTIVE and (has_failed(task) or life_of(task).is_misplaced)
            if ends_now and not (self.rest and self.rest.until > now):
                asks_again_at = task.retry.restart_at or life_of(task).next_at or now
                self.rest = self.rest_after(task, asks_again_at)

    @property
    def times_abandoned(self) -> int:
        """Count the tasks that gave up on this provider since its number of machines changed."""
        return self.rest.times if self.rest else 0

    def rest_after(self, task: ManagedNode, start: datetime) -> Rest:
        """Return the pause in requests that begins at `start`, as `task` leaves this provider."""
        length = min(doubled(REST, self.times_abandoned), REST_MAX)
        has_queue = task.record.lease is not None
        return Rest(later(start, length), self.machines, self.times_abandoned + 1, has_queue)

    def places(self) -> int:
        """Return how many more tasks may be sent to this provider now."""
        if self.parallel is None:
            return 0 if self.asking else 1
        return self.parallel - len(self.attempts) - len(self.returning)


# -- one job --------------------------------------------------------------------------------------


class PoolUse(NamedTuple):
    """Says how the tasks of a job with `reuse` use the pools at its entries."""

    stand_ins: Mapping[LogicalNodeId, ManagedNode]
    """Each task that awaits a node of a pool, as if it had made that node's request itself."""
    unclaimed: Sequence[ManagedNode]
    """The pools' nodes that have an attempt, and that no task has or awaits."""


NO_POOLS = PoolUse({}, ())


def entries_now(
    rests: Mapping[ProviderKind, Rest],
    name: NodeGroupId,
    groups: Groups,
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
    *,
    pools: PoolUse = NO_POOLS,
) -> list[Entry]:
    """Return the job's entries in order.  Only tasks that have an attempt are examined."""
    attempts: defaultdict[ProviderKind, list[ManagedNode]] = defaultdict(list)
    for node_id in groups.slotted[name]:
        attempt = pools.stand_ins.get(node_id) or observed.nodes[node_id]
        attempts[attempt.record.desired.provider].append(attempt)
    entries = {
        listed.provider: Entry(listed, attempts[listed.provider], rests.get(listed.provider), now)
        for listed in desired.lives[name].providers
    }
    for node in pools.unclaimed:
        entry = entries[desired.lives[node.record.group_id].provider]
        if lacks_machine(node):
            entry.unclaimed_requests.append(node)
        else:
            entry.spares.append(node)
    if not desired.lives[name].boot.is_job:
        for node in tied_nodes(name, observed, desired):
            if node.record.stage is DESTROYED and node.record.desired.provider in entries:
                entries[node.record.desired.provider].returning.append(node)
    return [*entries.values()]


def tied_nodes(
    name: NodeGroupId, observed: ClusterState, desired: ExpandedShape
) -> list[ManagedNode]:
    """Return the service's wanted nodes that have crashed, and have not got a machine again."""
    nodes = (observed.nodes.get(node) for node in desired.members[name] if node in desired.nodes)
    return [node for node in nodes if node is not None and is_tied(node)]


def count_queued(
    name: NodeGroupId, groups: Groups, observed: ClusterState, desired: ExpandedShape
) -> int:
    """Count the tasks that have no attempt, and wait neither for a job nor for an address."""
    for _, service in desired.references.get(name, ()):
        if group_of(service) != name and address_of(service, observed, desired) is None:
            return 0
    if name in desired.pools and groups.has_unknown_task(name, desired):
        return 0
    return groups.machines_needed(name, desired)


def served_wait(
    name: NodeGroupId, observed: ClusterState, desired: ExpandedShape
) -> timedelta | None:
    """Return the wait that a service has served, or None if no node is about to need a machine.

    A node that is losing its machine has waited for that entry once, and does not wait again.  Nor
    does one from before the service had a list, which has no `life`.  The nodes of a removed entry
    share one wait, although a rolling update replaces them one by one.  A crash is no wait.
    """
    entries = desired.provider_lists[name]
    waits = []
    for node_id in desired.members[name]:
        node = observed.nodes.get(node_id)
        if node is None or node.record.stage is DESTROYED or node_id not in desired.nodes:
            continue
        entry = entries.get(node.record.desired.provider)
        if entry is None:
            waits.append(timedelta(0))
        elif not (is_live(node) or is_tied(node)) and (
            node.life is None or not lacks_machine(node)
        ):
            waits.append(entry.wait)
    return max(waits, default=None)
