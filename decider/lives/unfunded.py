"""Decides, once the rentals have ended, how long results are awaited and when no free work is left.

See "Money" in docs/design.md.
"""

from datetime import datetime, timedelta
from graphlib import TopologicalSorter

from msgspec.structs import replace

from cluster_reconciler.decider.budget import budget_step
from cluster_reconciler.decider.lives.groups import Condition, Groups
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    ClusterState,
    ManagedNode,
    keeps_disk,
    life_of,
    owes_outputs,
    owes_result,
)
from cluster_reconciler.messages import NodeGroupId, RetryPolicy

LAST_FETCH_SHARE = 1 / 4
"""The share of the budget's margin that is kept for the last fetch, on top of its estimate."""


def with_time_to_stop(
    task: ManagedNode,
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
    retry: RetryPolicy,
) -> ManagedNode:
    """Return `task` with a `cancel_deadline` that lets its pending stop be tried once more.

    This concerns a task with a list of providers whose rental `budget.total` has ended.  It may
    have succeeded unseen.  Only the answer to a stop shows that, and without it a free provider
    repeats the task.  The extension ends within the budget's margin, early enough to fetch outputs.
    """
    spec = task.record.desired
    is_listed = spec.group_id in desired.provider_lists and spec.boot.is_job
    may_be_repeated = is_listed and desired.is_unfunded(spec) and not life_of(task).has_succeeded
    _, margin_ends = budget_step(observed.account, desired.shape, now)
    if not (may_be_repeated and margin_ends and task.pending and task.cancel_deadline):
        return task
    if owes_outputs(task) and (stop := observed.account.stop):
        margin_ends -= stop.margin * LAST_FETCH_SHARE + timedelta(seconds=observed.account.fetch_s)
    next_try = later(task.pending.deadline, 2 * retry.max_delay)  # Twice, because of the jitter.
    return replace(task, cancel_deadline=max(task.cancel_deadline, min(next_try, margin_ends)))


def is_out_of_work(
    observed: ClusterState, desired: ExpandedShape, groups: Groups, *, is_margin_over: bool
) -> bool:
    """Return whether work is left, and all of it needs a higher `budget.total`.

    Ask only when no node can take a step at once.  `is_margin_over` says that no money is left to
    fetch outputs.
    """
    jobs = [job for job in desired.shape.job_groups() if job.count or job.group_id in desired.open]
    if not jobs:
        return bool(desired.unfunded) and not desired.nodes
    skipped = groups.skipped(desired)
    unfinished = {job.group_id for job in jobs if not groups.has_ended(job, desired, skipped)}
    unfinished.update(desired.open)
    waits = groups.waits(desired)
    blocked: set[NodeGroupId] = set()
    for name in TopologicalSorter(waits).static_order():
        nodes = [observed.nodes[node_id] for node_id in groups.slotted[name]]
        kept = sum(map(_waits_on_its_disk, nodes)) if is_margin_over else 0
        if groups.count(name, Condition.HAS_MACHINE) > kept:
            continue
        follows_blocked = not blocked.isdisjoint(waits.get(name, ()))
        is_held_by_disks = 0 < kept == len(nodes) and not _may_begin_task(name, desired, groups)
        if name in desired.unfunded or follows_blocked or is_held_by_disks:
            blocked.add(name)
    return bool(unfinished) and unfinished <= blocked


def _waits_on_its_disk(node: ManagedNode) -> bool:
    """Return whether the job's work is on a rented disk, which only the user may give up."""
    return keeps_disk(node) and (owes_outputs(node) or owes_result(node))


def _may_begin_task(name: NodeGroupId, desired: ExpandedShape, groups: Groups) -> bool:
    limit = desired.lives[name].parallel
    has_room = limit is None or groups.count(name, Condition.HAS_SLOT) < limit
    return has_room and groups.machines_needed(name, desired) > 0
