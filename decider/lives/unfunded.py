"""Decides, once the rentals have ended, how long results are awaited and when no free work is left.

See "Money" in docs/design.md.

The expanded shape lists the paid providers as `out_of_budget`, and attempts leave them as they
would leave a bad host.  The result of a lease marked `KEEPS_DISK` is never abandoned.  Its provider
limits the cost of that wait by stopping a machine from which nothing arrives.
"""

from datetime import datetime, timedelta
from graphlib import TopologicalSorter

from msgspec.structs import replace

from cluster_reconciler.decider.budget import next_budget_action
from cluster_reconciler.decider.lives.groups import Condition, GroupCounts
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    ClusterState,
    ManagedNode,
    disk_survives_power_off,
    has_unfetched_outputs,
    has_unread_result,
    life_of,
)
from cluster_reconciler.messages import NodeGroupId, RetryPolicy

LAST_FETCH_SHARE = 1 / 4
"""The share of the budget's margin that is kept for the last fetch, on top of its estimate."""


def extend_cancel_deadline(
    task: ManagedNode,
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
    retry: RetryPolicy,
) -> ManagedNode:
    """Return `task` with a later `cancel_deadline`, so that a failed stop call can be retried.

    This applies when a spent `budget.total` ends the rental of a task with a list of providers.
    The task may already have succeeded, but only the reply to the stop call shows that.  Without
    the reply, a free provider would run it again.  The new deadline leaves enough of the budget's
    margin to download the outputs.
    """
    spec = task.record.desired
    is_listed = spec.group_id in desired.provider_lists and spec.boot.is_job
    may_be_repeated = is_listed and desired.is_unfunded(spec) and not life_of(task).has_succeeded
    _, margin_ends = next_budget_action(observed.account, desired.shape, now)
    if not (may_be_repeated and margin_ends and task.pending and task.cancel_deadline):
        return task
    if has_unfetched_outputs(task) and (stop := observed.account.stop):
        margin_ends -= stop.margin * LAST_FETCH_SHARE + timedelta(seconds=observed.account.fetch_s)
    # Leave time to retry the pending call: allow for its timeout, plus twice the longest backoff.
    next_try = later(task.pending.deadline, 2 * retry.max_delay)
    return replace(task, cancel_deadline=max(task.cancel_deadline, min(next_try, margin_ends)))


def is_all_work_unfunded(
    observed: ClusterState, desired: ExpandedShape, groups: GroupCounts, *, is_margin_over: bool
) -> bool:
    """Return whether work is left, and all of it needs a higher `budget.total`.

    Ask only when no node can take a step at once.  `is_margin_over` says that no money is left to
    fetch outputs.
    """
    jobs = [job for job in desired.shape.job_groups() if job.count or job.group_id in desired.open]
    if not jobs:
        return bool(desired.unfunded) and not desired.nodes
    skipped = groups.skipped_groups(desired)
    unfinished = {job.group_id for job in jobs if not groups.has_ended(job, desired, skipped)}
    unfinished.update(desired.open)
    waits = groups.pending_dependencies(desired)
    blocked: set[NodeGroupId] = set()
    for name in TopologicalSorter(waits).static_order():
        nodes = [observed.nodes[node_id] for node_id in groups.slotted[name]]
        kept = sum(map(_has_work_on_rented_disk, nodes)) if is_margin_over else 0
        if groups.count(name, Condition.HAS_MACHINE) > kept:
            continue
        follows_blocked = not blocked.isdisjoint(waits.get(name, ()))
        is_held_by_disks = 0 < kept == len(nodes) and not _may_begin_task(name, desired, groups)
        if name in desired.unfunded or follows_blocked or is_held_by_disks:
            blocked.add(name)
    return bool(unfinished) and unfinished <= blocked


def _has_work_on_rented_disk(node: ManagedNode) -> bool:
    """Return whether the job's work is on a rented disk, which only the user may give up."""
    return disk_survives_power_off(node) and (
        has_unfetched_outputs(node) or has_unread_result(node)
    )


def _may_begin_task(name: NodeGroupId, desired: ExpandedShape, groups: GroupCounts) -> bool:
    """Return whether the group has a task that needs a machine, and `parallel` allows one more."""
    limit = desired.parallel_of(name)
    has_room = limit is None or groups.count(name, Condition.HAS_SLOT) < limit
    return has_room and groups.machines_needed(name, desired) > 0
