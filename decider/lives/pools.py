"""Assigns the tasks of a group with `reuse` to machines, and decides how many machines it needs.

- A machine has at most one task, from that task's create until its attempt is destroyed.  Meanwhile
  its own node takes no step, so it is destroyed only after the task's stop and fetch.
- The one exception is a task whose cleanup fails.  The machine is then destroyed, and the task
  waits until that is confirmed, so the task never runs again while that machine may exist.
- A pool has as many machines as there are due and unfinished tasks, up to `parallel`.  A spare one
  is given back after `idle_timeout`.
- A job that lists providers has a pool at each entry.  Only a task that was sent there makes a
  machine, and `spares.py` says which others stay.

See "Pools" in docs/design.md.
"""

from collections.abc import Collection, Iterable
from datetime import datetime, timedelta

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider import tries
from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.lives.entries import (
    PoolReservations,
    can_withdraw_request,
    lacks_machine,
)
from cluster_reconciler.decider.lives.groups import Condition, GroupCounts, needs_setup
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    DESTROYED,
    Backlog,
    ClusterState,
    ManagedNode,
    counts_against_parallel,
    is_live,
    life_of,
    physical_host_of,
    pool_assignment_of,
)
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId
from cluster_reconciler.messages.ids import pool_group_id
from cluster_reconciler.messages.money import PRICE
from cluster_reconciler.messages.pools import IN_USE_GRACE, Place, group_of_pool

_Conditions = frozenset[Condition]


class Pool(Struct, frozen=True, gc=False):
    """The assignment of tasks to machines, for a group whose tasks take turns on machines
    (`reuse`).

    It is computed afresh for each plan.  That is cheap even for many tasks, because only those that
    may run at once are examined.
    """

    tasks: dict[LogicalNodeId, ManagedNode]
    """Maps the node id of each occupied machine in the pool to the task that uses it."""
    offers: dict[LogicalNodeId, Place]
    """Maps the ids of waiting tasks to the free machines that they are now given."""
    needed: frozenset[LogicalNodeId]
    """The node ids of the pool's machines that have no task yet, but must be kept or created for
    upcoming tasks.
    """
    refused: frozenset[LogicalNodeId] = frozenset()
    """The ids of the free machines that all waiting tasks avoid.  A task avoids a machine whose
    host it has already failed on.
    """
    claims: dict[LogicalNodeId, ManagedNode] = {}
    """In a list's pool, the node whose machine or request each waiting task counts on."""
    unclaimed: tuple[ManagedNode, ...] = ()
    """In a list's pool, the other free nodes that have an attempt, the readiest first."""

    @classmethod
    def of(
        cls, pool: NodeGroupId, groups: GroupCounts, observed: ClusterState, desired: ExpandedShape
    ) -> Pool:
        """Work out which task gets which machine in this pool."""
        group = group_of_pool(pool)
        nodes = observed.nodes
        at_work = sorted(
            (nodes[task_id] for task_id in groups.pooled[group]), key=lambda task: task.attempt
        )
        tasks = {
            machine.record.logical_node_id: task
            for task in at_work
            if (machine := assigned_pool_machine(task, observed))
        }
        if pool not in desired.pools.get(group, ()):
            return cls(tasks, {}, frozenset())
        free = {
            name: conditions
            for name, conditions in groups.members[pool].items()
            if name not in tasks and _can_take_tasks(conditions)
        }
        order = sorted(free, key=lambda name: _machine_sort_key(name, nodes.get(name), free[name]))
        is_safe = not groups.has_unknown_task(group, desired)
        ready = [nodes[name] for name in order if is_safe and Condition.PREPARED in free[name]]
        seekers = [task for task in at_work if _needs_pool_machine(task, groups.members[group])]
        if pool in desired.listed_pools:
            seekers = [
                task for task in seekers if _stays_at_provider(desired.lives[pool].provider, task)
            ]
        offers = _match_tasks_to_machines(seekers, ready)
        offered = {offer.node for offer in offers.values()}
        unused = {node.record.logical_node_id for node in ready} - offered
        refused = frozenset(unused if len(offers) < len(seekers) else ())
        others = [name for name in order if name not in offered and name not in refused]
        if pool in desired.listed_pools:
            kept = observed.backlogs.get(group, Backlog()).kept
            result = cls(tasks, offers, frozenset(), refused)._with_reserved_machines(
                seekers, others, kept, nodes
            )
        else:
            due = len(seekers) + groups.machines_needed(group, desired)
            busy = sum(map(counts_against_parallel, tasks.values()))
            at_once = 1 if group in desired.turns else desired.lives[group].at_once
            more = min(due, at_once - busy) - len(offered)
            result = cls(tasks, offers, frozenset((*offered, *others[: max(0, more)])), refused)
        if too_many := _nodes_blocked_by_old_pool(pool, result.needed, groups, observed, desired):
            return replace(result, needed=result.needed.difference(too_many))
        return result

    def _with_reserved_machines(
        self,
        seekers: Iterable[ManagedNode],
        others: Collection[LogicalNodeId],
        kept: Collection[LogicalNodeId],
        nodes: dict[LogicalNodeId, ManagedNode],
    ) -> Pool:
        """Return the pool with one of the free nodes `others` reserved for each task that still
        lacks a machine.  This applies to jobs that list providers.
        """
        begun = {
            name: nodes[name]
            for name in others
            if name in nodes and counts_against_parallel(nodes[name])
        }
        order = sorted(begun, key=lambda name: _request_sort_key(begun[name]))
        order += (name for name in others if name not in begun)
        waiting = (task.record.logical_node_id for task in seekers)
        awaited = dict(zip((n for n in waiting if n not in self.offers), order, strict=False))
        rest = [name for name in order[len(awaited) :] if name in begun]
        claims = {task: begun[name] for task, name in awaited.items() if name in begun}
        claims |= {task: nodes[offer.node] for task, offer in self.offers.items()}
        needed = {*awaited.values(), *(offer.node for offer in self.offers.values())}
        needed.update(name for name in rest if name in kept)
        unclaimed = tuple(begun[name] for name in rest)
        return replace(self, needed=frozenset(needed), claims=claims, unclaimed=unclaimed)


def _stays_at_provider(provider: str, task: ManagedNode) -> bool:
    """Return whether the task is assigned to this provider, and is not marked to leave it."""
    return task.record.desired.provider == provider and not life_of(task).leaves


def _request_sort_key(node: ManagedNode) -> tuple[int, int]:
    """Sort pool nodes with machines first, and new requests that are easy to cancel last."""
    if not lacks_machine(node):
        return 0, 0
    return 1 + can_withdraw_request(node), node.attempt


def _nodes_blocked_by_old_pool(
    pool: NodeGroupId,
    needed: Collection[LogicalNodeId],
    groups: GroupCounts,
    observed: ClusterState,
    desired: ExpandedShape,
) -> list[LogicalNodeId]:
    """Return the `needed` nodes that must wait until the machines of an earlier pool are gone.

    A job's pool gets another name when the job gains or loses its list.
    """
    spec = desired.lives[pool]
    job = group_of_pool(pool)
    earlier = (
        pool_group_id(job) if pool in desired.listed_pools else pool_group_id(job, spec.provider)
    )
    machines = (observed.nodes[name] for name in groups.slotted[earlier])
    left = sum(machine.record.desired.provider == spec.provider for machine in machines)
    if not left:
        return []
    own = groups.slotted[pool]
    new = sorted(name for name in needed if name not in own)
    return new[max(0, spec.at_once - left - len(own)) :]


def pool_reservations(
    job: NodeGroupId, groups: GroupCounts, observed: ClusterState, desired: ExpandedShape
) -> PoolReservations:
    """Return which machines of the job's pools are reserved for tasks, and which are free."""
    stand_ins = {}
    unclaimed: list[ManagedNode] = []
    for name in desired.pools.get(job, ()):
        pool = Pool.of(name, groups, observed, desired)
        for task, machine in pool.claims.items():
            stand_ins[task] = _task_with_machine_state(machine, observed.nodes[task])
        unclaimed += pool.unclaimed
    return PoolReservations(stand_ins, unclaimed)


def _task_with_machine_state(machine: ManagedNode, task: ManagedNode) -> ManagedNode:
    """Return a temporary view of the task, as if it had requested the pool machine itself.

    Only the pool's node receives the provider's answers.  This view lets the rules for provider
    lists see whether the provider is full, and whether the task may move.  Never store it.
    """
    has_error = machine.retry.last_error_attempt == machine.attempt
    return replace(
        machine,
        attempt=task.attempt,
        record=replace(machine.record, logical_node_id=task.record.logical_node_id),
        retry=replace(machine.retry, last_error_attempt=task.attempt if has_error else None),
        life=replace(life_of(machine), goes_to=life_of(task).goes_to),
    )


def assigned_pool_machine(task: ManagedNode, observed: ClusterState) -> ManagedNode | None:
    """Return the node that stands for the reusable machine assigned to `task`.  Return None if no
    machine is assigned, or if it is gone.
    """
    assignment = pool_assignment_of(task)
    node = observed.nodes.get(assignment.node) if assignment else None
    is_there = node is not None and node.record.stage is not DESTROYED
    return node if assignment and node and is_there and node.attempt == assignment.attempt else None


def _can_take_tasks(conditions: _Conditions) -> bool:
    """Return whether a reusable machine with these conditions can take tasks now or later: it is
    wanted, has not failed for good, and is not being given up.
    """
    return Condition.WANTED in conditions and conditions.isdisjoint(
        (Condition.CONCLUDED, Condition.GOES)
    )


def _machine_sort_key(
    name: LogicalNodeId, node: ManagedNode | None, conditions: _Conditions
) -> tuple[object, ...]:
    """Return a sort key for reusable machines, lowest for the machine that could start a task
    soonest.
    """
    lacks = (
        condition not in conditions
        for condition in (Condition.PREPARED, Condition.WARM, Condition.BUSY)
    )
    has_address = node is not None and node.record.connection is not None
    return *lacks, not has_address, Condition.HAS_SLOT not in conditions, len(name), name


def _needs_pool_machine(task: ManagedNode, members: dict[LogicalNodeId, _Conditions]) -> bool:
    is_wanted = Condition.WANTED in members[task.record.logical_node_id]
    return is_wanted and is_live(task) and pool_assignment_of(task) is None


def _match_tasks_to_machines(
    seekers: list[ManagedNode], ready: list[ManagedNode]
) -> dict[LogicalNodeId, Place]:
    """Assign each task in `seekers` the first suitable pool machine that is still free, if any."""
    offers = {}
    for task in seekers:
        if machine := next((node for node in ready if _machine_suits_task(node, task)), None):
            ready = [node for node in ready if node is not machine]
            offers[task.record.logical_node_id] = _make_assignment(machine)
    return offers


def _machine_suits_task(machine: ManagedNode, task: ManagedNode) -> bool:
    """Return whether `task` may run on the reusable `machine`.

    A task avoids the hosts that were blamed for its failures.  But it accepts any machine newer
    than itself, because the provider has already tried to avoid those hosts for that machine.
    """
    life = task.life or Life()
    failed = (setback.host for setback in life.setbacks if life.returned)
    return machine.attempt > task.attempt or physical_host_of(machine) not in failed


def _make_assignment(node: ManagedNode) -> Place:
    """Return the record that assigns a task to the reusable machine that `node` represents."""
    lease, life = node.record.lease, node.life or Life()
    assert lease is not None, f"{node.record.logical_node_id}: it is prepared"
    metadata = {key: text for key, text in lease.provider_metadata.items() if key != PRICE}
    is_later = life.idle_since is not None
    return Place(node.record.logical_node_id, node.attempt, lease.lease_id, metadata, is_later)


def idle_until(node: ManagedNode, desired: ExpandedShape) -> datetime | None:
    """Return when the `idle_timeout` of this reusable machine expires.

    Return None if there is no such timeout, or if the machine has yet to run its setup script.
    """
    life, timeout = node.life or Life(), desired.lives[node.record.group_id].idle_timeout
    since = life.idle_since or (life.end.at if life.end else node.started_at)
    return later(since, timeout) if since and timeout and not needs_setup(node, life) else None


def restart_idle_timeout(
    machine: ManagedNode, desired: ExpandedShape, now: datetime
) -> ManagedNode:
    """Restart the `idle_timeout` of a reusable machine, because the user has a session on it."""
    group = desired.lives.get(machine.record.group_id)
    if not (group and group.idle_timeout and machine.life and is_live(machine)):
        return machine
    # The user's session is reported only periodically.  If `idle_timeout` is short, set
    # `idle_since` to a future time, so that the machine does not time out between two reports.
    since = later(now, max(timedelta(0), IN_USE_GRACE - group.idle_timeout))
    return replace(machine, life=replace(machine.life, idle_since=since))


def update_machine_for_task(
    machine: ManagedNode, task: ManagedNode, now: datetime
) -> tuple[ManagedNode, float | None]:
    """Update a machine that tasks use in turn, when `task` arrives on it or leaves it.

    Return `(machine, cost)`.  When the task leaves a paid machine, `cost` is the dollars spent
    during its stay.  Otherwise `cost` is None.
    """
    life, cost = machine.life or Life(), machine.bill.cost(now) if machine.bill else None
    if pool_assignment_of(task) is not None:
        return replace(machine, life=replace(tries.reset_try_count(life), billed=cost or 0.0)), None
    # Remove the machine from the pool if the task's attempt on it has failed.  The machine might
    # have stopped, or might be about to shut down.
    leaves = life.leaves or task.record.failed_at is not None
    life = replace(life, idle_since=now, leaves=leaves)
    return replace(machine, life=life), cost_of_current_task(machine, now)


def cost_of_current_task(machine: ManagedNode, now: datetime) -> float | None:
    """Return the dollars that a reusable machine has cost since it got its task, or None if it has
    no price.
    """
    billed = (machine.life or Life()).billed
    return max(0.0, machine.bill.cost(now) - billed) if machine.bill else None
