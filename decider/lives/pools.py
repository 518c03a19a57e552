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
from cluster_reconciler.decider.lives.entries import PoolUse, can_leave, lacks_machine
from cluster_reconciler.decider.lives.groups import Condition, Groups, needs_setup
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    DESTROYED,
    Backlog,
    ClusterState,
    ManagedNode,
    assignment_of,
    hardware_of,
    has_slot,
    is_live,
    life_of,
)
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId
from cluster_reconciler.messages.ids import pool_of
from cluster_reconciler.messages.money import PRICE
from cluster_reconciler.messages.pools import USE_LASTS, Place, served_by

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
        cls, pool: NodeGroupId, groups: Groups, observed: ClusterState, desired: ExpandedShape
    ) -> "Pool":
        """Work out which task gets which machine in this pool."""
        group = served_by(pool)
        nodes = observed.nodes
        at_work = sorted(
            (nodes[task_id] for task_id in groups.pooled[group]), key=lambda task: task.attempt
        )
        tasks = {
            machine.record.logical_node_id: task
            for task in at_work
            if (machine := machine_of(task, observed))
        }
        if pool not in desired.pools.get(group, ()):
            return cls(tasks, {}, frozenset())
        free = {
            name: conditions
            for name, conditions in groups.members[pool].items()
            if name not in tasks and _may_serve(conditions)
        }
        order = sorted(free, key=lambda name: _rank(name, nodes.get(name), free[name]))
        is_safe = not groups.has_unknown_task(group, desired)
        ready = [nodes[name] for name in order if is_safe and Condition.PREPARED in free[name]]
        seekers = [task for task in at_work if _seeks(task, groups.members[group])]
        if pool in desired.listed_pools:
            seekers = [task for task in seekers if _stays_at(desired.lives[pool].provider, task)]
        offers = _offers(seekers, ready)
        offered = {offer.node for offer in offers.values()}
        unused = {node.record.logical_node_id for node in ready} - offered
        refused = frozenset(unused if len(offers) < len(seekers) else ())
        others = [name for name in order if name not in offered and name not in refused]
        if pool in desired.listed_pools:
            kept = observed.backlogs.get(group, Backlog()).kept
            result = cls(tasks, offers, frozenset(), refused)._claimed(seekers, others, kept, nodes)
        else:
            due = len(seekers) + groups.machines_needed(group, desired)
            busy = sum(map(has_slot, tasks.values()))
            more = min(due, desired.lives[group].at_once - busy) - len(offered)
            result = cls(tasks, offers, frozenset((*offered, *others[: max(0, more)])), refused)
        if too_many := _beyond_limit(pool, result.needed, groups, observed, desired):
            return replace(result, needed=result.needed.difference(too_many))
        return result

    def _claimed(
        self,
        seekers: Iterable[ManagedNode],
        others: Collection[LogicalNodeId],
        kept: Collection[LogicalNodeId],
        nodes: dict[LogicalNodeId, ManagedNode],
    ) -> "Pool":
        """Return a list's pool in which each task without an offer counts on one of `others`."""
        begun = {name: nodes[name] for name in others if name in nodes and has_slot(nodes[name])}
        order = sorted(begun, key=lambda name: _rank_of_request(begun[name]))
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


def _stays_at(provider: str, task: ManagedNode) -> bool:
    return task.record.desired.provider == provider and not life_of(task).leaves


def _rank_of_request(node: ManagedNode) -> tuple[int, int]:
    """Return a sort key that puts machines first, and last the request that is best given up."""
    if not lacks_machine(node):
        return 0, 0
    return 1 + can_leave(node), node.attempt


def _beyond_limit(
    pool: NodeGroupId,
    needed: Collection[LogicalNodeId],
    groups: Groups,
    observed: ClusterState,
    desired: ExpandedShape,
) -> list[LogicalNodeId]:
    """Return the `needed` nodes that must wait until the machines of an earlier pool are gone.

    A job's pool gets another name when the job gains or loses its list.
    """
    spec = desired.lives[pool]
    job = served_by(pool)
    earlier = pool_of(job) if pool in desired.listed_pools else pool_of(job, spec.provider)
    machines = (observed.nodes[name] for name in groups.slotted[earlier])
    left = sum(machine.record.desired.provider == spec.provider for machine in machines)
    if not left:
        return []
    own = groups.slotted[pool]
    new = sorted(name for name in needed if name not in own)
    return new[max(0, spec.at_once - left - len(own)) :]


def use_of_pools(
    job: NodeGroupId, groups: Groups, observed: ClusterState, desired: ExpandedShape
) -> PoolUse:
    """Return what the rules of a job's list must know about its pools."""
    stand_ins = {}
    unclaimed: list[ManagedNode] = []
    for name in desired.pools.get(job, ()):
        pool = Pool.of(name, groups, observed, desired)
        for task, machine in pool.claims.items():
            stand_ins[task] = _stand_in(machine, observed.nodes[task])
        unclaimed += pool.unclaimed
    return PoolUse(stand_ins, unclaimed)


def _stand_in(machine: ManagedNode, task: ManagedNode) -> ManagedNode:
    """Return the task as it would be if it had asked for the machine itself.

    The provider answers only the pool's node.  So this value, which is never stored, shows a list's
    rules whether the entry is full, and whether the task may leave.
    """
    has_error = machine.retry.last_error_attempt == machine.attempt
    return replace(
        machine,
        attempt=task.attempt,
        record=replace(machine.record, logical_node_id=task.record.logical_node_id),
        retry=replace(machine.retry, last_error_attempt=task.attempt if has_error else None),
        life=replace(life_of(machine), goes_to=life_of(task).goes_to),
    )


def machine_of(task: ManagedNode, observed: ClusterState) -> ManagedNode | None:
    """Return the node that stands for the reusable machine assigned to `task`.  Return None if no
    machine is assigned, or if it is gone.
    """
    assignment = assignment_of(task)
    node = observed.nodes.get(assignment.node) if assignment else None
    is_there = node is not None and node.record.stage is not DESTROYED
    return node if assignment and node and is_there and node.attempt == assignment.attempt else None


def _may_serve(conditions: _Conditions) -> bool:
    """Return whether a reusable machine with these conditions can take tasks now or later: it is
    wanted, has not failed for good, and is not being given up.
    """
    return Condition.WANTED in conditions and conditions.isdisjoint(
        (Condition.CONCLUDED, Condition.GOES)
    )


def _rank(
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


def _seeks(task: ManagedNode, members: dict[LogicalNodeId, _Conditions]) -> bool:
    is_wanted = Condition.WANTED in members[task.record.logical_node_id]
    return is_wanted and is_live(task) and assignment_of(task) is None


def _offers(seekers: list[ManagedNode], ready: list[ManagedNode]) -> dict[LogicalNodeId, Place]:
    offers = {}
    for task in seekers:
        if machine := next((node for node in ready if _suits(node, task)), None):
            ready = [node for node in ready if node is not machine]
            offers[task.record.logical_node_id] = _assignment_to(machine)
    return offers


def _suits(machine: ManagedNode, task: ManagedNode) -> bool:
    """Return whether `task` may run on the reusable `machine`.

    A task avoids the hosts that were blamed for its failures.  But it accepts any machine newer
    than itself, because the provider has already tried to avoid those hosts for that machine.
    """
    life = task.life or Life()
    failed = (setback.host for setback in life.setbacks if life.returned)
    return machine.attempt > task.attempt or hardware_of(machine) not in failed


def _assignment_to(node: ManagedNode) -> Place:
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


def after_use(machine: ManagedNode, desired: ExpandedShape, now: datetime) -> ManagedNode:
    """Restart the `idle_timeout` of a reusable machine, because the user has a session on it."""
    group = desired.lives.get(machine.record.group_id)
    if not (group and group.idle_timeout and machine.life and is_live(machine)):
        return machine
    # A short timeout must not expire between two reports.
    since = later(now, max(timedelta(0), USE_LASTS - group.idle_timeout))
    return replace(machine, life=replace(machine.life, idle_since=since))


def after_task_change(
    machine: ManagedNode, task: ManagedNode, now: datetime
) -> tuple[ManagedNode, float | None]:
    """Update a machine that tasks use in turn, when `task` arrives on it or leaves it.

    Return `(machine, cost)`.  When the task leaves a paid machine, `cost` is the dollars spent
    during its stay.  Otherwise `cost` is None.
    """
    life, cost = machine.life or Life(), machine.bill.cost(now) if machine.bill else None
    if assignment_of(task) is not None:
        return replace(machine, life=replace(tries.reset(life), billed=cost or 0.0)), None
    # A machine on which an attempt has failed may be stopped, or about to end.
    leaves = life.leaves or task.record.failed_at is not None
    life = replace(life, idle_since=now, leaves=leaves)
    return replace(machine, life=life), cost_of_turn(machine, now)


def cost_of_turn(machine: ManagedNode, now: datetime) -> float | None:
    """Return the dollars that a reusable machine has cost since it got its task, or None if it has
    no price.
    """
    billed = (machine.life or Life()).billed
    return max(0.0, machine.bill.cost(now) - billed) if machine.bill else None
