"""Makes a service's nodes leave an entry after their `stay`, or beyond its `parallel`."""

from collections.abc import Iterator
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.decider.account import micros
from cluster_reconciler.decider.changes import healthy_at, trial_end
from cluster_reconciler.decider.lives.backlog import Survey
from cluster_reconciler.decider.lives.entries import Entry, lacks_machine
from cluster_reconciler.decider.lives.groups import Condition, Groups
from cluster_reconciler.decider.notices import NodeNotice, OverParallel, StayOver
from cluster_reconciler.decider.policies.services.arrivals import arrived_at
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.revision import NodeRevision, Situation
from cluster_reconciler.decider.state import SET_ASIDE, ManagedNode, is_live, life_of
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, ProviderKind, Room


class Departures:
    """Finds the nodes of a service that give up their machines, to begin at the top of the list."""

    def __init__(
        self, survey: Survey, name: NodeGroupId, groups: Groups, situation: Situation
    ) -> None:
        self._survey = survey
        self._situation = situation
        self.stay_ends = dict(self._stay_ends())
        """When the `stay` is over at each entry that has one and has nodes, the last one first."""
        self._trials = self._ends_of_trials() if self.stay_ends else []
        self._choices: list[tuple[Entry, list[Entry]]] = []
        """Each entry from which a node may leave now, with the earlier ones that might take it."""
        if self._is_whole(name, groups):
            due = (entry for entry in reversed(survey.entries) if self._is_due(entry))
            self._choices = [(entry, self._earlier_takers(entry)) for entry in due]

    def _stay_ends(self) -> Iterator[tuple[ProviderKind, datetime]]:
        """Count each stay from the latest arrival at that entry or at a later one.

        That node has found no earlier room.  Otherwise an entry that is sold out would lose all its
        nodes to a later one, each in the hope of an earlier one.
        """
        arrivals: list[datetime] = []
        for entry in reversed(self._survey.entries):
            arrivals += map(arrived_at, entry.attempts)
            if entry.stay and entry.attempts:
                yield entry.provider, later(max(arrivals), entry.stay)

    def _nodes(self) -> Iterator[ManagedNode]:
        return (node for entry in self._survey.entries for node in entry.attempts)

    def _ends_of_trials(self) -> list[datetime]:
        state = self._situation.state
        desired = self._situation.desired
        now = self._survey.now
        stable_after = self._situation.retry.stable_after
        ends = [trial_end(node, state, desired, now) for node in self._nodes()]
        # A node that has moved may be ready for a moment at an entry where its command crashes.
        ends += (healthy_at(node, stable_after, state, desired, now) for node in self._nodes())
        return [end for end in ends if end is not None]

    def _is_whole(self, name: NodeGroupId, groups: Groups) -> bool:
        """Return whether all nodes run stably as desired, and a rolling update would trust them."""
        if groups.count(name, Condition.UNSETTLED) or groups.count(name, Condition.NEEDS_MACHINE):
            return False
        return not (self._trials or any(life_of(node).leaves for node in self._nodes()))

    def _is_due(self, entry: Entry) -> bool:
        ends_at = self.stay_ends.get(entry.provider)
        return ends_at is not None and ends_at <= self._survey.now

    def _earlier_takers(self, source: Entry) -> list[Entry]:
        """Return the earlier entries that would be asked for a node that leaves `source`."""
        survey = self._survey
        takers = []
        for entry in survey.entries[: survey.entries.index(source)]:
            is_barred = survey.availability(entry) in SET_ASIDE or not survey.takes(entry, ())
            is_barred = is_barred or (self._is_over_budget() and survey.record(entry).is_paid)
            # The node has served only the wait of its own entry.
            if entry.places() > 0 and entry.wait <= source.wait and not is_barred:
                takers.append(entry)
        return takers

    def _is_over_budget(self) -> bool:
        """Return whether `per_hour` would keep a node from renting its own machine again."""
        budget = self._situation.desired.shape.budget
        account = self._situation.state.account
        if budget is None or budget.per_hour is None:
            return False
        return bool(account.doubt) or account.prices > micros(budget.per_hour)

    def _takes_back(self, source: Entry) -> bool:
        """Return whether the entry would be asked for a node that has left it in vain."""
        record = self._survey.record(source)
        return record.set_aside_until is None and not (record.is_paid and self._is_over_budget())

    def watched(self) -> dict[ProviderKind, LogicalNodeId]:
        """Return the entries to look at, each with the node that would leave for it."""
        watched: dict[ProviderKind, LogicalNodeId] = {}
        for source, takers in self._choices:
            for entry in takers:
                watched.setdefault(entry.provider, _youngest(source).record.logical_node_id)
        return watched

    def leaving(self) -> list[NodeRevision]:
        """Return the nodes beyond an entry's `parallel`, or else one whose stay is over."""
        if surplus := [*self._surplus()]:
            return surplus
        seen = self._survey.old.seen
        for source, takers in self._choices:
            rooms = {seen.get(entry.provider) for entry in takers}
            if Room.FREE in rooms or (Room.UNKNOWN in rooms and self._takes_back(source)):
                return [_leaving(_youngest(source), StayOver(source.provider))]
        return []

    def _surplus(self) -> Iterator[NodeRevision]:
        wanted = self._situation.desired.nodes
        for entry in self._survey.entries:
            if entry.parallel is None or len(entry.attempts) <= entry.parallel:
                continue
            live = (node for node in entry.attempts if is_live(node) and not life_of(node).leaves)
            staying = [node for node in live if node.record.logical_node_id in wanted]
            staying.sort(
                key=lambda node: (not node.record.ready, lacks_machine(node), node.attempt)
            )
            for node in staying[entry.parallel :]:
                yield _leaving(node, OverParallel(entry.provider, entry.parallel))

    def moments(self) -> list[datetime]:
        """Return the times at which a node may leave."""
        return [*self.stay_ends.values(), *self._trials]


def _youngest(entry: Entry) -> ManagedNode:
    return max(entry.attempts, key=lambda node: (arrived_at(node), node.attempt))


def _leaving(node: ManagedNode, notice: NodeNotice) -> NodeRevision:
    life = replace(life_of(node), leaves=True, goes_to=())
    return NodeRevision(replace(node, life=life), notice)
