"""Limits how long a gang holds some of its machines while it waits for the rest.

                  gather_timeout is over               the machines are gone
    asks -> partial ---------------------> gives them back ---------------------> pauses -> asks

Before each cycle the driver stores what `advance` returns, and `rules.py` only reads
`Gathering.released`.  See "Lives and jobs" in docs/design.md.

The pause begins at a third of `gather_timeout` and doubles each time, up to a limit.  Jitter
shortens it by up to half.  A machine that arrives in the second half of the pause ends it.  A
machine that arrives earlier is given back, so that one of two gangs that block each other can go
first.
"""

from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.decider.lives.groups import Condition, GangStep, Groups
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later, sample
from cluster_reconciler.decider.state import Gathering
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeGroupId, RunNodeGroupSpec
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.lifecycle import GATHER_TIMEOUT
from cluster_reconciler.messages.money import RENTALS_MAX

NORMAL_START = timedelta(seconds=30)
PAUSE_MAX = timedelta(hours=1)
_DOUBLINGS_MAX = 32

ASKS = Gathering()


def limit_of(group: RunNodeGroupSpec) -> timedelta:
    """Return how long the group may hold some of its machines while it waits for the rest."""
    return group.gather_timeout or GATHER_TIMEOUT


def has_given_up(gathering: Gathering) -> bool:
    """Return whether a group has stopped renting after too many tries to get all its machines.

    It rents again only when the user changes or restarts it.
    """
    is_paid = bool(gathering.released) and gathering.pause is None
    return is_paid and gathering.rounds >= RENTALS_MAX


def ends_at(gathering: Gathering, group: RunNodeGroupSpec) -> datetime | None:
    """Return when the current phase of a group's wait for machines ends, or None if it has no
    deadline.

    A group that needs all its machines at once alternates between two phases.  First it holds the
    machines that it has, and waits for the rest.  Then it gives them back, and pauses before asking
    again.
    """
    wait = gathering.pause if gathering.released else limit_of(group)
    return None if gathering.since is None or wait is None else later(gathering.since, wait)


def next_moment(gathering: Gathering, group: RunNodeGroupSpec) -> datetime | None:
    """Return when to look again at a group that is waiting to get all its machines at once.

    That is when its wait becomes unusually long, when the wait times out, or when its pause before
    the next try ends.  Return None if none of these lies ahead.
    """
    if gathering.since is None or gathering.released or gathering.is_overlong:
        return ends_at(gathering, group)
    return later(gathering.since, _normal_start(group))


def _normal_start(group: RunNodeGroupSpec) -> timedelta:
    return min(NORMAL_START, limit_of(group) / 3)


def taken_over(gathering: Gathering, group: RunNodeGroupSpec, now: datetime) -> Gathering:
    """Adjust a group's wait for machines after the reconciler has restarted.

    A group whose nodes must start together waits only a limited time for all its machines.  The
    reconciler's downtime counts towards that limit.  But a little time is always left, so that
    machines which arrived during the downtime can be found.
    """
    if gathering.since is None:
        return gathering
    since = min(gathering.since, now)
    if not gathering.released:
        since = max(since, now - limit_of(group) + _normal_start(group))
    return replace(gathering, since=since)


def advance(
    old: Gathering, name: NodeGroupId, groups: Groups, desired: ExpandedShape, now: datetime
) -> Gathering:
    """Return the new state of the group `name`, which needs all its machines before it can start.

    `old` is the previous state of its wait for those machines.  If the group has had an incomplete
    set for too long, the new state makes its nodes give their machines back.

    The caller must first update the node counts in `groups`.
    """
    group = desired.lives.get(name)
    if group is None or groups.step(name, desired) is not GangStep.GATHER:
        return ASKS
    if groups.count(name, Condition.WANTED) < group.count:
        return ASKS  # It is stopped.
    if old.released and (paused := _paused(old, group, groups, now)):
        return paused
    asks = Gathering(rounds=old.rounds)
    holds, lacks = groups.count(name, Condition.HOLDS), groups.count(name, Condition.LACKS)
    since = None if old.released else old.since
    if not (holds and lacks):
        # Machines that boot, or are looked for after a takeover, neither start nor stop the clock.
        return old if since and groups.count(name, Condition.MAY_HOLD) else asks
    partial = replace(asks, since=since or now)
    if later(since or now, limit_of(group)) <= now:
        return _released(old.rounds + 1, group, groups, desired.shape, now)
    moment = next_moment(partial, group)
    return replace(partial, is_overlong=moment is not None and moment <= now)


def _released(
    rounds: int, group: RunNodeGroupSpec, groups: Groups, shape: ClusterShape, now: datetime
) -> Gathering:
    name, limit = group.group_id, limit_of(group)
    holders = members_with(Condition.HOLDS, name, groups)
    if groups.count(name, Condition.PAYS):
        # To rent them again is of no use until the missing machine is there.
        gathering = Gathering(rounds=rounds, released=holders)
        everyone = members_with(Condition.WANTED, name, groups)
        return replace(gathering, released=everyone) if has_given_up(gathering) else gathering
    longest = max(PAUSE_MAX, limit)
    growth = 2 ** min(rounds - 1, _DOUBLINGS_MAX)
    whole = longest * min(1.0, limit / longest / 3 * growth)
    # Two gangs that have blocked each other must not ask again at the same moment.
    share = 1 - sample(f"{shape.run_id}/{name}/{now.isoformat()}") / 2
    return Gathering(rounds=rounds, released=holders, pause=whole * share)


def _paused(
    old: Gathering, group: RunNodeGroupSpec, groups: Groups, now: datetime
) -> Gathering | None:
    """Update the state of a group that is pausing between two tries to get all its machines.

    The group's nodes must start together.  It got only some of its machines, so it gives them back
    and pauses.  Return the new state, or None if it is time to try again.
    """
    name = group.group_id
    if groups.count(name, Condition.HOLDS):
        arrived = members_with(Condition.HOLDS, name, groups) - old.released
        if arrived and _shows_free_capacity(old, now):
            return None
        old = replace(old, released=old.released | arrived)
    elif old.since is None and not groups.count(name, Condition.LEAVES):
        old = replace(old, since=now)
    end = ends_at(old, group)
    return None if end is not None and end <= now else old


def _shows_free_capacity(gathering: Gathering, now: datetime) -> bool:
    """Return whether getting a machine at `now` suggests that the provider has room again.

    A group that needs all its machines at once, and gets only some, gives them back and pauses.  A
    machine that it gets in the first half of the pause is probably one that it just gave back, so
    the answer is False.  If such machines were kept, two groups could block each other for ever.
    """
    if gathering.pause is None:
        return True
    return gathering.since is not None and later(gathering.since, gathering.pause / 2) <= now


def members_with(
    condition: Condition, name: NodeGroupId, groups: Groups
) -> frozenset[LogicalNodeId]:
    """Return the nodes of the group that have this condition.  This scans the whole group."""
    return frozenset(
        node for node, conditions in groups.members[name].items() if condition in conditions
    )


def after_change(
    gatherings: dict[NodeGroupId, Gathering], old: ClusterShape, new: ClusterShape
) -> dict[NodeGroupId, Gathering]:
    """Update `gatherings` for a change of the cluster's configuration from `old` to `new`.

    `gatherings` tracks the groups that are waiting to get all their machines at once.  Removed
    groups are dropped.  A group that the user has changed or restarted may ask for machines again
    without a pause.  But if it already holds some, its `gather_timeout` is not reset.
    """
    before, after = ({g.group_id: g for g in shape.groups} for shape in (old, new))
    ordered = {group_of(node) for node, _ in _restarts(new) - _restarts(old)}
    return {
        name: gathering
        if before.get(name) == after[name] and name not in ordered
        else _renewed(gathering)
        for name, gathering in gatherings.items()
        if name in after
    }


def _restarts(shape: ClusterShape) -> set[tuple[LogicalNodeId, object]]:
    return {(node, (at, shape.restart_lives.get(node))) for node, at in shape.restarts.items()}


def _renewed(gathering: Gathering) -> Gathering:
    return ASKS if gathering.released else replace(gathering, rounds=0)
