"""Chooses the provider of each new attempt, for a job that lists several.

A task has no provider until it gets an attempt.  Before each plan, `advance` finds the state of
each entry of the list, and from that the `room`: the providers of the next attempts.  The planners
admit that many tasks, and the others stay queued.

Only a request shows whether a provider has a machine.  So an entry without `parallel` is asked for
one at a time, and later entries wait for its answer.  The task that it refuses stays there, and
keeps asking.  That task moves only if another entry is open and no queued task can go there.

Only the tasks that have an attempt are examined, so a long queue costs nothing.  For providers on
which jobs fail see `failing_providers.py`.
"""

from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime, timedelta
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider.addresses import address_of
from cluster_reconciler.decider.folding.failures import is_rental
from cluster_reconciler.decider.life import CONCLUDED
from cluster_reconciler.decider.lives.groups import Condition, Groups
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    ACTIVE,
    Availability,
    Backlog,
    ClusterState,
    EntryState,
    InQueue,
    ManagedNode,
    Rest,
    has_ambiguous_create,
    is_live,
    life_of,
)
from cluster_reconciler.decider.steps import has_failed, holds_nothing
from cluster_reconciler.messages import (
    CreateDeferred,
    EndpointLookup,
    LeaseCreated,
    NodeGroupId,
    NodeObservation,
    OperationSucceeded,
    ProviderKind,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.group import ListedProvider

ANSWER_TIME = timedelta(seconds=30)
"""How long a provider may take to give a machine before it counts as full."""
REST = timedelta(seconds=30)
"""How long a provider is not asked after a task has left it.  This doubles each time."""
REST_MAX = timedelta(minutes=8)
IDLE_MAX = timedelta(minutes=5)
"""How long a job may have no machine at all before it uses a provider in `Backlog.suspect`."""
_DOUBLINGS_MAX = 20
_BY_AGE = attrgetter("attempt")


class BacklogStep(Struct, frozen=True, gc=False):
    """The changes for one job that come before the plan."""

    backlog: Backlog
    leaving: tuple[ManagedNode, ...]
    """The new states of the waiting tasks that go back to the queue."""
    wake_at: datetime | None
    """When the backlog may change although no message has arrived."""


def advance(
    old: Backlog,
    name: NodeGroupId,
    groups: Groups,
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
) -> BacklogStep:
    """Decide which providers get the next tasks of the job `name`, and which tasks move."""
    survey = _Survey(old, name, groups, observed, desired, now)
    leaving = survey.dismissed_tasks()
    if not leaving and (task := survey.task_to_move()) is not None:
        leaving = [task]
        rested = replace(survey.backlog(), rests=survey.rests_after_move(task))
        survey = _Survey(rested, name, groups, observed, desired, now)
    marked = tuple(replace(task, life=replace(life_of(task), leaves=True)) for task in leaving)
    wake_at = min((moment for moment in survey.moments() if moment > now), default=None)
    return BacklogStep(survey.backlog(), marked, wake_at)


def with_room(
    observed: ClusterState, desired: ExpandedShape, groups: Groups, now: datetime
) -> tuple[ClusterState, datetime | None]:
    """Return the state with the room of each job that lists providers, and when that may change.

    In a driver's cycle the policy has just found the room, and sets the timer itself.  Any other
    caller's state lacks it.  Only the policy stores since when tasks wait, moves tasks and sets
    entries aside.
    """
    known = observed.backlogs
    if not (known or desired.provider_lists):
        return observed, None
    has_all_jobs = known.keys() == desired.provider_lists.keys()
    if has_all_jobs and all(backlog.room is not None for backlog in known.values()):
        return observed, None
    backlogs = {}
    moments: list[datetime] = []
    for name in desired.provider_lists:
        survey = _Survey(known.get(name, Backlog()), name, groups, observed, desired, now)
        backlogs[name] = survey.backlog()
        moments += (moment for moment in survey.moments() if moment > now)
    return replace(observed, backlogs=backlogs), min(moments, default=None)


def without_standstill(backlog: Backlog, span: timedelta) -> Backlog:
    """Take the time for which the reconciler was suspended out of the tasks' wait.

    Otherwise a laptop that wakes would rent before it has seen that the free machines are idle.
    """
    if backlog.since is None:
        return backlog
    return replace(backlog, since=later(backlog.since, span))


# -- one task -------------------------------------------------------------------------------------


def with_answer(task: ManagedNode, news: NodeObservation) -> ManagedNode:
    """Note in `in_queue` whether the provider has just said that the task must wait for room."""
    match news:
        case OperationSucceeded(outcome=EndpointLookup(is_placed=True)):
            return replace(task, in_queue=InQueue.PLACED)
        case OperationSucceeded(
            outcome=CreateDeferred(is_full=True) | EndpointLookup(is_queued=True)
        ):
            return replace(task, in_queue=InQueue.WAITING)
        case OperationSucceeded(outcome=CreateDeferred() | LeaseCreated() | EndpointLookup()):
            return replace(task, in_queue=None)
        case _:
            return task


def lacks_machine(task: ManagedNode) -> bool:
    """Return whether the task's attempt has not got a usable machine so far.

    A lease is not a machine, since it may be a place in a scheduler's queue.  But a rented machine
    counts from its accepted order, since it costs money from then on.
    """
    life = life_of(task)
    has_begun = life.has_run or life.began_at is not None
    if (has_begun or task.record.connection) and not life.is_misplaced:
        return False
    is_ordered = is_rental(task) or (task.bill is not None and task.bill.is_certain)
    return not is_ordered and life.phase is not CONCLUDED


def _is_in_scheduler_queue(task: ManagedNode) -> bool:
    return task.record.lease is not None and task.in_queue is InQueue.WAITING


def _can_leave(task: ManagedNode) -> bool:
    """Return whether it is certain that the waiting task leaves no machine behind.

    A create of unknown outcome stays, because a cleanup would not settle it any sooner.
    """
    if not is_live(task) or life_of(task).leaves:
        return False
    return _is_in_scheduler_queue(task) or (task.pending is None and holds_nothing(task))


def _refused_at(task: ManagedNode, answer_time: timedelta = ANSWER_TIME) -> datetime:
    """Return the time from which this waiting task shows that its provider is full."""
    assert task.started_at is not None, f"{task.record.logical_node_id}: every attempt has a start"
    if task.record.lease is not None:  # Even an idle scheduler queues a job for a moment.
        return later(task.started_at, answer_time)
    has_create_failed = task.retry.last_error_attempt == task.attempt
    if has_create_failed or task.in_queue is InQueue.WAITING:
        return task.started_at
    return later(task.started_at, ANSWER_TIME)


def _doubled(span: timedelta, times: int) -> timedelta:
    return span * (1 << min(times, _DOUBLINGS_MAX))


# -- one entry ------------------------------------------------------------------------------------


class _Entry:
    """Holds one provider of a job's list, with the job's tasks that run or wait there."""

    def __init__(
        self, listed: ListedProvider, attempts: list[ManagedNode], rest: Rest | None, now: datetime
    ) -> None:
        self.provider = listed.provider
        self.parallel = listed.parallel
        self.wait = listed.wait
        self.attempts = attempts
        """All of the job's tasks on this provider, in no particular order."""
        self.waiting = sorted(filter(lacks_machine, attempts), key=_BY_AGE)
        self.asking = [task for task in self.waiting if is_live(task) or has_ambiguous_create(task)]
        """The waiting tasks whose request may still bring a machine, the oldest first."""
        self.refusals = [*map(_refused_at, self.asking)]
        """The time from which each task in `asking` shows that the provider is full."""
        self.machines = len(self.attempts) - len(self.waiting)
        self.rest = rest if rest is not None and rest.machines == self.machines else None
        # An attempt that ends without a machine cannot stay to show that the provider is full.
        for task in self.waiting:
            ends_now = task.intent is ACTIVE and (has_failed(task) or life_of(task).is_misplaced)
            if ends_now and not (self.rest and self.rest.until > now):
                asks_again_at = task.retry.restart_at or life_of(task).next_at or now
                self.rest = self.rest_after(task, asks_again_at)

    @property
    def times_left(self) -> int:
        """Count the tasks that gave up on this provider since its number of machines changed."""
        return self.rest.times if self.rest else 0

    def rest_after(self, task: ManagedNode, start: datetime) -> Rest:
        """Return the pause in requests that begins at `start`, as `task` leaves this provider."""
        length = min(_doubled(REST, self.times_left), REST_MAX)
        has_queue = task.record.lease is not None
        return Rest(later(start, length), self.machines, self.times_left + 1, has_queue)

    def is_starting(self) -> bool:
        """Return whether a task on this provider has yet to begin, as while its machine boots."""
        return any(is_live(task) and life_of(task).began_at is None for task in self.attempts)

    def places(self) -> int:
        """Return how many more tasks may be sent to this provider now."""
        if self.parallel is None:
            return 0 if self.asking else 1
        return self.parallel - len(self.attempts)


# -- the list -------------------------------------------------------------------------------------


class _Survey:
    """A job's tasks and providers at one moment, and the decisions that follow from them."""

    def __init__(
        self,
        old: Backlog,
        name: NodeGroupId,
        groups: Groups,
        observed: ClusterState,
        desired: ExpandedShape,
        now: datetime,
    ) -> None:
        group = desired.lives[name]
        attempts: defaultdict[ProviderKind, list[ManagedNode]] = defaultdict(list)
        for node_id in groups.slotted[name]:
            attempt = observed.nodes[node_id]
            attempts[attempt.record.desired.provider].append(attempt)
        self._old = old
        self._now = now
        self._entries = [
            _Entry(listed, attempts[listed.provider], old.rests.get(listed.provider), now)
            for listed in group.providers
        ]
        self._queued = _count_queued(name, groups, observed, desired)
        slots = groups.count(name, Condition.HAS_SLOT)
        self._is_at_limit = group.parallel is not None and slots >= group.parallel
        waiting = (task.record.logical_node_id for entry in self._entries for task in entry.waiting)
        some_task_waits = self._queued or any(task in desired.nodes for task in waiting)
        self._since = (old.since or now) if some_task_waits else None
        self._out_of_budget = desired.out_of_budget
        is_idle = old.suspect and not any(entry.machines for entry in self._entries)
        self._idle_since = (old.idle_since or now) if is_idle else None
        self._set_aside = self._blamed({e.provider for e in self._entries} - desired.out_of_budget)
        self._states = {entry.provider: self._state_of(entry) for entry in self._entries}
        if old.doubted and self._has_witness():
            self._set_aside |= old.doubted
            self._states = {entry.provider: self._state_of(entry) for entry in self._entries}

    def _has_witness(self) -> bool:
        """Return whether a provider that is not doubted is about to run a task.

        Only that can show whether the job or a doubted provider is at fault.
        """
        starting = [entry for entry in self._that_are(Availability.AT_LIMIT) if entry.is_starting()]
        witnesses = self._that_are(Availability.OPEN) + starting
        return any(entry.provider not in self._old.doubted for entry in witnesses)

    def _blamed(self, usable: set[ProviderKind]) -> frozenset[ProviderKind]:
        """Return the providers that get no task because of failures.

        One of the `usable` providers is always left, so that a job that fails everywhere ends.
        """
        failing = self._old.failing
        suspect = self._old.suspect
        is_stalled = self._idle_since and later(self._idle_since, IDLE_MAX) <= self._now
        if usable - failing - suspect and not is_stalled:
            return failing | suspect
        if usable - failing:
            return failing
        return frozenset()

    def _state_of(self, entry: _Entry) -> EntryState:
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

    def _opens_at(self, entry: _Entry) -> datetime | None:
        """Return when the entry's `wait` is over, or None if no task waits."""
        if self._since is None:
            return None
        opens_at = later(self._since, entry.wait)
        taken_over_at = self._old.taken_over_at
        if taken_over_at is None or entry.asking:  # Closing it would dismiss those tasks.
            return opens_at
        # Tasks may have ended unseen, so the earlier entries get time to show that they have room.
        return max(opens_at, later(taken_over_at, min(entry.wait, ANSWER_TIME)))

    def _that_are(self, availability: Availability) -> list[_Entry]:
        return [e for e in self._entries if self._states[e.provider].availability is availability]

    def backlog(self) -> Backlog:
        """Return the job's new backlog."""
        rests = {entry.provider: entry.rest for entry in self._entries if entry.rest}
        return replace(
            self._old,
            since=self._since,
            idle_since=self._idle_since,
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
            if all(map(_is_in_scheduler_queue, entry.asking)):
                yield from [entry.provider] * min(entry.places(), self._queued)

    def dismissed_tasks(self) -> list[ManagedNode]:
        """Return the tasks that wait at a provider from which they must not get a machine."""
        set_aside = self._that_are(Availability.FAILING)
        barred = [entry for entry in set_aside if entry.provider in self._old.failing]
        barred += self._that_are(Availability.CLOSED)  # An edit has made its `wait` longer.
        return [task for entry in barred for task in entry.asking if _can_leave(task)]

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
        vain_visits = min(target.times_left for target in targets)
        for entry in reversed(self._entries):
            if movable := [task for task in entry.asking if _can_leave(task)]:
                # Leaving costs the place in a scheduler's queue.  So the youngest task goes, and
                # it stays twice as long each time that it has found nothing elsewhere.
                stay = _doubled(ANSWER_TIME, min(entry.times_left, vain_visits))
                yield movable[-1], _refused_at(movable[-1], stay)

    def rests_after_move(self, task: ManagedNode) -> dict[ProviderKind, Rest]:
        """Return the providers' pauses, which keep the moving `task` from going straight back."""
        rests = dict(self.backlog().rests)
        source = next(e for e in self._entries if e.provider == task.record.desired.provider)
        rests[source.provider] = source.rest_after(task, self._now)
        # A stay in a queue outlasts a rest.  Two schedulers would pass the task back and forth for
        # ever, so they rest on while another entry has been tried less often.
        targets = self._that_are(Availability.OPEN)
        fewest = min(target.times_left for target in targets)
        for target in targets:
            if target.rest and target.rest.has_queue and target.times_left > fewest:
                rests[target.provider] = replace(target.rest, until=later(self._now, REST))
        return rests

    def moments(self) -> Iterator[datetime]:
        """Yield the times at which a provider's state may change, or a task may move."""
        yield from (state.until for state in self._states.values() if state.until)
        for entry in self._entries:
            yield from entry.refusals
        yield from (at for _, at in self._possible_moves())
        yield from self._moves_under_way()
        if self._idle_since is not None:
            yield later(self._idle_since, IDLE_MAX)


def _count_queued(
    name: NodeGroupId, groups: Groups, observed: ClusterState, desired: ExpandedShape
) -> int:
    """Count the tasks that have no attempt, and wait neither for a job nor for an address."""
    for _, service in desired.references.get(name, ()):
        if group_of(service) != name and address_of(service, observed, desired) is None:
            return 0
    return groups.machines_needed(name, desired)
