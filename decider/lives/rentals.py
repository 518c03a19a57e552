"""Keeps a rented machine that stays stopped from blocking the other jobs of a run.

A job is *stranded* when its result waits on a stopped machine that does not start.  It keeps the
machine, but gives up its slot of `parallel`, and its pool gets another node.  The machine's full
price still counts against `budget.per_hour`, because the cloud may start it at any moment.
"""

from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.decider.lives.pools import assigned_pool_machine
from cluster_reconciler.decider.plan import ExpandedShape, expand_shape
from cluster_reconciler.decider.state import (
    ClusterState,
    ManagedNode,
    disk_survives_power_off,
    is_live,
    is_stranded,
)
from cluster_reconciler.messages import (
    CommandStopped,
    NodeGroupId,
    NodeObservation,
    OperationSucceeded,
)

STRANDED_AFTER = timedelta(minutes=2)
"""The time that a stopped machine gets to start before the queued tasks go on without it."""


def mark_stranded_jobs(
    job: ManagedNode, news: NodeObservation, state: ClusterState, now: datetime
) -> list[ManagedNode]:
    """Mark a job as stranded if its result is stuck on a machine that stays switched off.

    That happens after the time `STRANDED_AFTER`, and lets queued tasks go on without the job.

    `news` is the latest report about the job.  Return the nodes that have changed: the job and,
    with `reuse`, the node of its machine.
    """
    life = job.life
    if life is None or life.stuck_since is None or life.is_stranded or is_live(job):
        return []
    machine = assigned_pool_machine(job, state)
    bill = (machine or job).bill
    outcome = news.outcome if type(news) is OperationSucceeded else None
    is_off = type(outcome) is CommandStopped and outcome.is_off
    # Also treat the machine as off if it now costs less than half of its normal price.  A stopped
    # machine is billed only for its disk.  This check is needed when `news` is the result of a
    # fetch, which has no `is_off` field.
    is_off = is_off or (bill is not None and bill.rate < bill.price / 2)
    if not (is_off and disk_survives_power_off(job) and now - life.stuck_since >= STRANDED_AFTER):
        return []
    marked = [replace(job, life=replace(life, is_stranded=True))]
    if machine and machine.life:
        marked.append(replace(machine, life=replace(machine.life, is_stranded=True, leaves=True)))
    return marked


def with_larger_pool(
    group: NodeGroupId, state: ClusterState, desired: ExpandedShape
) -> ExpandedShape | None:
    """Return a shape with an extra pool machine for each stopped one that cannot be restarted.

    Return None if `desired` already allows that many.
    """
    if not any(desired.lives[pool].parallel for pool in desired.pools.get(group, ())):
        return None
    shape, nodes = desired.shape, map(state.nodes.get, desired.machines_of(group))
    count = sum(is_stranded(node) for node in nodes if node)
    if count <= shape.extra_machines.get(group, 0):
        return None
    extra = shape.extra_machines | {group: count}
    return expand_shape(replace(shape, extra_machines=extra), desired)
