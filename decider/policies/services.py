"""Holds the rules in which a service that lists providers differs from such a job.

Its nodes queue like tasks, by `lives/backlog.py` and `lives/moves.py`.  But they never end, so:

- Nothing would bring them back to an earlier entry, or below a lowered `parallel`.  `Departures`
  makes them leave.
- No success would clear an entry that is set aside.  So a crash is no evidence against it, and
  unusable machines only pause it.  See `Pauses`.
- A crash must not move them.  It ties a node to its entry until that refuses it.  See `_Ties`.
- A repair may wait for room that only another repair can make.  See `stalled_repairs`.
"""

from collections.abc import Collection, Iterator
from datetime import datetime, timedelta
from itertools import takewhile

from msgspec.structs import replace

from cluster_reconciler.decider.account import micros
from cluster_reconciler.decider.changes import healthy_at, trial_end
from cluster_reconciler.decider.consequences import fold_fairly
from cluster_reconciler.decider.folding.failures import RENTAL_PAUSE
from cluster_reconciler.decider.life import JobResult
from cluster_reconciler.decider.lives.backlog import Survey
from cluster_reconciler.decider.lives.entries import (
    ANSWER_TIME,
    Entry,
    is_in_scheduler_queue,
    is_turned_down,
    lacks_machine,
    tied_nodes,
    with_answer,
)
from cluster_reconciler.decider.lives.failing_providers import has_own_failure
from cluster_reconciler.decider.lives.groups import Condition, Groups
from cluster_reconciler.decider.notices import NodeNotice, NoEntryLeft, OverParallel, StayOver
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.revision import UNCHANGED, NodeRevision, Revision, Situation
from cluster_reconciler.decider.state import (
    DESTROYED,
    SET_ASIDE,
    Availability,
    Backlog,
    ManagedNode,
    TrackRecord,
    is_asked_to_restart,
    is_live,
    life_of,
    needs_repair,
)
from cluster_reconciler.decider.steps import due
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeAttemptId,
    NodeGroupId,
    NodeObservation,
    ProviderKind,
    Room,
)
from cluster_reconciler.messages.money import RENTALS_MAX

REPAIR_PATIENCE = timedelta(minutes=2)
"""How long a repair may wait for room before it makes way for the next.

After a false report of a loss, the node's own place is free, and is taken again much sooner.
"""
SILENCE_MAX = timedelta(minutes=10)
"""How long a crashed node waits for its entry, if that neither gives it a machine nor refuses."""

# -- unusable machines ----------------------------------------------------------------------------


class Pauses:
    """Pauses the entries that give a service unusable machines, for `RENTAL_PAUSE` at a time.

    On one provider the node itself would pause.  Here it goes on to the other entries.
    """

    def __init__(self) -> None:
        self._until: dict[str, datetime] = {}
        """When each paused entry gets a single node.  It stays here until a machine works."""
        self._latest: LogicalNodeId | None = None
        """The node whose machine has begun a pause since the last cycle."""
        self._restarted: set[NodeAttemptId] = set()
        """The attempts whose requested restart has already ended the pauses."""

    def fold(self, situation: Situation, node: ManagedNode, news: NodeObservation) -> ManagedNode:
        """Return the node with `news` folded in, and note what that says about its provider."""
        provider = node.record.desired.provider
        if provider in self._until or node.failed_rentals >= RENTALS_MAX - 1:
            excused = fold_fairly(situation, replace(node, failed_rentals=0), news)
            if excused.failed_rentals:
                self._until[provider] = later(situation.now, RENTAL_PAUSE)
                self._latest = node.record.logical_node_id
                return replace(excused, failed_rentals=0)
        folded = with_answer(fold_fairly(situation, node, news), news)
        if _has_shown_use(folded) and not _has_shown_use(node) and _is_new(node, self._until):
            del self._until[provider]
        return _with_arrival(_with_tie(node, _with_turn_kept(node, folded)), situation.now)

    def resume(self, providers: Collection[str]) -> None:
        """End the pauses of these providers."""
        self._until = {name: at for name, at in self._until.items() if name not in providers}

    def follow_restarts(self, name: NodeGroupId, situation: Situation) -> None:
        """End all pauses when the user restarts a node that does not run, as on one provider."""
        shape = situation.desired.shape
        nodes = filter(None, map(situation.state.nodes.get, shape.restarts))
        down = (node for node in nodes if node.record.group_id == name and not node.record.ready)
        asked = {node.attempt for node in down if is_asked_to_restart(node, shape)}
        if not asked <= self._restarted:
            self._until = {}
        self._restarted = asked

    def alarms(self, backlog: Backlog, situation: Situation) -> list[NodeRevision]:
        """Return a notice for the node whose machine has just paused the last entry, if any."""
        node = situation.state.nodes.get(self._latest) if self._latest else None
        self._latest = None
        if node is None or any(e.availability not in SET_ASIDE for e in backlog.entries.values()):
            return []
        return [NodeRevision(node, NoEntryLeft(node.record.logical_node_id))]

    def record(self, provider: ProviderKind, *, is_paid: bool) -> TrackRecord:
        """Sum the provider up.  It counts as having had a success, since none can come."""
        until = self._until.get(provider)
        return TrackRecord(has_success=True, is_paid=is_paid, set_aside_until=until)


def _has_shown_use(node: ManagedNode) -> bool:
    """Return whether the command runs on the node's machine, or has crashed there by itself."""
    life = life_of(node)
    return node.record.ready or (has_own_failure(life) and not life.is_misplaced)


def _is_new(node: ManagedNode, pauses: dict[str, datetime]) -> bool:
    """Return whether the node's provider is paused, and the node has come since that ran out."""
    until = pauses.get(node.record.desired.provider)
    return until is not None and _requested_at(node) >= until


def _with_arrival(node: ManagedNode, now: datetime) -> ManagedNode:
    """Note when the node has got its machine.  Its time in a queue is no part of its `stay`."""
    life = life_of(node)
    if life.arrived_at is not None or node.record.connection is None:
        return node
    return replace(node, life=replace(life, arrived_at=now))


def _requested_at(node: ManagedNode) -> datetime:
    assert node.started_at is not None, f"{node.record.logical_node_id}: every attempt has a start"
    return node.started_at


def _arrived_at(node: ManagedNode) -> datetime:
    return life_of(node).arrived_at or _requested_at(node)


# -- crashes --------------------------------------------------------------------------------------


def _has_crashed(node: ManagedNode) -> bool:
    life = life_of(node)
    has_failed = life.end is not None and life.end.result is JobResult.FAILED
    return has_failed and has_own_failure(life)


def _with_tie(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Tie a node to its entry from its crash until it has a machine on which it has not crashed."""
    life = life_of(new)
    if _has_crashed(new):
        if _has_crashed(old) or life.leaves:
            return new
        return replace(new, life=replace(life, goes_to=(new.record.desired.provider,)))
    if life.goes_to and not lacks_machine(new):
        return replace(new, life=replace(life, goes_to=()))
    return new


def free_refused_nodes(situation: Situation) -> Revision:
    """Let the crashed nodes that their own entries have refused go to the other entries."""
    desired = situation.desired
    backlogs = {}
    nodes: list[NodeRevision] = []
    moments: list[datetime] = []
    for name in desired.provider_lists:
        if desired.lives[name].boot.is_job:
            continue
        ties = _Ties(name, situation)
        nodes += ties.freed
        moments += ties.moments
        if ties.freed:
            old = situation.state.backlogs.get(name, Backlog())
            backlogs[name] = replace(old, since=min(old.since or situation.now, *ties.waits_since))
    if not (nodes or moments):
        return UNCHANGED
    state = replace(situation.state, backlogs=situation.state.backlogs | backlogs)
    return Revision(state=state, nodes=nodes, wake_at=min(moments, default=None))


class _Ties:
    """Finds the crashed nodes of a service that their entries have refused, and sets them free.

    A tied node restarts as on its provider alone: it keeps its place, and its wait opens no entry.
    Once free it queues like any other, and the time since its request counts as waiting.
    """

    def __init__(self, name: NodeGroupId, situation: Situation) -> None:
        self._situation = situation
        self._entries = situation.desired.provider_lists[name]
        self.freed: list[NodeRevision] = []
        self.waits_since: list[datetime] = []
        """Since when each of the freed nodes counts as waiting."""
        self.moments: list[datetime] = []
        """When the other nodes are freed, unless they get a machine."""
        for node in tied_nodes(name, situation.state, situation.desired):
            if lacks_machine(node):
                self._follow_request(node)
            elif node.record.stage is DESTROYED and not self._keeps_place(node):
                self._free(node, situation.now)

    def _keeps_place(self, node: ManagedNode) -> bool:
        desired = self._situation.desired
        spec = node.record.desired
        entry = self._entries.get(spec.provider)
        if entry is None or spec.provider in desired.out_of_budget:
            return False
        if self._may_save_a_rental(node):
            return False
        slotted = self._situation.groups().slotted[spec.group_id]
        held = (self._situation.state.nodes[other].record.desired.provider for other in slotted)
        return entry.parallel is None or [*held].count(spec.provider) < entry.parallel

    def _may_save_a_rental(self, node: ManagedNode) -> bool:
        """Return whether the node would rent again now, although an earlier entry is open.

        If that has no room, its own entry comes next.  But a paused one would be passed over.
        """
        provider = node.record.desired.provider
        backlog = self._situation.state.backlogs.get(node.record.group_id, Backlog())
        record = backlog.records.get(provider, TrackRecord())
        is_due = due(life_of(node).next_at, self._situation.now)
        if not (is_due and record.is_paid) or record.set_aside_until:
            return False
        earlier = takewhile(provider.__ne__, backlog.entries)
        return any(backlog.entries[name].availability is Availability.OPEN for name in earlier)

    def _follow_request(self, node: ManagedNode) -> None:
        requested_at = _requested_at(node)
        refused_at = later(requested_at, self._patience(node))
        if refused_at <= self._situation.now:
            self._free(node, requested_at)
        else:
            self.moments.append(refused_at)

    def _patience(self, node: ManagedNode) -> timedelta:
        """Return how long after its request the node counts as refused."""
        if not is_live(node) or is_turned_down(node):
            return timedelta(0)
        # Even an idle scheduler takes its time, so the node must serve a later entry's wait itself.
        least = ANSWER_TIME if is_in_scheduler_queue(node) else SILENCE_MAX
        following = takewhile(node.record.desired.provider.__ne__, reversed([*self._entries]))
        return max(least, min((self._entries[name].wait for name in following), default=least))

    def _free(self, node: ManagedNode, since: datetime) -> None:
        if entry := self._entries.get(node.record.desired.provider):
            since = min(since, self._situation.now - entry.wait)  # As after a lost machine.
        life = replace(life_of(node), goes_to=(), arrived_at=None)
        self.freed.append(NodeRevision(replace(node, life=life)))
        self.waits_since.append(since)


# -- nodes that leave their entry -----------------------------------------------------------------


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
            arrivals += map(_arrived_at, entry.attempts)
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
    return max(entry.attempts, key=lambda node: (_arrived_at(node), node.attempt))


def _leaving(node: ManagedNode, notice: NodeNotice) -> NodeRevision:
    life = replace(life_of(node), leaves=True, goes_to=())
    return NodeRevision(replace(node, life=life), notice)


# -- repairs that wait for room -------------------------------------------------------------------


def _with_turn_kept(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Let a repair keep its turn although an entry has refused it, since the next may take it."""
    if old.under_repair and is_live(new) and lacks_machine(new):
        return replace(new, under_repair=True)
    return new


def stalled_repairs(
    name: NodeGroupId, situation: Situation
) -> Iterator[tuple[ManagedNode, datetime]]:
    """Yield each repair that waits for room while other lost nodes wait for their turn, with the
    time at which it stops counting against `repair_share`.

    A lost node keeps its place and its bill until its turn.  So repairs that find no room, as after
    the loss of a whole entry, could block the ones that would make room, for ever.
    """
    members = map(situation.state.nodes.get, situation.desired.members[name])
    nodes = [node for node in members if node is not None]
    with_lost_nodes = {node.record.desired.provider for node in nodes if needs_repair(node)}
    if not with_lost_nodes or any(map(_is_coming_up, nodes)):
        return
    for node in nodes:
        if not node.under_repair:
            continue
        # A repair in a queue keeps its turn from its neighbours, as on that scheduler alone.
        if is_in_scheduler_queue(node) and with_lost_nodes == {node.record.desired.provider}:
            continue
        if (since := _waits_for_room_since(node)) is not None:
            yield node, later(since, REPAIR_PATIENCE)


def _is_coming_up(node: ManagedNode) -> bool:
    """Return whether the node is starting on a new machine, without a failure there so far."""
    is_starting = is_live(node) and not (node.record.ready or lacks_machine(node))
    return is_starting and node.retry.last_error_attempt != node.attempt


def _waits_for_room_since(node: ManagedNode) -> datetime | None:
    if node.record.stage is DESTROYED:
        return max(filter(None, (node.record.destroyed_at, node.retry.restart_at)))
    return _requested_at(node) if is_live(node) and lacks_machine(node) else None
