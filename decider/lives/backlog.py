"""Chooses the provider of each attempt, for a job that lists several.

A task has no provider until it gets an attempt.  A provider without its own `parallel` holds at
most one task that has no machine yet, so the queue stays here and any provider may take from it.
Only when the queue is empty does a task move from a full provider to one that may have room.
"""

from collections import defaultdict
from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.decider.life import JobResult
from cluster_reconciler.decider.lives.groups import Condition, Groups
from cluster_reconciler.decider.lives.hosts import STRIKES
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    Backlog,
    ClusterState,
    ManagedNode,
    Rest,
    is_live,
    life_of,
)
from cluster_reconciler.decider.steps import holds_nothing
from cluster_reconciler.messages import NodeGroupId, ProviderKind

ANSWER_TIME = timedelta(seconds=30)
"""A provider that has given no machine for so long counts as full, whatever the reason."""
REST = timedelta(seconds=30)
"""How long a provider that a task has left is not asked again."""


def lacks_machine(node: ManagedNode) -> bool:
    """Return whether the attempt has no machine yet, or only a place in a scheduler's queue."""
    life = life_of(node)
    if life.result or life.may_run or life.has_run or not (is_live(node) or life.leaves):
        return False
    # A lease alone proves nothing: only the next answer says whether it is in a queue.
    return node.record.lease is None or not (node.record.connection or node.bill)


def refused_at(node: ManagedNode, backlog: Backlog) -> datetime:  # noqa: ARG001
    """Return from when the provider of a task without a machine counts as full."""
    since = node.started_at
    assert since is not None
    if node.record.lease is not None:
        return later(since, ANSWER_TIME)
    has_failed = node.retry.last_error_attempt == node.attempt
    return since if life_of(node).is_refused or has_failed else later(since, ANSWER_TIME)


def _may_leave_at(node: ManagedNode, backlog: Backlog) -> datetime:
    """A place in a queue is lost by leaving, so each return to it stays twice as long."""
    rest = backlog.rests.get(node.record.desired.provider)
    if node.record.lease is None or rest is None or node.started_at is None:
        return refused_at(node, backlog)
    return later(node.started_at, ANSWER_TIME * 2 ** min(rest.times, 20))


def advance(  # noqa: PLR0912
    old: Backlog,
    name: NodeGroupId,
    groups: Groups,
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
) -> tuple[Backlog, ManagedNode | None, datetime | None]:
    """Return the group's new backlog, a task that must leave its provider, and when to look again."""  # noqa: E501
    group = desired.lives[name]
    held, asking, failed = defaultdict[ProviderKind, int](int), defaultdict(list), dict(old.failed)
    for node in sorted(
        map(observed.nodes.__getitem__, groups.slotted[name]), key=lambda n: n.attempt
    ):
        at, life = node.record.desired.provider, life_of(node)
        held[at] += 1
        if life.has_succeeded:
            failed[at] = frozenset()
        elif life.end and life.end.result is JobResult.FAILED:
            failed[at] = failed.get(at, frozenset()) | {node.record.logical_node_id}
        if lacks_machine(node):
            asking[node.record.desired.provider].append(node)
    queued = (
        0 if groups.awaited_jobs(name, desired) else groups.count(name, Condition.NEEDS_MACHINE)
    )
    waiting = [node for nodes in asking.values() for node in nodes]
    if not (queued or waiting):
        return Backlog(failed=failed), None, None
    works = {at for at in held if held[at] > len(asking[at])} | failed.keys()
    is_any_sound = any(not failed.get(at) for at in works)
    since, moments = old.since or now, []
    room, spare, is_undecided = list[ProviderKind](), list[ProviderKind](), False
    for lane in group.providers:
        at, own = lane.provider, asking[lane.provider]
        opens, rest = later(since, lane.wait), old.rests.get(at)
        if rest and held[at] - len(own) >= rest.machines:
            opens = max(opens, rest.until)
        if is_any_sound and len(failed.get(at, ())) >= STRIKES:
            continue
        if opens > now:
            moments.append(opens)
            continue
        moments += [refused_at(node, old) for node in own]
        is_full = any(refused_at(node, old) <= now for node in own)
        if lane.parallel is not None:
            (spare if is_full else room).extend([at] * (lane.parallel - held[at]))
        elif not is_full:  # It may have more machines, so no later provider gets a task yet.
            room += [] if own else [at]
            is_undecided = True
            break
    new = replace(old, since=since, failed=failed, room=(*room, *(() if is_undecided else spare)))
    is_stuck = not queued or groups.count(name, Condition.HAS_SLOT) >= (group.parallel or 2**62)
    leaver = None
    if room and is_stuck and not any(life_of(node).leaves for node in waiting):
        movable = [n for n in reversed(waiting) if n.pending is None and _holds_no_machine(n)]
        moments += [_may_leave_at(node, old) for node in movable]
        leaver = next((n for n in movable if _may_leave_at(n, old) <= now), None)
    if leaver is not None:
        at = leaver.record.desired.provider
        times = old.rests[at].times + 1 if at in old.rests else 1
        rest = Rest(later(now, REST), held[at] - len(asking[at]), times)
        new = replace(new, rests=old.rests | {at: rest}, room=tuple(p for p in new.room if p != at))
        leaver = replace(leaver, life=replace(life_of(leaver), leaves=True))
    return new, leaver, min((moment for moment in moments if moment > now), default=None)


def _holds_no_machine(node: ManagedNode) -> bool:
    """A create of unknown outcome stays: it is settled as fast there as by a cleanup."""
    return holds_nothing(node) or (node.record.lease is not None and life_of(node).is_refused)
