"""Chooses the provider of each new attempt, and the tasks that move, as 0.7.0 did."""

from collections.abc import Iterator
from datetime import datetime, timedelta

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider.lives.entries import (
    ANSWER_TIME,
    REST,
    Entry,
    can_leave,
    count_queued,
    doubled,
    entries_now,
    is_in_scheduler_queue,
    refused_at,
)
from cluster_reconciler.decider.lives.groups import Condition, Groups
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    Availability,
    Backlog,
    ClusterState,
    EntryState,
    ManagedNode,
    Rest,
    is_live,
    life_of,
)
from cluster_reconciler.messages import NodeGroupId, ProviderKind

IDLE_MAX = timedelta(minutes=5)
"""How long a job may have no machine at all before it uses a provider in `Blame.suspect`."""


class Blame(Struct, frozen=True, gc=False):
    """Names the providers that a job avoids because of failures."""

    failing: frozenset[ProviderKind] = frozenset()
    """The providers that do not seem to work."""
    doubted: frozenset[ProviderKind] = frozenset()
    """The providers on which several tasks have failed.  They get one only as a last resort."""
    suspect: frozenset[ProviderKind] = frozenset()
    """The providers that get no task until one that has failed there has a machine elsewhere."""
    idle_since: datetime | None = None
    """Since when no task has had a machine, while a provider is `suspect`."""


class BacklogStep(Struct, frozen=True, gc=False):
    """The changes for one job that come before the plan."""

    backlog: Backlog
    blame: Blame
    leaving: tuple[ManagedNode, ...]
    """The new states of the waiting tasks that go back to the queue."""
    wake_at: datetime | None


def advance(
    blame: Blame,
    name: NodeGroupId,
    groups: Groups,
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
) -> BacklogStep:
    """Decide which providers get the next tasks of the job `name`, and which tasks move."""
    survey = _Survey(blame, name, groups, observed, desired, now)
    blame = replace(blame, idle_since=survey.idle_since)
    leaving = survey.dismissed_tasks()
    if not leaving and (task := survey.task_to_move()) is not None:
        leaving = [task]
        rested = replace(survey.backlog(), rests=survey.rests_after_move(task))
        survey = _Survey(
            blame, name, groups, replace(observed, backlogs={name: rested}), desired, now
        )
    marked = tuple(replace(task, life=replace(life_of(task), leaves=True)) for task in leaving)
    wake_at = min((moment for moment in survey.moments() if moment > now), default=None)
    return BacklogStep(survey.backlog(), blame, marked, wake_at)


def _is_starting(entry: Entry) -> bool:
    """Return whether a task on this provider has yet to begin, as while its machine boots."""
    return any(is_live(task) and life_of(task).began_at is None for task in entry.attempts)


class _Survey:
    """A job's tasks and providers at one moment, and the decisions that follow from them."""

    def __init__(
        self,
        blame: Blame,
        name: NodeGroupId,
        groups: Groups,
        observed: ClusterState,
        desired: ExpandedShape,
        now: datetime,
    ) -> None:
        group = desired.lives[name]
        old = observed.backlogs.get(name) or Backlog()
        self._old = old
        self._blame = blame
        self._now = now
        self._entries = entries_now(old.rests, name, groups, observed, desired, now)
        self._queued = count_queued(name, groups, observed, desired)
        slots = groups.count(name, Condition.HAS_SLOT)
        self._is_at_limit = group.parallel is not None and slots >= group.parallel
        waiting = (task.record.logical_node_id for entry in self._entries for task in entry.waiting)
        some_task_waits = self._queued or any(task in desired.nodes for task in waiting)
        self._since = (old.since or now) if some_task_waits else None
        self._out_of_budget = desired.out_of_budget
        is_idle = blame.suspect and not any(entry.machines for entry in self._entries)
        self.idle_since = (blame.idle_since or now) if is_idle else None
        self._set_aside = self._blamed({e.provider for e in self._entries} - desired.out_of_budget)
        self._states = {entry.provider: self._state_of(entry) for entry in self._entries}
        if blame.doubted and self._has_witness():
            self._set_aside |= blame.doubted
            self._states = {entry.provider: self._state_of(entry) for entry in self._entries}

    def _has_witness(self) -> bool:
        """Return whether a provider that is not doubted is about to run a task.

        Only that can show whether the job or a doubted provider is at fault.
        """
        starting = [entry for entry in self._that_are(Availability.AT_LIMIT) if _is_starting(entry)]
        witnesses = self._that_are(Availability.OPEN) + starting
        return any(entry.provider not in self._blame.doubted for entry in witnesses)

    def _blamed(self, usable: set[ProviderKind]) -> frozenset[ProviderKind]:
        """Return the providers that get no task because of failures.

        One of the `usable` providers is always left, so that a job that fails everywhere ends.
        """
        failing = self._blame.failing
        suspect = self._blame.suspect
        is_stalled = self.idle_since and later(self.idle_since, IDLE_MAX) <= self._now
        if usable - failing - suspect and not is_stalled:
            return failing | suspect
        if usable - failing:
            return failing
        return frozenset()

    def _state_of(self, entry: Entry) -> EntryState:
        """Return whether the entry takes a task, or else the first reason why it does not."""
        now = self._now
        if entry.provider in self._out_of_budget:
            return EntryState(Availability.BUDGET_SPENT)
        if entry.provider in self._set_aside:
            return EntryState(Availability.FAILING)
        if entry.wait:
            opens_at = self._opens_at(entry)
            if opens_at is None or opens_at > now:
                return EntryState(Availability.CLOSED, opens_at)
        if self._since and entry.rest and entry.rest.until > now:
            return EntryState(Availability.RESTING, entry.rest.until)
        if entry.refusals and min(entry.refusals) <= now:
            return EntryState(Availability.FULL)
        if entry.parallel is not None and entry.places() <= 0:
            return EntryState(Availability.AT_LIMIT)
        return EntryState(Availability.OPEN)

    def _opens_at(self, entry: Entry) -> datetime | None:
        """Return when the entry's `wait` is over, or None if no task waits."""
        if self._since is None:
            return None
        opens_at = later(self._since, entry.wait)
        taken_over_at = self._old.taken_over_at
        if taken_over_at is None or entry.asking:  # Closing it would dismiss those tasks.
            return opens_at
        # Tasks may have ended unseen, so the earlier entries get time to show that they have room.
        return max(opens_at, later(taken_over_at, min(entry.wait, ANSWER_TIME)))

    def _that_are(self, availability: Availability) -> list[Entry]:
        return [e for e in self._entries if self._states[e.provider].availability is availability]

    def backlog(self) -> Backlog:
        """Return the job's new backlog."""
        rests = {entry.provider: entry.rest for entry in self._entries if entry.rest}
        return replace(
            self._old,
            since=self._since,
            entries=self._states,
            rests=rests if self._since else {},
            room=tuple(self._room()),
        )

    def _room(self) -> Iterator[ProviderKind]:
        """Yield the provider of each attempt that may begin now, in order of preference."""
        for entry in self._that_are(Availability.OPEN):
            yield from [entry.provider] * min(entry.places(), self._queued)
            if entry.parallel is None:
                return  # It may have more machines, so the later entries wait for its answer.
        # A busy scheduler serves only those who queue, so it gets the tasks that nobody else takes.
        for entry in self._that_are(Availability.FULL):
            if all(map(is_in_scheduler_queue, entry.asking)):
                yield from [entry.provider] * min(entry.places(), self._queued)

    def dismissed_tasks(self) -> list[ManagedNode]:
        """Return the tasks that wait at a provider from which they must not get a machine."""
        set_aside = self._that_are(Availability.FAILING)
        barred = [entry for entry in set_aside if entry.provider in self._blame.failing]
        barred += self._that_are(Availability.CLOSED)  # An edit has made its `wait` longer.
        return [task for entry in barred for task in entry.asking if can_leave(task)]

    def task_to_move(self) -> ManagedNode | None:
        """Return the waiting task that leaves its provider now, to ask an open one."""
        if any(deadline > self._now for deadline in self._moves_under_way()):
            return None
        return next((task for task, at in self._possible_moves() if at <= self._now), None)

    def _moves_under_way(self) -> Iterator[datetime]:
        """Yield until when each leaving task may delay the next move, if its cleanup hangs."""
        for entry in self._entries:
            for task in entry.waiting:
                if task.deleting_since is not None:
                    yield later(task.deleting_since, ANSWER_TIME)

    def _possible_moves(self) -> Iterator[tuple[ManagedNode, datetime]]:
        """Yield a waiting task that may leave each provider, and when, the last provider first."""
        has_queued_taker = self._queued and not self._is_at_limit
        if has_queued_taker:
            return
        targets = self._that_are(Availability.OPEN)
        if not targets or not targets[0].places():
            return
        vain_visits = min(target.times_abandoned for target in targets)
        for entry in reversed(self._entries):
            if movable := [task for task in entry.asking if can_leave(task)]:
                # Leaving costs the place in a scheduler's queue.  So the youngest task goes, and
                # it stays twice as long each time that it has found nothing elsewhere.
                stay = doubled(ANSWER_TIME, min(entry.times_abandoned, vain_visits))
                yield movable[-1], refused_at(movable[-1], stay)

    def rests_after_move(self, task: ManagedNode) -> dict[ProviderKind, Rest]:
        """Return the providers' pauses, which keep the moving `task` from going straight back."""
        rests = dict(self.backlog().rests)
        source = next(e for e in self._entries if e.provider == task.record.desired.provider)
        rests[source.provider] = source.rest_after(task, self._now)
        # A stay in a queue outlasts a rest.  Two schedulers would pass the task back and forth for
        # ever, so they rest on while another entry has been tried less often.
        targets = self._that_are(Availability.OPEN)
        fewest = min(target.times_abandoned for target in targets)
        for target in targets:
            if target.rest and target.rest.has_queue and target.times_abandoned > fewest:
                rests[target.provider] = replace(target.rest, until=later(self._now, REST))
        return rests

    def moments(self) -> Iterator[datetime]:
        """Yield the times at which a provider's state may change, or a task may move."""
        yield from (state.until for state in self._states.values() if state.until)
        for entry in self._entries:
            yield from entry.refusals
        yield from (at for _, at in self._possible_moves())
        yield from self._moves_under_way()
        if self.idle_since is not None:
            yield later(self.idle_since, IDLE_MAX)
