"""Keeps what others do to a rented machine from failing or blocking the jobs of a run.

- A machine that is lost before the command begins costs no try, until `RENTALS_MAX` in a row are.
- A job is *stranded* when its result waits on a stopped machine that does not start.  It keeps the
  machine, but gives up its slot of `parallel`, and its pool gets another node.  The machine's full
  price still counts against `budget.per_hour`, because the cloud may start it at any moment.
"""

from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.decider import tries
from cluster_reconciler.decider.folding.failures import is_rental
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
    EndCause,
    NodeGroupId,
    NodeObservation,
    OperationSucceeded,
)
from cluster_reconciler.messages.money import RENTALS_MAX

STRANDED_AFTER = timedelta(minutes=2)
"""The time that a stopped machine gets to start before the queued tasks go on without it."""


def refund_try_for_lost_rental(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Refund the try of a node that has just lost its rented machine before its command began.

    `old` and `new` are the node before and after a report.  From the `RENTALS_MAX`-th such loss in
    a row on, the try is used up, so that the renting ends.
    """
    was, life = old.life, new.life
    if not (was and life and life.end and (old.bill or is_rental(old))):
        return new
    if life.end.is_unfit and life.tries < was.tries:
        # The machine was unusable, and `new` already has its try refunded.  Count the failure.
        if old.failed_rentals + 1 < RENTALS_MAX:
            return replace(new, failed_rentals=old.failed_rentals + 1)
        # This is failure number `RENTALS_MAX` or later.  Undo the refund, so that the node cannot
        # keep renting machines for ever.
        return replace(new, life=tries.restore_try_count(life, was, was.end))
    is_lost = life.end.cause is EndCause.LOST or life.end.is_last
    if not (is_lost and life.is_setup and life.tries > was.tries):
        return new
    # Add 1 only if the setup was still running before this report (`was.runs`).  The same loss can
    # be reported again when the node is stopped, and must not count twice.
    losses = old.failed_rentals + was.runs
    if max(losses, new.failed_rentals) >= RENTALS_MAX:
        # Too many rented machines were lost, so the try is not refunded.  Do not store `losses` in
        # `failed_rentals`: reaching `RENTALS_MAX` there announces a pause in renting, but this case
        # causes no pause.
        return replace(new, failed_rentals=max(old.failed_rentals, new.failed_rentals))
    life = tries.restore_try_count(life, was, replace(life.end, result=None))
    return replace(new, life=life, failed_rentals=losses)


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
