"""Chooses the provider of each new attempt, for a job that lists several.

A task has no provider until it gets an attempt.  Before each plan, a `Survey` finds the state of
each entry of the list, and from that the `room`: the providers of the next attempts.  The planners
admit that many tasks, and the others stay queued.  A task that is bound for certain entries, as
after a failover, is `assigned` its provider by name, and goes first.

Only a request shows for certain whether a provider has a machine.  So an entry without `parallel`
is asked for one at a time, and later entries wait for its answer.  The task that it refuses stays
there and keeps asking, until the rules of `moves.py` take it away.

A service's nodes queue like tasks.  `policies/services/` has what they need besides.  One that
has crashed is `assigned` its own entry even if that is full, since the free place is its own.
With `reuse`, a free machine takes a task even if its entry is closed or rests.

The work grows with the tasks that have an attempt or get one, so a long queue costs nothing.
"""

from collections.abc import Collection, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from itertools import islice

from msgspec.structs import replace

from cluster_reconciler.decider.lives.entries import (
    ANSWER_TIME,
    Entry,
    count_queued,
    entries_now,
    is_in_scheduler_queue,
    is_tied,
    served_wait,
)
from cluster_reconciler.decider.lives.groups import Condition, Groups, is_outdated
from cluster_reconciler.decider.lives.pools import use_of_pools
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import END_OF_TIME, later
from cluster_reconciler.decider.state import (
    Availability,
    Backlog,
    ClusterState,
    EntryState,
    ManagedNode,
    TrackRecord,
    VainRequests,
    Visit,
    has_slot,
    life_of,
)
from cluster_reconciler.decider.steps import due
from cluster_reconciler.messages import Lifecycle, LogicalNodeId, NodeGroupId, ProviderKind

IDLE_MAX = timedelta(minutes=30)
"""How long a job may have neither a machine nor a place in a queue, beyond its longest `wait`,
before the tasks that fail over stop waiting for their entries.
"""

Targets = tuple[ProviderKind, ...]
QueuedFailovers = Mapping[Targets, Collection[LogicalNodeId]]
"""The queued tasks that fail over, by their `Life.goes_to`."""

_NO_FAILOVERS: QueuedFailovers = {}
_LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)
_NO_RECORD = TrackRecord()
_NOT_ASKED = Availability.CLOSED, Availability.RESTING


def with_room(
    observed: ClusterState, desired: ExpandedShape, groups: Groups, now: datetime
) -> tuple[ClusterState, datetime | None]:
    """Return the state with the room of each job that lists providers, and when that may change.

    In a driver's cycle the policy has just found the room, and sets the timer itself.  Any other
    caller's state lacks it.  Only the policy stores since when tasks wait, moves tasks, sets
    entries aside and places the tasks that fail over.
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
        survey = Survey(known.get(name, Backlog()), name, groups, observed, desired, now)
        backlogs[name] = survey.backlog()
        moments += (moment for moment in survey.moments() if moment > now)
    return replace(observed, backlogs=backlogs), min(moments, default=None)


def without_standstill(backlog: Backlog, span: timedelta) -> Backlog:
    """Take the time for which the reconciler was suspended out of the tasks' wait.

    Otherwise a laptop that wakes would rent before it has seen that the free machines are idle.
    The room that it saw before its sleep is forgotten.
    """
    if backlog.since is None:
        return backlog
    since = later(backlog.since, span)
    idle_since = backlog.idle_since and later(backlog.idle_since, span)
    return replace(backlog, since=since, idle_since=idle_since, stalls_at=None, seen={})


def vain_requests(backlog: Backlog) -> VainRequests:
    """Return the part of the backlog that is stored.  Its pauses do not outlast a takeover."""
    rests = {name: replace(rest, until=_LONG_AGO, times=1) for name, rest in backlog.rests.items()}
    return VainRequests(rests, backlog.visits)


class Survey:
    """Holds a job's tasks and providers at one moment, and finds where its queued tasks go."""

    def __init__(
        self,
        old: Backlog,
        name: NodeGroupId,
        groups: Groups,
        observed: ClusterState,
        desired: ExpandedShape,
        now: datetime,
        *,
        failovers: QueuedFailovers = _NO_FAILOVERS,
    ) -> None:
        self.old = old
        self.now = now
        pools = use_of_pools(name, groups, observed, desired)
        self.entries = entries_now(old.rests, name, groups, observed, desired, now, pools=pools)
        self._name = name
        self._groups = groups
        self._nodes = observed.nodes
        self._desired = desired
        self._failovers = failovers
        self._queued = count_queued(name, groups, observed, desired)
        unbound = max(0, self._queued - sum(len(entry.returning) for entry in self.entries))
        self._fresh = max(0, unbound - sum(map(len, failovers.values())))
        """How many of the queued tasks may go to any entry."""
        self._free_slots = self._count_free_slots()
        waiting = (task for entry in self.entries for task in entry.waiting if not is_tied(task))
        some_task_waits = unbound or any(t.record.logical_node_id in desired.nodes for t in waiting)
        self._since = (self.old.since or now) if some_task_waits else None
        self._is_service = not desired.lives[name].boot.is_job
        if self._is_service and (served := served_wait(name, observed, desired)) is not None:
            self._since = min(old.since or now, now - served)
        self.visits = self._open_visits() if some_task_waits and old.visits else {}
        self._idle_since = (self.old.idle_since or now) if self._is_idle() else None
        self._usable = self._find_usable()
        self._states = {entry.provider: self._state_of(entry) for entry in self.entries}
        """Each entry's state for a task that is bound for it, and so ignores `_set_aside`."""
        self._set_aside = self._find_set_aside()
        """The entries that get no fresh task because of failures, and until when."""

    def _count_free_slots(self) -> int | None:
        limit = self._desired.lives[self._name].parallel
        if limit is None:
            return None
        return max(0, limit - self._groups.count(self._name, Condition.HAS_SLOT))

    def _open_visits(self) -> dict[ProviderKind, Visit]:
        """Return the visits that have brought no machine so far."""
        visits = {}
        for entry in self.entries:
            visit = self.old.visits.get(entry.provider)
            if visit and visit.machines == entry.machines and visit.task in self._desired.nodes:
                visits[entry.provider] = visit
        return visits

    def _is_on_its_way(self, visit: Visit) -> bool:
        task = self._nodes.get(visit.task)
        return task is not None and task.attempt == visit.left_attempt

    def was_visited(self, entry: Entry) -> bool:
        """Return whether a task from a queue has asked the entry, and has got no machine so far."""
        visit = self.visits.get(entry.provider)
        return visit is not None and not self._is_on_its_way(visit)

    # -- the state of each entry ------------------------------------------------------------------

    def record(self, entry: Entry) -> TrackRecord:
        """Return how the job's tasks have fared at the entry."""
        return self.old.records.get(entry.provider, _NO_RECORD)

    def _find_usable(self) -> set[ProviderKind]:
        """Return the providers that may be asked.  Unusable machines never rule out all of them."""
        funded = {entry.provider for entry in self.entries} - self._desired.out_of_budget
        for pool in self._desired.pools.get(self._name, ()):
            if self._groups.has_only_failed(pool, self._desired):  # It has no node left to ask.
                funded.discard(self._desired.lives[pool].provider)
        unusable = {name for name, record in self.old.records.items() if record.is_unusable}
        return funded - unusable or funded

    def _find_set_aside(self) -> dict[ProviderKind, datetime]:
        """Set no entry aside without an alternative, so that a job that fails everywhere ends."""
        records = self.old.records.items()
        failing = {name: one.set_aside_until for name, one in records if one.set_aside_until}
        if failing and (self._is_service or any(map(self._is_alternative, self.entries))):
            return {name: until for name, until in failing.items() if name in self._usable}
        return {}

    def _is_alternative(self, entry: Entry) -> bool:
        """Return whether the entry works, or is about to show whether it does."""
        record = self.record(entry)
        if record.set_aside_until or entry.provider not in self._usable:
            return False
        if record.has_success:
            return True
        availability = self.availability(entry)
        is_open = availability is Availability.OPEN and not entry.rest
        if record.is_paid and record.has_failure:
            # Keeping the queue for it would make a typo rent more.  If it has a success after all,
            # the failed tasks run again, unless they had only one try.
            lifecycle = self._desired.lives[self._name].boot.lifecycle or Lifecycle()
            return is_open and lifecycle.tries == 1
        is_at_limit = availability is Availability.AT_LIMIT and not entry.rest
        return is_open or is_at_limit or entry.machines > 0

    def _state_of(self, entry: Entry) -> EntryState:
        """Return whether the entry takes a task, or else the first reason why it does not."""
        now = self.now
        if entry.provider in self._desired.out_of_budget:
            return EntryState(Availability.BUDGET_SPENT)
        if entry.provider not in self._usable:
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
        taken_over_at = self.old.taken_over_at
        if taken_over_at is None or entry.asking:  # Closing it would dismiss those tasks.
            return opens_at
        # Tasks may have ended unseen, so the earlier entries get time to show that they have room.
        return max(opens_at, later(taken_over_at, min(entry.wait, ANSWER_TIME)))

    def availability(self, entry: Entry) -> Availability:
        """Return the entry's state, whether or not it is set aside."""
        return self._states[entry.provider].availability

    def that_are(self, availability: Availability) -> list[Entry]:
        """Return the entries in this state, whether or not they are set aside."""
        return [e for e in self.entries if self._states[e.provider].availability is availability]

    def with_places(self) -> list[Entry]:
        """Return the open entries, and those that are not asked now but have a free machine."""
        return [
            entry
            for entry in self.entries
            if self.availability(entry) is Availability.OPEN or self._spare_places(entry) > 0
        ]

    def places(self, entry: Entry) -> int:
        """Return how many more tasks the entry gets now."""
        if self.availability(entry) in _NOT_ASKED:
            return self._spare_places(entry)
        return entry.places()

    def _spare_places(self, entry: Entry) -> int:
        if entry.spares and self.availability(entry) in _NOT_ASKED:
            return min(len(entry.spares), entry.places())
        return 0

    def is_set_aside(self, entry: Entry) -> bool:
        """Return whether failures keep every fresh task from the entry now."""
        return self._set_aside.get(entry.provider, self.now) > self.now

    def takes(self, entry: Entry, targets: Targets, given: int = 0) -> bool:
        """Return whether failures allow a task to go to the entry.

        `targets` are the entries for which the task is bound, or () for a fresh task.  `given`
        counts the tasks that the entry gets in the same plan.
        """
        if targets:
            return entry.provider in targets
        if entry.provider not in self._set_aside:
            return True
        # After its pause it gets a single task, which shows whether it works again.
        is_on_trial = bool(entry.attempts)
        if self._is_service:  # Its nodes from before the pause never end.
            is_on_trial = not all(node.record.ready for node in entry.attempts)
        return not (self.is_set_aside(entry) or is_on_trial or given)

    def has_taker(self, entry: Entry) -> bool:
        """Return whether a queued task would use a free place at the entry."""
        if not self._queued or self._free_slots == 0:
            return False
        if self._fresh and self.takes(entry, ()):
            return True
        return any(entry.provider in targets for targets in self._failovers)

    def count_takers(self, entry: Entry) -> int:
        """Count the queued tasks that may begin now, and could do so at the entry."""
        count = self._fresh if self.takes(entry, ()) else 0
        for targets, names in self._failovers.items():
            if entry.provider in targets:
                count += len(names)
        count = min(count, self._queued)
        return count if self._free_slots is None else min(count, self._free_slots)

    # -- the next attempts ------------------------------------------------------------------------

    def backlog(self) -> Backlog:
        """Return the job's new backlog."""
        rests = {entry.provider: entry.rest for entry in self.entries if entry.rest}
        states = dict(self._states)
        for provider, until in self._set_aside.items():
            has_end = self.now < until < END_OF_TIME
            states[provider] = EntryState(Availability.FAILING, until if has_end else None)
        assigned, room = self._place_queued() if self._queued else ({}, ())
        return replace(
            self.old,
            since=self._since,
            entries=states,
            rests=rests if self._since else {},
            room=room,
            assigned=assigned,
            idle_since=self._idle_since,
            stalls_at=self._stalls_at(),
            visits=self.visits,
        )

    def _place_queued(self) -> tuple[dict[LogicalNodeId, ProviderKind], Targets]:
        """Return the providers of the tasks that are bound for certain entries, and of the rest."""
        # A busy scheduler serves only those who queue, so it gets the tasks that nobody else takes.
        full = self.that_are(Availability.FULL)
        queues = [entry for entry in full if all(map(is_in_scheduler_queue, entry.asking))]
        opened = self.with_places()
        assigned = dict(islice(self._returns(), self._free_slots))
        if not (opened or queues):
            return assigned, ()
        places = _Places(self, opened, queues)
        for targets, names in self._bound_tasks():
            for name in names:
                if name in assigned or not self._may_begin(self._nodes[name]):
                    continue
                if len(assigned) == self._free_slots or not (provider := places.take(targets)):
                    break
                assigned[name] = provider
        room: list[ProviderKind] = []
        while len(room) < self._fresh and (provider := places.take(())):
            room.append(provider)
        return assigned, tuple(room)

    def _returns(self) -> Iterator[tuple[LogicalNodeId, ProviderKind]]:
        """Yield the crashed nodes that ask their own entry again, whether or not it is open."""
        for entry in self.entries:
            due_nodes = filter(self._may_return_now, entry.returning)
            free = entry.parallel and max(0, entry.parallel - len(entry.attempts))
            for node in islice(due_nodes, free):
                yield node.record.logical_node_id, entry.provider

    def _may_return_now(self, node: ManagedNode) -> bool:
        spec = self._desired.nodes[node.record.logical_node_id]
        return self._may_begin(node) or is_outdated(node, spec, self._desired)

    def _bound_tasks(self) -> Iterator[tuple[Targets, Collection[LogicalNodeId]]]:
        """Yield the tasks that have just left a queue for an entry, then those that fail over."""
        for provider, visit in self.visits.items():
            if self._is_on_its_way(visit) and not has_slot(self._nodes[visit.task]):
                yield (provider,), (visit.task,)
        yield from self._failovers.items()

    def _may_begin(self, task: ManagedNode) -> bool:
        if self._groups.is_barred(task.record.logical_node_id, self._name, self._desired):
            return False
        return due(task.retry.restart_at, self.now) and due(life_of(task).next_at, self.now)

    # -- times ------------------------------------------------------------------------------------

    def _is_idle(self) -> bool:
        """Return whether tasks that fail over wait, and the job has no machine and no place."""
        if self._since is None or self._is_service or any(e.machines for e in self.entries):
            return False
        waiting = [task for entry in self.entries for task in entry.waiting]
        if any(task.record.lease for task in waiting):
            return False
        return bool(self._failovers) or any(life_of(task).goes_to for task in waiting)

    def _stalls_at(self) -> datetime | None:
        if self._idle_since is None:
            return None
        longest_wait = max(entry.wait for entry in self.entries)
        return later(later(self._idle_since, longest_wait), IDLE_MAX)

    def moments(self) -> Iterator[datetime]:
        """Yield the times at which an entry's state may change, or the job may stall."""
        yield from (state.until for state in self._states.values() if state.until)
        yield from (until for until in self._set_aside.values() if until < END_OF_TIME)
        for entry in self.entries:
            yield from entry.refusals
        if stalls_at := self._stalls_at():
            yield stalls_at


class _Places:
    """Hands out the places of one plan: those of the open entries, then those in queues."""

    def __init__(self, survey: Survey, opened: list[Entry], queues: list[Entry]) -> None:
        self._survey = survey
        self._opened = opened
        self._queues = queues
        self._given: dict[ProviderKind, int] = {}

    def take(self, targets: Targets) -> ProviderKind | None:
        """Return the provider of one more attempt, or None if its task must wait."""
        for entry in self._opened + self._queues:
            given = self._given.get(entry.provider, 0)
            if not self._survey.takes(entry, targets, given):
                continue
            if given < self._survey.places(entry):
                self._given[entry.provider] = given + 1
                return entry.provider
            if entry.parallel is None and self._survey.availability(entry) is Availability.OPEN:
                break  # It may have more machines, so the later entries wait for its answer.
        return None
