"""What a node's decision needs to know of its group: whether its gang is whole, and whether the
jobs before it have succeeded.

Each node has a `Condition`, and each group counts the conditions of its nodes.  So one event costs
the same in a group of any size.  Both planners use this class: one fills a new one in each pass,
and the other updates the nodes that have changed.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from datetime import datetime
from enum import Enum, auto
from graphlib import TopologicalSorter

from cluster_reconciler.decider.addresses import awaited, why_replaced
from cluster_reconciler.decider.life import JobResult, Life
from cluster_reconciler.decider.node import is_steady
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import END_OF_TIME
from cluster_reconciler.decider.state import (
    DESTROYED,
    ClusterState,
    InQueue,
    ManagedNode,
    is_asked_to_restart,
    is_evicted,
    is_live,
    is_unread,
    lifecycle_of,
    starts_alone,
)
from cluster_reconciler.decider.steps import due, holds_nothing
from cluster_reconciler.messages import LogicalNodeId, LogicalNodeSpec, NodeGroupId
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.pools import is_pool, is_pooled, served_by
from cluster_reconciler.messages.spec_changes import SpecChange, change_between, is_same_work


class Condition(Enum):
    """One thing that may be true of a node."""

    __hash__ = object.__hash__  # That of `Enum` is written in Python, and each event needs dozens.

    EXISTS = auto()
    WANTED = auto()
    NEEDS_MACHINE = auto()
    HAS_SLOT = auto()
    """It counts against `parallel`."""
    HAS_MACHINE = auto()
    """Or may have one."""
    AT_WORK = auto()
    """It has a machine, and is a wanted job or a task whose row was removed."""
    UNSETTLED = auto()
    """It keeps the cluster from being converged."""
    OUTDATED = auto()
    BUSY = auto()
    """A command or a setup may run."""
    IN_STEP = auto()
    """Its command runs, has succeeded, or has a result that waits on a stopped machine."""
    DONE = auto()
    """Its command has succeeded, and nothing of it runs."""
    MAY_BE_DONE = auto()
    """Its command has succeeded, or has not been stopped yet."""
    PREPARED = auto()
    """Its command could start now."""
    EXHAUSTED = auto()
    """It has used up its tries."""
    OVERDRAWN = auto()
    """Even if one is excused."""
    HAS_PROGRESS = auto()
    WAS_PREEMPTED = auto()
    OWES_CHECKPOINTS = auto()
    """Its gang shares them, and its machine may have newer ones than are known here."""
    CONCLUDED = auto()
    SUCCEEDED = auto()
    """This and FAILED also say that its machine is gone."""
    FAILED = auto()
    LEFT_OUT = auto()
    """It has FAILED and is stopped, so later steps go on without it."""
    HOLDS = auto()
    """This and the following are for members of a gang.  It has a machine that it can give back."""
    KEEPS = auto()
    """Its command has run on one of the user's own machines, whose files may be the only copy."""
    LACKS = auto()
    """It has no machine that could serve it, or is queued for one."""
    MAY_HOLD = auto()
    """None of these three is known yet."""
    LEAVES = auto()
    """It LACKS, and its old machine is not gone yet."""
    PAYS = auto()
    """It HOLDS, and that costs money."""
    HAS_FILES = auto()
    """It HOLDS, and its command has run there."""
    POOLED = auto()
    """A task with `reuse` that has a place, or may get one."""
    WARM = auto()
    """This and the following are for the nodes of a pool.  Its machine is set up."""
    GOES = auto()
    """Its machine takes no further task."""
    UNACCOUNTED = auto()
    """Its machine has done more than the stored state knows, so a task may run there."""


class GangStep(Enum):
    """What a gang does next.  A group that is no gang is always WHOLE."""

    WHOLE = auto()
    """Each member runs or has succeeded."""
    GATHER = auto()
    """Members stop, and get their machines ready."""
    START = auto()
    STOP = auto()
    """Members stop, and nothing begins: no try is left, or a stop may yet show that all have
    succeeded."""
    FAIL = auto()
    SUCCEED = auto()
    REST = auto()
    """All members have their result."""


def is_outdated(node: ManagedNode, spec: LogicalNodeSpec, desired: ExpandedShape) -> bool:
    """Whether the command must start anew with all its tries, whatever its result was."""
    if node.life is not None and node.life.is_overtaken:
        return True
    change = change_between(node.record.desired, spec)
    if change in {SpecChange.NEW_LIFE, SpecChange.NEW_MACHINE} and not _success_holds(node, spec):
        return True
    if node.life is not None and node.life.size and lifecycle_of(node).together:
        count = desired.lives[spec.group_id].count
        return node.life.size != count or is_asked_to_restart(node, desired.shape)
    return is_asked_to_restart(node, desired.shape)


def _success_holds(node: ManagedNode, spec: LogicalNodeSpec) -> bool:
    """More time or memory for the rest of a sweep is no reason to repeat this job."""
    has_succeeded = node.life is not None and node.life.outcome is JobResult.SUCCEEDED
    return has_succeeded and is_same_work(node.record.desired, spec)


def needs_setup(node: ManagedNode, life: Life) -> bool:
    """Whether the next life on this machine is the setup."""
    is_due = lifecycle_of(node).setup not in {"", life.set_up}
    return is_due and not (is_pooled(node.record.desired) or starts_alone(node))


def must_move(node: ManagedNode, life: Life) -> bool:
    """Whether the next life needs another machine."""
    is_used = life.has_run or (life.is_setup and not life.set_up)
    return is_used and lifecycle_of(node).restart_on == "new-machine"


def must_leave(node: ManagedNode, life: Life, desired: ExpandedShape) -> bool:
    """Whether the node gives up its machine at once, whatever its group does."""
    is_used_up = life.end is not None and life.end.is_last
    is_unwanted = life.is_misplaced or life.leaves or life.is_overtaken
    is_unwanted = is_unwanted or (life.has_run and is_pool(node.record.desired))  # UNACCOUNTED
    return is_unwanted or is_used_up or is_evicted(node, desired.shape)


def is_borrowed(node: ManagedNode) -> bool:
    """Whether its machine is rented or comes from a scheduler, and is not the user's own."""
    told = node.record.lease.metadata if node.record.lease else None
    return node.bill is not None or (told is not None and (told.is_rented or told.is_free))


def is_exhausted(node: ManagedNode, life: Life) -> bool:
    """Whether a job has no try left."""
    lifecycle = lifecycle_of(node)
    tries = life.tries - is_excused(node, life)
    return lifecycle.is_job and tries >= lifecycle.tries and not life.has_succeeded


def is_excused(node: ManagedNode, life: Life) -> bool:
    """Whether its latest try does not count.  Each such try needs a new copy of its own."""
    return life.has_progress and life.may_be_excused and lifecycle_of(node).restart != "never"


class Groups:
    """The conditions of all nodes that have lives."""

    def __init__(self) -> None:
        self.members: defaultdict[NodeGroupId, dict[LogicalNodeId, frozenset[Condition]]] = (
            defaultdict(dict)
        )
        self._counts: defaultdict[NodeGroupId, Counter[Condition]] = defaultdict(Counter)
        self._group: dict[LogicalNodeId, NodeGroupId] = {}
        self._desired: ExpandedShape | None = None
        self._seen: dict[LogicalNodeId, ManagedNode] = {}
        """The values behind the conditions that depend on nothing else but `_desired`."""
        self._needy: set[NodeGroupId] = set()
        """The groups in which a node needs a machine."""
        self.pooled: defaultdict[NodeGroupId, set[LogicalNodeId]] = defaultdict(set)
        """The POOLED nodes of each group."""
        self.total: Counter[Condition] = Counter()
        self.changed: set[NodeGroupId] = set()
        """The groups whose counts have changed since this was last cleared."""

    @classmethod
    def of(cls, observed: ClusterState, desired: ExpandedShape, now: datetime) -> "Groups":
        """From all nodes."""
        groups, nodes = cls(), observed.nodes
        having = [node_id for node_id, node in nodes.items() if node.life is not None]
        wanted = desired.nodes if desired.lives else ()
        groups.update([*having, *wanted], observed, desired, now)
        return groups

    def __contains__(self, node_id: LogicalNodeId) -> bool:
        return node_id in self._group

    def __bool__(self) -> bool:
        return bool(self._group)

    def update(
        self,
        node_ids: Iterable[LogicalNodeId],
        observed: ClusterState,
        desired: ExpandedShape,
        now: datetime,
    ) -> None:
        """Look at these nodes again."""
        if desired is not self._desired:
            self._desired, self._seen = desired, {}
        for node_id in node_ids:
            node, spec = observed.nodes.get(node_id), desired.nodes.get(node_id)
            if node is not None and self._seen.get(node_id) is node:
                continue
            self._seen.pop(node_id, None)
            if (node is not None and node.life) or (spec is not None and spec.boot.lifecycle):
                if node is not None and not (node.addresses or lifecycle_of(node).together):
                    self._seen[node_id] = node
                about = spec or observed.nodes[node_id].record
                found = frozenset(_conditions(node_id, observed, desired, now))
                self._put(node_id, about.group_id, found)
            elif node_id in self._group:
                self._put(node_id, self._group[node_id], frozenset())

    def _put(self, node_id: LogicalNodeId, group: NodeGroupId, new: frozenset[Condition]) -> None:
        members = self.members[group]
        old = members.get(node_id, frozenset())
        if new == old:
            return
        for condition in old ^ new:
            step = 1 if condition in new else -1
            self._counts[group][condition] += step
            self.total[condition] += step
            if condition is Condition.POOLED:
                self.pooled[group] ^= {node_id}
        self.changed.add(group)
        is_needy = self._counts[group][Condition.NEEDS_MACHINE]
        (self._needy.add if is_needy else self._needy.discard)(group)
        members[node_id], self._group[node_id] = new, group
        if not new:
            del members[node_id], self._group[node_id]

    def count(self, group: NodeGroupId, condition: Condition) -> int:
        """How many nodes of the group have it."""
        return self._counts[group][condition]

    def step(self, group: NodeGroupId, desired: ExpandedShape) -> GangStep:
        """See `GangStep`."""
        spec, counts = desired.lives.get(group), self._counts[group]
        if spec is None or spec.boot.lifecycle is None or not spec.boot.lifecycle.together:
            return GangStep.WHOLE
        if counts[Condition.CONCLUDED] == spec.count:
            return GangStep.REST
        if counts[Condition.DONE] == spec.count:
            return GangStep.SUCCEED
        if counts[Condition.IN_STEP] == spec.count:
            return GangStep.WHOLE
        is_quiet = not counts[Condition.BUSY]
        if counts[Condition.OVERDRAWN if self.is_excused(group) else Condition.EXHAUSTED]:
            is_current = not counts[Condition.OUTDATED] and counts[Condition.EXISTS] >= spec.count
            return GangStep.FAIL if is_quiet and is_current else GangStep.STOP
        if counts[Condition.MAY_BE_DONE] == spec.count:
            return GangStep.STOP
        is_prepared = counts[Condition.PREPARED] == spec.count
        return GangStep.START if is_quiet and is_prepared else GangStep.GATHER

    def is_excused(self, gang: NodeGroupId) -> bool:
        """`is_excused` for a gang.  Often one member saves, another is lost, and a third exits."""
        counts = self._counts[gang]
        return bool(counts[Condition.HAS_PROGRESS] and counts[Condition.WAS_PREEMPTED])

    def awaited_jobs(self, group: NodeGroupId, desired: ExpandedShape) -> list[NodeGroupId]:
        """Those in the group's `after` that have not succeeded, and its pool if the setup has
        failed for good on all its nodes."""
        after = desired.lives[group].after if group in desired.lives else ()
        return [
            pool for pool in [desired.pools.get(group)] if pool and self._is_dry(pool, desired)
        ] + [
            job
            for job in after
            if self.count(job, Condition.SUCCEEDED) + self._left_out(job, desired)
            < desired.lives[job].count
        ]

    def _is_dry(self, pool: NodeGroupId, desired: ExpandedShape) -> bool:
        tasks = self._counts[served_by(pool)]
        is_needed = bool(tasks[Condition.NEEDS_MACHINE] or tasks[Condition.POOLED])
        return is_needed and 0 < desired.lives[pool].count <= self.count(pool, Condition.FAILED)

    def _left_out(self, job: NodeGroupId, desired: ExpandedShape) -> int:
        """How many failures later steps overlook.  Never all: they would have nothing to use."""
        count = self.count(job, Condition.LEFT_OUT)
        return count if count and count < desired.lives[job].count else 0

    def are_settled(self, desired: ExpandedShape) -> bool:
        """Whether each node runs, has its result, or is queued."""
        if self.total[Condition.UNSETTLED]:
            return False
        return all(self._is_queued(name, desired) for name in self._needy)

    def _is_queued(self, name: NodeGroupId, desired: ExpandedShape) -> bool:
        limit = group.parallel if (group := desired.lives.get(name)) else None
        is_full = limit is not None and self.count(name, Condition.HAS_SLOT) >= limit
        return is_full or bool(self.awaited_jobs(name, desired))

    def skipped(self, desired: ExpandedShape) -> dict[NodeGroupId, NodeGroupId]:
        """The groups that will get no machine, each with the failed job that is to blame."""
        blamed: dict[NodeGroupId, NodeGroupId] = {}
        if not self.total[Condition.FAILED]:
            return blamed
        waits = {name: self.awaited_jobs(name, desired) for name in desired.lives}
        for name, references in desired.references.items():
            others = {group_of(node) for _, node in references} - {name}
            waits[name] = [*waits.get(name, ()), *sorted(others)]
        for name in TopologicalSorter(waits).static_order():
            for other in waits.get(name, ()):
                is_skipped = other in blamed and not self.count(other, Condition.HAS_MACHINE)
                has_failed = self.count(other, Condition.FAILED) > self._left_out(other, desired)
                if is_skipped or has_failed:
                    blamed.setdefault(name, blamed.get(other, other))
        return blamed

    def have_finished(self, desired: ExpandedShape) -> bool:
        """Whether there are jobs, and each has ended or is skipped."""
        if self.total[Condition.AT_WORK] or not self.total[Condition.CONCLUDED]:
            return False  # Most passes end here, without a look at each group.
        jobs = [g for g in desired.shape.groups if g.boot.lifecycle and g.boot.lifecycle.is_job]
        skipped = self.skipped(desired)
        return any(job.count for job in jobs) and all(
            self.count(job.group_id, Condition.SUCCEEDED)
            + self.count(job.group_id, Condition.FAILED)
            == job.count
            or (job.group_id in skipped and not self.count(job.group_id, Condition.HAS_MACHINE))
            for job in jobs
        )


def _conditions(
    node_id: LogicalNodeId, observed: ClusterState, desired: ExpandedShape, now: datetime
) -> list[Condition]:
    node, spec = observed.nodes.get(node_id), desired.nodes.get(node_id)
    if node is None:
        is_spare = spec is not None and is_pool(spec)  # `pools.py` says if it needs a machine.
        return [Condition.WANTED, *(() if is_spare else (Condition.NEEDS_MACHINE, Condition.LACKS))]
    life, is_gone = node.life or Life(), node.record.stage is DESTROYED
    wanted, lifecycle = spec or desired.stopped.get(node_id), spec.boot.lifecycle if spec else None
    outdated = wanted is None or is_outdated(node, wanted, desired)
    concluded = life.result is not None and not outdated
    rests, has_machine = concluded and is_gone, node.pending is not None or not holds_nothing(node)
    # A member whose machine has stopped by itself may just have finished before the others.
    is_on = life.runs or life.has_succeeded or is_unread(node)
    in_step = not outdated and not life.is_setup and is_on
    done, is_removed = life.has_succeeded and not life.may_run, node_id in desired.removed
    if spec is None:
        is_settled = is_gone and is_kept(node, desired)
    elif is_gone:
        is_settled = rests or not done or outdated
    else:
        runs = is_steady(node, spec) and not why_replaced(node, observed, desired)
        is_settled = not outdated and (runs or (done and life.result is None and is_live(node)))
        is_settled = is_settled and (runs or lifecycle_of(node).together)
    facts = {
        Condition.EXISTS: True,
        Condition.WANTED: spec is not None,
        Condition.NEEDS_MACHINE: spec is not None and is_gone and not rests,
        Condition.HAS_SLOT: node.life is not None and not is_gone,
        Condition.HAS_MACHINE: has_machine,
        Condition.AT_WORK: has_machine and (lifecycle.is_job if lifecycle else is_removed),
        Condition.UNSETTLED: not is_settled,
        Condition.OUTDATED: outdated,
        Condition.BUSY: life.may_run,
        Condition.CONCLUDED: concluded,
        Condition.OWES_CHECKPOINTS: life.has_run
        and not is_gone
        and lifecycle_of(node).shares_checkpoints,
        Condition.SUCCEEDED: rests and life.outcome is JobResult.SUCCEEDED,
        Condition.FAILED: rests and life.outcome is JobResult.FAILED,
        Condition.LEFT_OUT: rests and life.outcome is JobResult.FAILED and spec is None,
    }
    if is_pool(spec or node.record.desired):
        facts |= _of_a_pool(node, life, desired, outdated=outdated)
    if is_pooled(node.record.desired):
        facts[Condition.POOLED] = not is_gone
    if spec is not None and life.result is None and lifecycle_of(node).together:
        count = desired.lives[spec.group_id].count if spec.group_id in desired.lives else 0
        facts |= {
            Condition.IN_STEP: in_step,
            Condition.DONE: done and life.size == count,
            Condition.MAY_BE_DONE: lifecycle_of(node).is_job
            and not (outdated or life.is_setup)
            and (life.may_run or life.has_succeeded),
            Condition.EXHAUSTED: not outdated and is_exhausted(node, life),
            Condition.OVERDRAWN: not outdated
            and is_exhausted(node, life)
            and life.tries > lifecycle_of(node).tries,
            Condition.HAS_PROGRESS: life.has_progress and lifecycle_of(node).restart != "never",
            Condition.WAS_PREEMPTED: life.may_be_excused,
            Condition.PREPARED: _is_prepared(node, life, spec, now)
            and not (outdated or must_leave(node, life, desired))
            and not awaited(node, observed, desired),
        }
    found = [condition for condition, holds in facts.items() if holds]
    return found + _holding(node, has_machine) if lifecycle and lifecycle.together else found


def _of_a_pool(
    node: ManagedNode, life: Life, desired: ExpandedShape, *, outdated: bool
) -> dict[Condition, bool]:
    spec, is_gone = desired.nodes.get(node.record.logical_node_id), node.record.stage is DESTROYED
    goes = not is_gone and (not is_live(node) or must_leave(node, life, desired))
    is_warm = spec is not None and not (is_gone or goes or needs_setup(node, life))
    is_kept_idle = spec is not None and is_warm and desired.lives[spec.group_id].idle_timeout
    is_prepared = spec is not None and is_warm and _is_prepared(node, life, spec, END_OF_TIME)
    return {
        Condition.NEEDS_MACHINE: False,
        Condition.AT_WORK: not (is_kept_idle or (node.pending is None and holds_nothing(node))),
        Condition.UNSETTLED: not (is_warm or (is_gone and (spec or is_kept(node, desired)))),
        Condition.WARM: is_warm,
        Condition.PREPARED: is_prepared and not outdated,
        Condition.GOES: goes,
        Condition.UNACCOUNTED: not is_gone and (life.has_run or node.life is None),
    }


def _holding(node: ManagedNode, has_machine: bool) -> list[Condition]:
    lease, life = node.record.lease, node.life
    if life is None or not is_live(node):
        return [Condition.LACKS, Condition.LEAVES] if has_machine else [Condition.LACKS]
    if lease is None:
        is_sought = node.retry.ambiguous_operation and not node.retry.consecutive_failures
        return [Condition.MAY_HOLD if is_sought else Condition.LACKS]
    if not (node.record.connection or node.bill or node.in_queue is InQueue.PLACED):
        return [Condition.LACKS if node.in_queue else Condition.MAY_HOLD]
    if life.has_run and not is_borrowed(node):
        return [Condition.KEEPS]
    pays = is_borrowed(node) and not lease.metadata.is_free
    found = [Condition.HOLDS, Condition.PAYS] if pays else [Condition.HOLDS]
    return [*found, Condition.HAS_FILES] if life.has_run else found


def is_kept(node: ManagedNode, desired: ExpandedShape) -> bool:
    """Whether a node that is not desired stays in the state: `start`, or a row that comes back,
    must not repeat a success, and gives unfinished work its outputs back."""
    life, node_id = node.life or Life(), node.record.logical_node_id
    has_history = life.result or life.has_succeeded or life.goes_on_from
    return bool(has_history) and (node_id in desired.stopped or node_id in desired.removed)


def _is_prepared(node: ManagedNode, life: Life, spec: LogicalNodeSpec, now: datetime) -> bool:
    record = node.record
    has_machine = is_live(node) and record.connection is not None and node.missing is None
    is_idle = not life.may_run and node.pending is None and due(life.next_at, now)
    is_fit = record.desired == spec and not needs_setup(node, life) and not must_move(node, life)
    return has_machine and is_idle and is_fit
