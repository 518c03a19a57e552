"""Updates `ClusterState.gatherings`, which tracks the gangs that wait for missing machines."""

import heapq
from datetime import datetime

from cluster_reconciler.actors.driver.planning import Planning
from cluster_reconciler.actors.reports.gangs import News, gang_news
from cluster_reconciler.decider import ClusterState, ExpandedShape
from cluster_reconciler.decider.lives.gathering import ASKS, advance, after_change, next_moment
from cluster_reconciler.messages import NodeGroupId


class GangTracker:
    """Tracks the progress of each gang (a group whose nodes must start together) in getting
    machines for all its members.

    A cycle examines only the gangs whose members have changed or whose deadline is due.
    """

    def __init__(self, desired: ExpandedShape) -> None:
        self.version = 0
        """A counter that increases whenever a gang's wait for machines changes state.  It shows
        when the run's state file must be saved again.
        """
        self._desired, self._gangs = desired, _gangs_of(desired)
        self._is_new = True
        self._moments: list[tuple[datetime, NodeGroupId]] = []
        self._due: dict[NodeGroupId, datetime | None] = {}
        """The time at which each gang must next be checked.  An entry of the `_moments` heap with a
        different time is outdated.
        """

    def accept(self, state: ClusterState, desired: ExpandedShape) -> None:
        """Update the tracked gangs (groups whose nodes must start together) after the desired shape
        has changed.
        """
        if gatherings := state.gatherings:
            kept = after_change(gatherings, self._desired.shape, desired.shape)
            gatherings.clear()
            gatherings |= kept
            self.version += 1
        self._desired, self._gangs, self._is_new = desired, _gangs_of(desired), True
        self._due.clear()

    def advance(self, state: ClusterState, planning: Planning, now: datetime) -> list[News]:
        """Update in `state` how far each gang has got in obtaining machines, and return the
        resulting events.

        A gang is a group whose nodes must all start together.  It is rechecked only when one of its
        nodes changes or its deadline passes.  The driver must call this before it plans each
        planning cycle.
        """
        gatherings, desired = state.gatherings, self._desired
        if not state.rules.limits_gangs or not (self._gangs or gatherings):
            return []
        groups = planning.groups(state, desired, now)
        news: list[News] = []
        names = self._gangs | gatherings.keys() if self._is_new else self._gangs & groups.changed
        self._is_new = False
        while (moment := self.wake_at()) is not None and moment <= now:
            _, name = heapq.heappop(self._moments)
            names.add(name)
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
                    news += gang_news(old, new, desired.lives[name], groups, now)
        return news

    def _wake(self, name: NodeGroupId, moment: datetime | None) -> None:
        if self._due.get(name) != moment:
            self._due[name] = moment
            if moment is not None:
                heapq.heappush(self._moments, (moment, name))

    def wake_at(self, other: datetime | None = None) -> datetime | None:
        """Return the next time at which a gang (a group whose nodes start together) must be
        checked.

        If `other` is earlier, or no gang has a deadline, return `other`.
        """
        while self._moments:
            moment, name = self._moments[0]
            if self._due.get(name) == moment:
                return min(moment, other or moment)
            heapq.heappop(self._moments)
        return other


def _gangs_of(desired: ExpandedShape) -> set[NodeGroupId]:
    return {n for n, g in desired.lives.items() if g.boot.lifecycle and g.boot.lifecycle.together}
