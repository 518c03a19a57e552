"""Says where the tasks of jobs that list providers go next, in `ClusterState.backlogs`.

The rules are in `lives/`: `backlog.py` places the queued tasks, `moves.py` the waiting ones and
`failover.py` the failed ones.  `failing_providers.py` sets entries aside, and `spares.py` keeps
the free machines of their pools.

A service's nodes count as tasks here.  Their further rules are in `services/`, beside this file.
"""

from collections.abc import Collection, Iterator
from datetime import datetime
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from cluster_reconciler.decider.consequences import fold_fairly
from cluster_reconciler.decider.lives.backlog import Survey
from cluster_reconciler.decider.lives.entries import is_tied, with_answer
from cluster_reconciler.decider.lives.failing_providers import (
    ProviderHistory,
    with_provider_setback,
    without_setbacks_on,
)
from cluster_reconciler.decider.lives.failover import Failovers
from cluster_reconciler.decider.lives.groups import Groups
from cluster_reconciler.decider.lives.moves import Moves, after_move
from cluster_reconciler.decider.lives.results import is_current
from cluster_reconciler.decider.lives.spares import failed_machines, failed_setups, kept_until
from cluster_reconciler.decider.notices import (
    CalledBack,
    FailedOver,
    NodeNotice,
    PolicyNotice,
    ProviderCleared,
    ProviderLeft,
    ProviderSetAside,
)
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.policies.services.departures import Departures
from cluster_reconciler.decider.policies.services.pauses import Pauses
from cluster_reconciler.decider.policies.services.repairs import stalled_repairs
from cluster_reconciler.decider.retry import END_OF_TIME
from cluster_reconciler.decider.revision import UNCHANGED, NodeRevision, Revision, Situation
from cluster_reconciler.decider.state import (
    Availability,
    Backlog,
    ClusterState,
    ManagedNode,
    TrackRecord,
    life_of,
)
from cluster_reconciler.messages import (
    Lifecycle,
    LogicalNodeId,
    NodeGroupId,
    NodeObservation,
    ProviderKind,
    RoomSeen,
)
from cluster_reconciler.messages.former_providers import entries_of
from cluster_reconciler.messages.money import RENTALS_MAX


class ListRules(Protocol):
    """The steps of `ListPolicy`.  A replay may bring those of an older release instead."""

    def fold(self, situation: Situation, task: ManagedNode, news: NodeObservation) -> ManagedNode:
        """Return the task with `news` folded in, and note what that says about its provider."""

    def note(self, old: ManagedNode, new: ManagedNode, desired: ExpandedShape) -> None:
        """Update the indexes after a node has changed."""

    def resume(self, situation: Situation, providers: Collection[str]) -> Revision:
        """Forget the failures on these providers."""

    def revive_tasks(self, situation: Situation) -> Revision:
        """Give new tries to the failed tasks that another provider takes."""

    def find_room(self, situation: Situation) -> Revision:
        """Find the providers of each job's next attempts, and move the tasks that wait in vain."""


class _JobIndex:
    """Holds what is known of one job's tasks, so that a cycle need not examine them all."""

    def __init__(self) -> None:
        self.history = ProviderHistory()
        self.failovers = Failovers(self.history)
        self.pauses = Pauses()
        """What a service has in place of the history."""
        self.records: dict[ProviderKind, TrackRecord] | None = None
        """The history's summary of each entry, or None if it must be made anew."""
        self.paid_known = 0
        """How many providers were known to rent when that summary was made."""
        self.announced: set[ProviderKind] = set()
        """The providers that the user was told are set aside, and not yet that they are cleared."""

    def note(self, task: ManagedNode, desired: ExpandedShape) -> None:
        life = life_of(task)
        name = task.record.logical_node_id
        has_no_failure = not (life.provider_setbacks or life.goes_to or life.lacks)
        if is_tied(task):
            return
        if has_no_failure and (life.end is None or self.history.knows_success_of(name)):
            return
        self.records = None
        counts = is_current(task, desired)  # Otherwise the user has changed or restarted it.
        if counts and name in desired.pinned_entries:
            # A failure with earlier settings says nothing against the entry as it is now.
            self.history.note(replace(task, life=replace(life, provider_setbacks=())))
        elif counts:
            self.history.note(task)
        if counts and name in desired.nodes:
            self.failovers.note(task)
        else:
            self.failovers.forget(name)

    def note_setups(self, failed: set[ProviderKind]) -> None:
        if failed != self.history.failed_setups:
            self.history.failed_setups = failed
            self.records = None


class _JobStep(NamedTuple):
    """The changes for one job that come before the plan."""

    backlog: Backlog
    nodes: list[NodeRevision]
    moments: list[datetime]


class ListPolicy:
    """Implements `ListRules` for each job that lists providers.

    `paid` is the set of the providers that are known to rent machines, which may grow.
    """

    def __init__(self, paid: Collection[str] = ()) -> None:
        self._paid = paid
        self._desired: ExpandedShape | None = None
        """The shape for which the indexes were made, or None if they must be made anew."""
        self._jobs: dict[NodeGroupId, _JobIndex] = {}

    # -- between cycles ---------------------------------------------------------------------------

    def fold(self, situation: Situation, task: ManagedNode, news: NodeObservation) -> ManagedNode:
        """Return the task with `news` folded in, and note what that says about its provider."""
        group = task.record.group_id
        name = situation.desired.listed_pools.get(group, group)
        if not situation.desired.lives[name].boot.is_job:
            index = self._jobs.setdefault(name, _JobIndex())  # A report may precede every cycle.
            return index.pauses.fold(situation, task, news)
        if task.failed_rentals >= RENTALS_MAX - 1 and _has_alternative(name, task, situation.state):
            # One more unusable machine would fail the task, so its provider takes the blame.
            excused = fold_fairly(situation, replace(task, failed_rentals=0), news)
            if excused.failed_rentals:
                job = self._jobs[name]
                job.history.unusable.add(task.record.desired.provider)
                job.records = None
                return replace(excused, failed_rentals=0)
        folded = with_answer(fold_fairly(situation, task, news), news)
        return with_provider_setback(task, folded) if name == group else folded

    def note(self, old: ManagedNode, new: ManagedNode, desired: ExpandedShape) -> None:
        """Update the indexes after a node has changed."""
        job = self._jobs.get(new.record.group_id)
        if job is not None and (old.life is not new.life or life_of(new).goes_to):
            job.note(new, desired)

    def resume(self, situation: Situation, providers: Collection[str]) -> Revision:
        """Forget the failures on these providers, and the visits that found no machine there."""
        if not providers:
            return UNCHANGED
        for job in self._jobs.values():
            job.history.unusable.difference_update(providers)
            job.pauses.resume(providers)
        self._desired = None
        state = situation.state
        backlogs = {name: _reopened(old, providers) for name, old in state.backlogs.items()}
        tasks = [NodeRevision(without_setbacks_on(t, providers)) for t in state.nodes.values()]
        machines = failed_machines(providers, state, situation.desired)
        return Revision(state=replace(state, backlogs=backlogs), nodes=tasks, forgotten=machines)

    # -- before the plan --------------------------------------------------------------------------

    def revive_tasks(self, situation: Situation) -> Revision:
        """Give new tries to the failed tasks that another provider takes."""
        state = situation.state
        desired = situation.desired
        if not (desired.provider_lists or desired.shape.former or self._jobs):
            return UNCHANGED
        is_same_shape = desired is self._desired or desired.added_since(self._desired)
        if not is_same_shape:
            # Tries are also owed if removing the broken provider has left the job with only one.
            names = dict.fromkeys((*desired.provider_lists, *desired.shape.former))
            self._jobs = {name: self._new_index(name, state, desired) for name in names}
        self._desired = desired
        revised = []
        for name, job in self._jobs.items():
            if name in desired.pools and name in desired.provider_lists:
                job.note_setups(failed_setups(name, job.history, situation.groups(), desired))
            if not job.failovers.has_work:
                continue
            ruled_out = job.history.unusable.union(job.history.failed_setups, desired.out_of_budget)
            entries = entries_of(desired.lives[name]).values()
            usable = [entry for entry in entries if entry.provider not in ruled_out]
            stalls_at = state.backlogs[name].stalls_at if name in state.backlogs else None
            is_stalled = stalls_at is not None and stalls_at <= situation.now
            for task in job.failovers.decide(usable, state.nodes, is_stalled=is_stalled):
                old = state.nodes[task.record.logical_node_id]
                revised.append(NodeRevision(task, _news_of_failover(old, task)))
        return Revision(nodes=revised) if revised else UNCHANGED

    def _new_index(
        self, name: NodeGroupId, state: ClusterState, desired: ExpandedShape
    ) -> _JobIndex:
        job = _JobIndex()
        for task in filter(None, map(state.nodes.get, desired.members[name])):
            job.note(task, desired)
        if earlier := self._jobs.get(name):
            job.history.unusable = earlier.history.unusable
            job.announced = earlier.announced
            job.pauses = earlier.pauses
        return job

    def find_room(self, situation: Situation) -> Revision:
        """Find the providers of each job's next attempts, and move the tasks that wait in vain."""
        state = situation.state
        if not (situation.desired.provider_lists or state.backlogs):
            return UNCHANGED
        groups = situation.groups()
        backlogs = {}
        notices: list[PolicyNotice] = []
        nodes: list[NodeRevision] = []
        moments: list[datetime] = []
        replan: list[LogicalNodeId] = []
        for name in situation.desired.provider_lists:
            old = state.backlogs.get(name) or Backlog()
            pauses = self._jobs[name].pauses
            if not situation.desired.lives[name].boot.is_job:
                pauses.follow_restarts(name, situation)
            if old.records is not (records := self._records(name, situation.desired)):
                old = replace(old, records=records)
            step = self._advance(name, old, groups, situation)
            backlogs[name] = step.backlog
            notices += _changed_verdicts(name, step.backlog, self._jobs[name])
            nodes += (*pauses.alarms(step.backlog, situation), *step.nodes)
            replan += (*step.backlog.assigned, *sorted(step.backlog.kept ^ old.kept))
            moments += step.moments
        return Revision(
            state=replace(state, backlogs=backlogs),
            notices=notices,
            nodes=nodes,
            replan=replan,
            wake_at=min((at for at in moments if at > situation.now), default=None),
        )

    def _records(
        self, name: NodeGroupId, desired: ExpandedShape
    ) -> dict[ProviderKind, TrackRecord]:
        job = self._jobs[name]
        if not desired.lives[name].boot.is_job:
            providers = desired.lives[name].provider_names
            return {at: job.pauses.record(at, is_paid=at in self._paid) for at in providers}
        if job.records is not None and job.paid_known == len(self._paid):
            return job.records
        has_one_try = (desired.lives[name].boot.lifecycle or Lifecycle()).tries == 1
        job.paid_known = len(self._paid)
        job.records = {
            provider: job.history.record(
                provider, is_paid=provider in self._paid, has_one_try=has_one_try
            )
            for provider in map(ProviderKind, desired.provider_lists[name])
        }
        return job.records

    def _advance(
        self, name: NodeGroupId, old: Backlog, groups: Groups, situation: Situation
    ) -> _JobStep:
        failovers = self._jobs[name].failovers.queued
        state = situation.state
        desired = situation.desired
        now = situation.now
        survey = Survey(old, name, groups, state, desired, now, failovers=failovers)
        moves = Moves(survey)
        leaving = moves.dismissed_tasks()
        if not leaving and (move := moves.due_move()) is not None:
            leaving = [move.task]
            rested = after_move(survey.backlog(), move, now)
            survey = Survey(rested, name, groups, state, desired, now, failovers=failovers)
            moves = Moves(survey)
        backlog = survey.backlog()
        # A task that awaits a pool has a stand-in, which must not be stored.
        tasks = (state.nodes[task.record.logical_node_id] for task in leaving)
        nodes = [_leaving(task, backlog) for task in tasks]
        moments = [*survey.moments(), *moves.moments()]
        if name in desired.pools or backlog.kept:
            kept = kept_until(survey)
            backlog = replace(backlog, kept=frozenset(kept))
            moments += (until for until in kept.values() if until < END_OF_TIME)
        if desired.lives[name].boot.is_job:
            return _JobStep(moves.with_looks(backlog, {}), nodes, moments)
        departures = Departures(survey, name, groups, situation)
        backlog = moves.with_looks(backlog, departures.watched())
        return _for_service(_JobStep(backlog, nodes, moments), departures, name, situation)


def _for_service(
    step: _JobStep, departures: Departures, name: NodeGroupId, situation: Situation
) -> _JobStep:
    """Add the nodes that leave their entry, and the repairs that give up their turn."""
    moments = [*step.moments, *departures.moments()]
    given_up = []
    for node, at in stalled_repairs(name, situation):
        moments.append(at)
        if at <= situation.now:
            given_up.append(NodeRevision(replace(node, under_repair=False)))
    # These could name the same node.  A departure brings another cycle, which finds the rest.
    nodes = step.nodes or departures.leaving() or given_up
    return _JobStep(replace(step.backlog, stay_ends=departures.stay_ends), nodes, moments)


def see_room(situation: Situation, look: RoomSeen) -> Revision:
    """Keep the latest look at a provider's room, for as long as a task would move there."""
    state = situation.state
    backlog = state.backlogs.get(look.group)
    if backlog is None or look.provider not in backlog.watched:
        return UNCHANGED
    backlog = replace(backlog, seen=backlog.seen | {look.provider: look.room})
    backlogs = state.backlogs | {look.group: backlog}
    return Revision(state=replace(state, backlogs=backlogs), needs_cycle=True)


def forget_room(situation: Situation) -> Revision:
    """Drop the room, which the plan has used.  A later plan from this state must look again."""
    state = situation.state
    if not state.backlogs:
        return UNCHANGED
    backlogs = {name: replace(old, room=None, assigned={}) for name, old in state.backlogs.items()}
    assigned = [task for old in state.backlogs.values() for task in old.assigned]
    return Revision(state=replace(state, backlogs=backlogs), replan=assigned)


def _has_alternative(job: NodeGroupId, task: ManagedNode, state: ClusterState) -> bool:
    """Return whether another provider than the task's own may still work."""
    backlog = state.backlogs.get(job, Backlog())
    working = {name for name, record in backlog.records.items() if not record.set_aside_until}
    others = working - {task.record.desired.provider}
    return any(backlog.entries[p].availability is not Availability.BUDGET_SPENT for p in others)


def _reopened(backlog: Backlog, providers: Collection[str]) -> Backlog:
    rests = {name: rest for name, rest in backlog.rests.items() if name not in providers}
    visits = {name: visit for name, visit in backlog.visits.items() if name not in providers}
    return replace(backlog, rests=rests, visits=visits)


def _news_of_failover(old: ManagedNode, new: ManagedNode) -> NodeNotice | None:
    was = life_of(old)
    now = life_of(new)
    if now.returned > was.returned:
        return FailedOver(tuple(setback.host for setback in now.provider_setbacks), now.goes_to)
    if not now.goes_to:
        return CalledBack(was.goes_to)
    return None  # It has only gained an entry.


def _leaving(task: ManagedNode, backlog: Backlog) -> NodeRevision:
    provider = task.record.desired.provider
    marked = replace(task, life=replace(life_of(task), leaves=True))
    return NodeRevision(marked, ProviderLeft(provider, backlog.entries[provider].availability))


def _changed_verdicts(
    group: NodeGroupId, backlog: Backlog, job: _JobIndex
) -> Iterator[PolicyNotice]:
    """Yield a notice for each provider that has just been set aside, or cleared.

    A failing entry is open whenever the job has no alternative.  That is no news.
    """
    for provider, state in backlog.entries.items():
        until = backlog.records[provider].set_aside_until
        if provider in job.announced:
            if until is None:
                job.announced.remove(provider)
                yield ProviderCleared(provider, group)
        elif state.availability is Availability.FAILING:
            job.announced.add(provider)
            yield ProviderSetAside(
                provider,
                group,
                job.history.witnesses(provider),
                is_pause=until != END_OF_TIME,
                is_setup=provider in job.history.failed_setups,
            )
