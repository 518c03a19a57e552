"""Keeps `ClusterState.gatherings` up to date, and has the words for a gang that lacks machines."""

import heapq
from collections.abc import Iterator
from datetime import datetime, timedelta

from cluster_reconciler.actors.driver.event_kinds import EventKind
from cluster_reconciler.actors.driver.planning import Planning
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider import ClusterState, ExpandedShape
from cluster_reconciler.decider.lives.gathering import (
    ASKS,
    advance,
    after_change,
    ends_at,
    has_given_up,
    limit_of,
    members_with,
    next_moment,
)
from cluster_reconciler.decider.lives.groups import Groups, Standing
from cluster_reconciler.decider.state import Gathering
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, RunNodeGroupSpec

News = tuple[EventKind, str]


class Gangs:
    """A pass looks only at the gangs whose members have changed, or whose time has come."""

    def __init__(self, desired: ExpandedShape) -> None:
        self.version = 0
        """Counts the changes of `gatherings`."""
        self._desired, self._gangs = desired, _gangs_of(desired)
        self._is_new = True
        self._moments: list[tuple[datetime, NodeGroupId]] = []
        self._due: dict[NodeGroupId, datetime | None] = {}
        """An entry of the heap counts only while it is this one."""

    def accept(self, state: ClusterState, desired: ExpandedShape) -> None:
        """Take in a new shape."""
        if gatherings := state.gatherings:
            kept = after_change(gatherings, self._desired.shape, desired.shape)
            gatherings.clear()
            gatherings |= kept
            self.version += 1
        self._desired, self._gangs, self._is_new = desired, _gangs_of(desired), True
        self._due.clear()

    def advance(self, state: ClusterState, planning: Planning, now: datetime) -> list[News]:
        """Call it before each plan."""
        gatherings, desired = state.gatherings, self._desired
        if gatherings is None or not (self._gangs or gatherings):
            return []
        groups = planning.groups(state, desired, now)
        news: list[News] = []
        names = self._gangs | gatherings.keys() if self._is_new else self._gangs & groups.changed
        self._is_new = False
        while (moment := self.wake_at()) is not None and moment <= now:
            names.add(name := heapq.heappop(self._moments)[1])
            del self._due[name]
        for name in sorted(names):
            old = gatherings.get(name, ASKS)
            gatherings[name] = new = advance(old, name, groups, desired, now)
            if new == ASKS:
                del gatherings[name]
            moment = None if new == ASKS else next_moment(new, desired.lives[name])
            self._wake(name, moment if moment and moment > now else None)
            if new != old:
                self.version += 1
                for node_id in old.released ^ new.released:
                    planning.touch(node_id)
                if new != ASKS:
                    news += _news(old, new, desired.lives[name], groups, now)
        return news

    def _wake(self, name: NodeGroupId, moment: datetime | None) -> None:
        if self._due.get(name) != moment:
            self._due[name] = moment
            if moment is not None:
                heapq.heappush(self._moments, (moment, name))

    def wake_at(self, other: datetime | None = None) -> datetime | None:
        """When a gang needs the next pass, or `other` if that is earlier."""
        while self._moments:
            moment, name = self._moments[0]
            if self._due.get(name) == moment:
                return min(moment, other or moment)
            heapq.heappop(self._moments)
        return other


def _gangs_of(desired: ExpandedShape) -> set[NodeGroupId]:
    return {n for n, g in desired.lives.items() if g.boot.lifecycle and g.boot.lifecycle.together}


def _news(
    old: Gathering, new: Gathering, group: RunNodeGroupSpec, groups: Groups, now: datetime
) -> Iterator[News]:
    gang, name = f"the gang {group.group_id}", group.group_id
    if has_given_up(new):
        if not has_given_up(old):
            yield EventKind.WARNING, _why_not_whole(new, group)
    elif new.rounds > old.rounds:
        again = f"in {_about(new.pause)}" if new.pause else "when another member has a machine"
        yield EventKind.WARNING, (
            f"{gang} has lacked machines for {_names(members_with(Standing.LACKS, name, groups))} "
            f"for {format_duration(limit_of(group))} (gather_timeout), so it gives back those of "
            f"{_names(new.released)}, and asks for them again {again}; {_way_out(group)}"
        )  # fmt: skip
    elif arrived := new.released - old.released:
        why = "the machines that it has just given back are for others first"
        yield EventKind.PROGRESS, f"{gang} passes on those of {_names(arrived)} too: {why}"
    elif old.released and not new.released:
        yield EventKind.PROGRESS, f"{gang} asks again for machines for {_names(old.released)}"
    elif new.is_overlong and not old.is_overlong and (end := ends_at(new, group)):
        lacking, holding = (members_with(s, name, groups) for s in (Standing.LACKS, Standing.HOLDS))
        text = (
            f"{gang} lacks machines for {_names(lacking)}, and gives back those of "
            f"{_names(holding)} in {_about(end - now)} (gather_timeout)"
        )
        if groups.count(name, Standing.HAS_FILES):
            lifecycle = group.boot.lifecycle
            lost = (
                "besides `outputs`, only 2 GB of the files there move to the next machines"
                if lifecycle and lifecycle.outputs
                else "it has no `outputs`, so the files there are lost then"
            )
            yield EventKind.WARNING, f"{text}; {lost}; raise gather_timeout if you need them all"
        else:
            yield EventKind.PROGRESS, text


def gang_warnings(state: ClusterState, desired: ExpandedShape) -> tuple[str, ...]:
    """For the status: the gangs that have given machines back, and have not been whole since."""
    failing = ((name, one) for name, one in (state.gatherings or {}).items() if one.rounds)
    return tuple(
        _why_not_whole(one, desired.lives[name])
        for name, one in sorted(failing)
        if name in desired.lives
    )


def _why_not_whole(gathering: Gathering, group: RunNodeGroupSpec) -> str:
    name, times = group.group_id, "once" if gathering.rounds == 1 else f"{gathering.rounds} times"
    text = f"the gang {name} could not get all its machines, and gave the others back ({times})"
    if has_given_up(gathering):
        text += f"; it rents no more until `restart {name}` or a change of the group"
    return f"{text}; {_way_out(group)}"


def _way_out(group: RunNodeGroupSpec) -> str:
    return (
        f"lower count if {group.count} machines at once are more than the provider or your limit "
        "allows, or raise gather_timeout if they only come slowly"
    )


def wait_of_released(
    gathering: Gathering, group: RunNodeGroupSpec, lacking: str
) -> tuple[str, datetime | None]:
    """The wait of a member that has given its machine back."""
    if has_given_up(gathering):
        return f"`restart {group.group_id}`: its gang has rented machines in vain too often", None
    if gathering.pause is None:
        return f"its gang: {lacking} must get a machine before it rents one again", None
    return "its gang's next try to get all its machines", ends_at(gathering, group)


def _names(nodes: frozenset[LogicalNodeId]) -> str:
    return listed(sorted(nodes, key=lambda node: (len(node), node)))


def _about(time: timedelta) -> str:
    return format_duration(timedelta(seconds=max(1, round(time.total_seconds()))))
