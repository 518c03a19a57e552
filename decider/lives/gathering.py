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

from cluster_reconciler.decider.lives.groups import Condition, GangStep, GroupCounts
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import hash_to_fraction, later
from cluster_reconciler.decider.state import Gathering
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeGroupId, RunNodeGroupSpec
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.lifecycle import GATHER_TIMEOUT
from cluster_reconciler.messages.money import RENTALS_MAX

NORMAL_START = timedelta(seconds=30)
PAUSE_MAX = timedelta(hours=1)
_DOUBLINGS_MAX = 32

INITIAL_GATHERING = Gathering()


def gather_timeout_of(group: RunNodeGroupSpec) -> timedelta:
    """Return how long the group may hold some of its machines while it waits for the rest."""
    return group.gather_timeout or GATHER_TIMEOUT


def has_gang_stopped_renting(gathering: Gathering) -> bool:
    """Return whether a group has stopped renting after too many tries to get all its machines.

    It rents again only when the user changes or restarts it.
    """
    is_paid = bool(gathering.released) and gathering.pause is None
    return is_paid and gathering.rounds >= RENTALS_MAX


def gang_wait_phase_deadline(gathering: Gathering, group: RunNodeGroupSpec) -> datetime | None:
    """Return when the current phase of a group's wait for machines ends, or None if it has no
    deadline.

    A group that needs all its machines at once alternates between two phases.  First it holds the
    machines that it has, and waits for the rest.  Then it gives them back, and pauses before asking
    again.
    """
    wait = gathering.pause if gathering.released else gather_timeout_of(group)
    return None if gathering.since is None or wait is None else later(gathering.since, wait)


def next_check_time(gathering: Gathering, group: RunNodeGroupSpec) -> datetime | None:
    """Return when to next check a group that is waiting to get all its machines at once.

    That is when its wait becomes unusually long, when the wait times out, or when its pause before
    the next try ends.  Return None if none of these lies ahead.
    """
    if gathering.since is None or gathering.released or gathering.is_overlong:
        return gang_wait_phase_deadline(gathering, group)
    return later(gathering.since, _usual_wait_for_machines(group))


def _usual_wait_for_machines(group: RunNodeGroupSpec) -> timedelta:
    """Return how long a gang can wait for all its machines before the wait counts as unusual."""
    return min(NORMAL_START, gather_timeout_of(group) / 3)


def gang_wait_after_takeover(
    gathering: Gathering, group: RunNodeGroupSpec, now: datetime
) -> Gathering:
    """Adjust a group's wait for machines after the reconciler has restarted.

    A group whose nodes must start together waits only a limited time for all its machines.  The
    reconciler's downtime counts towards that limit.  But a little time is always left, so that
    machines which arrived during the downtime can be found.
    """
    if gathering.since is None:
        return gathering
    since = min(gathering.since, now)
    if not gathering.released:
        since = max(since, now - gather_timeout_of(group) + _usual_wait_for_machines(group))
    return replace(gathering, since=since)


def advance_gang_wait(
    old: Gathering, name: NodeGroupId, groups: GroupCounts, desired: ExpandedShape, now: datetime
) -> Gathering:
    """Return the new state of the group `name`, which needs all its machines before it can start.

    `old` is the previous state of its wait for those machines.  If the group has had an incomplete
    set for too long, the new state makes its nodes give their machines back.

    The caller must first update the node counts in `groups`.
    """
    group = desired.lives.get(name)
    if group is None or groups.gang_step(name, desired) is not GangStep.GATHER:
        return INITIAL_GATHERING
    if groups.count(name, Condition.WANTED) < group.count:
        # The user has stopped some members, so the gang cannot become complete.  Reset its wait for
        # the missing machines.
        return INITIAL_GATHERING
    if old.released and (paused := _advance_gang_pause(old, group, groups, now)):
        return paused
    asks = Gathering(rounds=old.rounds)
    holds, lacks = groups.count(name, Condition.HOLDS), groups.count(name, Condition.LACKS)
    since = None if old.released else old.since
    if not (holds and lacks):
        # The `gather_timeout` timer runs only while some members have a machine and others lack
        # one, so reset it (`asks`).  Keep it running (`old`) if we do not yet know whether a member
        # has a usable machine.
        return old if since and groups.count(name, Condition.MAY_HOLD) else asks
    partial = replace(asks, since=since or now)
    if later(since or now, gather_timeout_of(group)) <= now:
        return _with_gang_releasing_machines(old.rounds + 1, group, groups, desired.shape, now)
    moment = next_check_time(partial, group)
    return replace(partial, is_overlong=moment is not None and moment <= now)


def _with_gang_releasing_machines(
    rounds: int, group: RunNodeGroupSpec, groups: GroupCounts, shape: ClusterShape, now: datetime
) -> Gathering:
    """Return the state in which an incomplete gang releases its machines and pauses."""
    name, limit = group.group_id, gather_timeout_of(group)
    holders = members_with_condition(Condition.HOLDS, name, groups)
    if groups.count(name, Condition.PAYS):
        # Release the paid machines, and schedule no retry (`pause` stays unset).  Renting them
        # again would waste money while another member still has no machine.
        gathering = Gathering(rounds=rounds, released=holders)
        everyone = members_with_condition(Condition.WANTED, name, groups)
        return (
            replace(gathering, released=everyone)
            if has_gang_stopped_renting(gathering)
            else gathering
        )
    longest = max(PAUSE_MAX, limit)
    growth = 2 ** min(rounds - 1, _DOUBLINGS_MAX)
    whole = longest * min(1.0, limit / longest / 3 * growth)
    # Add jitter, so that two gangs that have blocked each other do not retry at the same moment.
    share = 1 - hash_to_fraction(f"{shape.run_id}/{name}/{now.isoformat()}") / 2
    return Gathering(rounds=rounds, released=holders, pause=whole * share)


def _advance_gang_pause(
    old: Gathering, group: RunNodeGroupSpec, groups: GroupCounts, now: datetime
) -> Gathering | None:
    """Update the state of a group that is pausing between two tries to get all its machines.

    The group's nodes must start together.  It got only some of its machines, so it gives them back
    and pauses.  Return the new state, or None if it is time to try again.
    """
    name = group.group_id
    if groups.count(name, Condition.HOLDS):
        arrived = members_with_condition(Condition.HOLDS, name, groups) - old.released
        if arrived and _shows_free_capacity(old, now):
            return None
        old = replace(old, released=old.released | arrived)
    elif old.since is None and not groups.count(name, Condition.LEAVES):
        old = replace(old, since=now)
    end = gang_wait_phase_deadline(old, group)
    return None if end is not None and end <= now else old


def _shows_free_capacity(gathering: Gathering, now: datetime) -> bool:
    """Return whether getting a machine at `now` suggests that the provider has capacity again.

    A group that needs all its machines at once, and gets only some, releases them and pauses.  A
    machine that it gets in the first half of the pause is probably one that it just released, so
    the answer is False.  If such machines were kept, two groups could block each other for ever.
    """
    if gathering.pause is None:
        return True
    return gathering.since is not None and later(gathering.since, gathering.pause / 2) <= now


def members_with_condition(
    condition: Condition, name: NodeGroupId, groups: GroupCounts
) -> frozenset[LogicalNodeId]:
    """Return the nodes of the group `name` for which a fact such as "has a machine" is true.

    This scans the whole group.
    """
    return frozenset(
        node for node, conditions in groups.members[name].items() if condition in conditions
    )


def update_gang_waits_for_shape(
    gatherings: dict[NodeGroupId, Gathering], old: ClusterShape, new: ClusterShape
) -> dict[NodeGroupId, Gathering]:
    """Update `gatherings` for a change of the cluster's configuration from `old` to `new`.

    `gatherings` tracks the groups that are waiting to get all their machines at once.  Removed
    groups are dropped.  A group that the user has changed or restarted may ask for machines again
    without a pause.  But if it already holds some, its `gather_timeout` is not reset.
    """
    before, after = ({g.group_id: g for g in shape.groups} for shape in (old, new))
    ordered = {group_of(node) for node, _ in _restart_requests(new) - _restart_requests(old)}
    return {
        name: gathering
        if before.get(name) == after[name] and name not in ordered
        else _reset_backoff(gathering)
        for name, gathering in gatherings.items()
        if name in after
    }


def _restart_requests(shape: ClusterShape) -> set[tuple[LogicalNodeId, object]]:
    """Return (node, (attempt, life)) for each restart request that the shape records."""
    return {(node, (at, shape.restart_lives.get(node))) for node, at in shape.restarts.items()}


def _reset_backoff(gathering: Gathering) -> Gathering:
    """Forget a gang's unsuccessful tries to get all its machines, and end any pause after them."""
    return INITIAL_GATHERING if gathering.released else replace(gathering, rounds=0)
