"""Chooses the provider of each new attempt, and the tasks that move, as 0.7.0 did."""

from collections.abc import Iterator
from datetime import datetime, timedelta

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider.lives.entries import (
    ANSWER_TIME,
    PROVIDER_BACKOFF,
    ProviderUsage,
    can_withdraw_request,
    count_queued_tasks,
    counts_as_refused_at,
    duration_after_doublings,
    is_in_scheduler_queue,
    usage_per_provider,
)
from cluster_reconciler.decider.lives.groups import Condition, GroupCounts
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.state import (
    Availability,
    Backlog,
    ClusterState,
    EntryState,
    ManagedNode,
    ProviderBackoff,
    is_live,
    life_of,
)
from cluster_reconciler.messages import NodeGroupId, ProviderKind

IDLE_MAX = timedelta(minutes=5)
"""How long a job may have no machine before it uses a provider in `AvoidedProviders.suspect`."""


class AvoidedProviders(Struct, frozen=True, gc=False):
    """Names the providers that a job avoids because of failures."""

    failing: frozenset[ProviderKind] = frozenset()
    """The providers that do not seem to work."""
    doubted: frozenset[ProviderKind] = frozenset()
    """The providers on which several tasks have failed.  They get one only as a last resort."""
    suspect: frozenset[ProviderKind] = frozenset()
    """The providers that get no task until one that has failed there has a machine elsewhere."""
    idle_since: datetime | None = None
    """Since when no task has had a machine, while a provider is `suspect`."""


class PlacementDecision(Struct, frozen=True, gc=False):
    """The result of choosing providers for a job's waiting tasks in one planning cycle."""

    backlog: Backlog
    blame: AvoidedProviders
    leaving: tuple[ManagedNode, ...]
    """The new states of the waiting tasks that go back to the queue."""
    wake_at: datetime | None


def place_waiting_tasks(
    blame: AvoidedProviders,
    name: NodeGroupId,
    groups: GroupCounts,
    observed: ClusterState,
    desired: ExpandedShape,
    now: datetime,
) -> PlacementDecision:
    """Decide which providers get the next tasks of the job `name`, and which tasks move."""
    survey = _PlacementPlanner(blame, name, groups, observed, desired, now)
    blame = replace(blame, idle_since=survey.idle_since)
    leaving = survey.tasks_at_blocked_providers()
    if not leaving and (task := survey.task_to_move()) is not None:
        leaving = [task]
        rested = replace(survey.backlog(), rests=survey.backoffs_after_move(task))
        survey = _PlacementPlanner(
            blame, name, groups, replace(observed, backlogs={name: rested}), desired, now
        )
    marked = tuple(replace(task, life=replace(life_of(task), leaves=True)) for task in leaving)
    wake_at = min((moment for moment in survey.wake_times() if moment > now), default=None)
    return PlacementDecision(survey.backlog(), blame, marked, wake_at)


def _has_starting_task(entry: ProviderUsage) -> bool:
    """Return whether a task on this provider has yet to begin, as while its machine boots."""
    return any(is_live(task) and life_of(task).began_at is None for task in entry.attempts)


class _PlacementPlanner:
    """Works out which providers can take a job's waiting tasks now, and which tasks should move."""

    def __init__(
        self,
        blame: AvoidedProviders,
        name: NodeGroupId,
        groups: GroupCounts,
        observed: ClusterState,
        desired: ExpandedShape,
        now: datetime,
    ) -> None:
        group = desired.lives[name]
        old = observed.backlogs.get(name) or Backlog()
        self._old = old
        self._blame = blame
        self._now = now
        self._entries = usage_per_provider(old.rests, name, groups, observed, desired, now)
        self._queued = count_queued_tasks(name, groups, observed, desired)
        slots = groups.count(name, Condition.HAS_SLOT)
        self._is_at_limit = group.parallel is not None and slots >= group.parallel
        waiting = (task.record.logical_node_id for entry in self._entries for task in entry.waiting)
        some_task_waits = self._queued or any(task in desired.nodes for task in waiting)
        self._since = (old.since or now) if some_task_waits else None
        self._out_of_budget = desired.out_of_budget
        is_idle = blame.suspect and not any(entry.machines for entry in self._entries)
        self.idle_since = (blame.idle_since or now) if is_idle else None
        self._set_aside = self._blocked_providers(
            {e.provider for e in self._entries} - desired.out_of_budget
        )
        self._states = {entry.provider: self._availability_of(entry) for entry in self._entries}
        if blame.doubted and self._is_trusted_provider_starting():
            self._set_aside |= blame.doubted
            self._states = {entry.provider: self._availability_of(entry) for entry in self._entries}

    def _is_trusted_provider_starting(self) -> bool:
        """Return whether a provider without repeated task failures is about to run a task.

        That task's outcome will show whether the job or the other providers caused the failures.
        """
        starting = [
            entry
            for entry in self._providers_in_state(Availability.AT_LIMIT)
            if _has_starting_task(entry)
        ]
        witnesses = self._providers_in_state(Availability.OPEN) + starting
        return any(entry.provider not in self._blame.doubted for entry in witnesses)

    def _blocked_providers(self, usable: set[ProviderKind]) -> frozenset[ProviderKind]:
        """Return the providers that must get no tasks, because tasks have failed on them.

        At least one `usable` provider stays unblocked.  Otherwise, a job that fails on every
        provider would wait for ever.
        """
        failing = self._blame.failing
        suspect = self._blame.suspect
        is_stalled = self.idle_since and later(self.idle_since, IDLE_MAX) <= self._now
        if usable - failing - suspect and not is_stalled:
            return failing | suspect
        if usable - failing:
            return failing
        return frozenset()

    def _availability_of(self, entry: ProviderUsage) -> EntryState:
        """Return OPEN if the provider can take a task, or else the state that says why it
        cannot.
        """
        now = self._now
        if entry.provider in self._out_of_budget:
            return EntryState(Availability.BUDGET_SPENT)
        if entry.provider in self._set_aside:
            return EntryState(Availability.FAILING)
        if entry.wait:
            opens_at = self._wait_ends_at(entry)
            if opens_at is None or opens_at > now:
                return EntryState(Availability.CLOSED, opens_at)
        if self._since and entry.rest and entry.rest.until > now:
            return EntryState(Availability.RESTING, entry.rest.until)
        if entry.refusals and min(entry.refusals) <= now:
            return EntryState(Availability.FULL)
        if entry.parallel is not None and entry.free_capacity() <= 0:
            return EntryState(Availability.AT_LIMIT)
        return EntryState(Availability.OPEN)

    def _wait_ends_at(self, entry: ProviderUsage) -> datetime | None:
        """Return when the provider's `wait` has passed, or None if no task waits for a machine."""
        if self._since is None:
            return None
        opens_at = later(self._since, entry.wait)
        taken_over_at = self._old.taken_over_at
        # If tasks are already asking this provider for machines, skip the delay below.  The delay
        # would cancel their requests.
        if taken_over_at is None or entry.asking:
            return opens_at
        # After a takeover, delay this provider a little, so that the preferred providers can answer
        # first.  Tasks may have ended and freed capacity there while no reconciler ran.
        return max(opens_at, later(taken_over_at, min(entry.wait, ANSWER_TIME)))

    def _providers_in_state(self, availability: Availability) -> list[ProviderUsage]:
        return [e for e in self._entries if self._states[e.provider].availability is availability]

    def backlog(self) -> Backlog:
        """Return since when the job's tasks have waited, and which providers can take them."""
        rests = {entry.provider: entry.rest for entry in self._entries if entry.rest}
        return replace(
            self._old,
            since=self._since,
            entries=self._states,
            rests=rests if self._since else {},
            room=tuple(self._providers_with_capacity()),
        )

    def _providers_with_capacity(self) -> Iterator[ProviderKind]:
        """Yield each provider once for every task that it can take now, in order of preference."""
        for entry in self._providers_in_state(Availability.OPEN):
            yield from [entry.provider] * min(entry.free_capacity(), self._queued)
            if entry.parallel is None:
                # This provider has no `parallel` limit, so it might take all tasks.  Do not use
                # later providers until this one turns out to be full.
                return
        # Send the remaining tasks to schedulers that are full.  A busy scheduler gives machines
        # only to tasks that wait in its queue.
        for entry in self._providers_in_state(Availability.FULL):
            if all(map(is_in_scheduler_queue, entry.asking)):
                yield from [entry.provider] * min(entry.free_capacity(), self._queued)

    def tasks_at_blocked_providers(self) -> list[ManagedNode]:
        """Return the waiting tasks whose provider is failing, or must not be used yet."""
        set_aside = self._providers_in_state(Availability.FAILING)
        barred = [entry for entry in set_aside if entry.provider in self._blame.failing]
        # Include the providers whose `wait` has not passed (CLOSED).  Such a provider can have
        # waiting tasks if the user has since made its `wait` longer.
        barred += self._providers_in_state(Availability.CLOSED)
        return [task for entry in barred for task in entry.asking if can_withdraw_request(task)]

    def task_to_move(self) -> ManagedNode | None:
        """Return the waiting task that should now move to a provider with capacity, if any."""
        if any(deadline > self._now for deadline in self._pending_move_deadlines()):
            return None
        return next((task for task, at in self._move_candidates() if at <= self._now), None)

    def _pending_move_deadlines(self) -> Iterator[datetime]:
        """Yield a deadline for each task that is still leaving a provider.

        No other task may move until that task has left, or its deadline has passed.
        """
        for entry in self._entries:
            for task in entry.waiting:
                if task.deleting_since is not None:
                    yield later(task.deleting_since, ANSWER_TIME)

    def _move_candidates(self) -> Iterator[tuple[ManagedNode, datetime]]:
        """Yield (task, earliest time) for waiting tasks that could move to a provider with
        capacity.

        There is at most one task for each provider, starting with the least preferred provider.
        """
        has_queued_taker = self._queued and not self._is_at_limit
        if has_queued_taker:
            return
        targets = self._providers_in_state(Availability.OPEN)
        if not targets or not targets[0].free_capacity():
            return
        vain_visits = min(target.times_abandoned for target in targets)
        for entry in reversed(self._entries):
            if movable := [task for task in entry.asking if can_withdraw_request(task)]:
                # `stay` is how long a task waits here before it moves.  That time doubles with each
                # earlier move that led to no machine.
                stay = duration_after_doublings(
                    ANSWER_TIME, min(entry.times_abandoned, vain_visits)
                )
                # Move the newest task, which loses the least by giving up its place in a queue.
                yield movable[-1], counts_as_refused_at(movable[-1], stay)

    def backoffs_after_move(self, task: ManagedNode) -> dict[ProviderKind, ProviderBackoff]:
        """Return how long to avoid each provider after `task` has left its current one.

        These delays keep the task from moving straight back.
        """
        rests = dict(self.backlog().rests)
        source = next(e for e in self._entries if e.provider == task.record.desired.provider)
        rests[source.provider] = source.backoff_after_leaving(task, self._now)
        # A scheduler's backoff can expire while the task waits in another queue, so the task could
        # alternate between two queues for ever.  To prevent that, renew the backoff of every
        # scheduler except those that tasks have abandoned least often.
        targets = self._providers_in_state(Availability.OPEN)
        fewest = min(target.times_abandoned for target in targets)
        for target in targets:
            if target.rest and target.rest.has_queue and target.times_abandoned > fewest:
                rests[target.provider] = replace(
                    target.rest, until=later(self._now, PROVIDER_BACKOFF)
                )
        return rests

    def wake_times(self) -> Iterator[datetime]:
        """Yield the times at which a provider's state may change, or a task may move."""
        yield from (state.until for state in self._states.values() if state.until)
        for entry in self._entries:
            yield from entry.refusals
        yield from (at for _, at in self._move_candidates())
        yield from self._pending_move_deadlines()
        if self.idle_since is not None:
            yield later(self.idle_since, IDLE_MAX)
