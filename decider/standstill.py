"""Time in which the reconciler stood still, as when it was frozen, says nothing about a machine."""

from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.decider.account import HOUR
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import ManagedNode, may_stop_unseen, owes_outputs

LATE = timedelta(seconds=5)
"""A reconciler that runs is never so late for its own alarm."""


def standstill(seen_at: datetime, wake_at: datetime | None, now: datetime) -> timedelta:
    """The time since the previous message, if an alarm was missed in it."""
    is_late = wake_at is not None and now - max(wake_at, seen_at) > LATE
    return now - seen_at if is_late else timedelta(0)


def after_standstill(node: ManagedNode, span: timedelta) -> ManagedNode:
    """The same object if nothing of it depends on that time."""
    if (life := node.life) is None or node.record.lease is None:
        return node
    if life.runs and (wait := node.progress) is not None:  # Its command may have begun meanwhile.
        node = replace(node, progress=replace(wait, deadline=later(wait.deadline, span)))
    if life.stuck_since is not None:
        life = replace(life, stuck_since=later(life.stuck_since, span))
    if node.bill is not None and node.deleting_since is not None and owes_outputs(node):
        life = replace(life, unwatched_s=life.unwatched_s + int(span.total_seconds()))
    if life is not node.life:
        node = replace(node, life=life)
    if node.bill is not None and may_stop_unseen(node):
        node = replace(node, bill=node.bill.doubted(node.bill.rate * (span / HOUR)))
    return node
