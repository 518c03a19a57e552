"""Adjusts the deadlines and bills of nodes after the reconciler was suspended."""

from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.decider.account import HOUR
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    ManagedNode,
    has_unfetched_outputs,
    may_power_off_unattended,
)
from cluster_reconciler.messages.boot import NO_TIME

SUSPENSION_THRESHOLD = timedelta(seconds=5)
"""If a timer fires more than this much too late, the reconciler is assumed to have been suspended,
as on a sleeping laptop.
"""


def suspended_time(seen_at: datetime, wake_at: datetime | None, now: datetime) -> timedelta:
    """Estimate how long the reconciler has been frozen, for example because its laptop was asleep.

    The sign of a freeze is that the timer set for `wake_at` is well overdue.  The result is then
    all the time since `seen_at`, when the last message was handled.  Otherwise it is zero.
    """
    if wake_at is None or now < wake_at:
        return NO_TIME
    return now - seen_at if now - max(wake_at, seen_at) > SUSPENSION_THRESHOLD else NO_TIME


def adjust_after_suspension(node: ManagedNode, span: timedelta) -> ManagedNode:
    """Update the node after the reconciler was frozen for `span`, as when a laptop sleeps.

    Deadlines are extended by `span`.  If the machine may have powered off meanwhile, its cost for
    that time is marked as unconfirmed.  If there is nothing to change, `node` itself is returned.
    """
    if (life := node.life) is None or node.record.lease is None:
        return node
    # Extend the startup deadline, because the frozen reconciler could not see the command start.
    if life.runs and (wait := node.progress) is not None:
        node = replace(node, progress=replace(wait, deadline=later(wait.deadline, span)))
    if life.stuck_since is not None:
        life = replace(life, stuck_since=later(life.stuck_since, span))
    if node.bill is not None and node.deleting_since is not None and has_unfetched_outputs(node):
        life = replace(life, unwatched_s=life.unwatched_s + int(span.total_seconds()))
    if life is not node.life:
        node = replace(node, life=life)
    if node.bill is not None and may_power_off_unattended(node):
        node = replace(
            node, bill=node.bill.with_possible_overcharge(node.bill.rate * (span / HOUR))
        )
    return node
