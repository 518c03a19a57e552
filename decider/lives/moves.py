"""Decides which waiting task leaves its provider in a job's list, to ask another.

A task moves only to an open provider that no queued task would use.  If the task has merely been
refused, moving costs nothing.  But a task in a scheduler's queue loses its place, so it leaves only
for reported capacity, or for a provider that cannot report its capacity and has refused no task.

Reported capacity may be gone, or may not be for rent after all.  So a provider gets one such move
(a *visit*), and the next only once the job's number of machines there has changed.

A task that its scheduler has just started looks queued until the next poll, so it may be moved
needlessly.  A `wait` of the later providers that exceeds `poll_interval` makes that less likely.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from cluster_reconciler.decider.lives.backlog import ProviderSurvey
from cluster_reconciler.decider.lives.entries import (
    ANSWER_TIME,
    ProviderUsage,
    can_withdraw_request,
    counts_as_refused_at,
    is_in_scheduler_queue,
)
from cluster_reconciler.decider.retry import END_OF_TIME, later
from cluster_reconciler.decider.state import (
    Availability,
    Backlog,
    ManagedNode,
    MoveFromQueue,
    NoMoveReason,
    life_of,
)
from cluster_reconciler.messages import LogicalNodeId, ProviderKind, Room

VISIT_TIME = timedelta(minutes=2)
"""How long a task tries a later scheduler's queue before it goes back to the one that it left."""
_BLOCKED_STATES = Availability.FAILING, Availability.CLOSED


class TaskMove(NamedTuple):
    """A planned move of a waiting task to another provider, allowed from the time `at`."""

    task: ManagedNode
    source: ProviderUsage
    target: ProviderUsage
    at: datetime


class MovePlanner:
    """Decides which of a job's waiting tasks should ask another provider for a machine.

    It also lists the providers whose free capacity must be checked before such a move.
    """

    def __init__(self, survey: ProviderSurvey) -> None:
        self._survey = survey
        self._watched: dict[ProviderKind, LogicalNodeId] = {}
        """The providers for which a task would leave a queue if they had capacity."""
        self._no_moves: dict[ProviderKind, NoMoveReason] = {}
        self._possible: list[TaskMove] = []
        """At most one move from each entry, the last entry first."""
        free = [e for e in survey.providers_with_capacity() if not survey.has_eligible_task(e)]
        for source in reversed(survey.entries) if free else ():
            moves = (self._find_move(task, source, free) for task in self._move_candidates(source))
            if move := next(filter(None, moves), None):
                self._possible.append(move)

    def _move_candidates(self, source: ProviderUsage) -> Iterator[ManagedNode]:
        """Yield the tasks to consider for a move away from `source`.

        Of tasks with the same options only the newest is yielded, because it has waited least.
        """
        kinds = set()
        for task in filter(can_withdraw_request, reversed(source.asking)):
            is_visitor = self._came_from_queue(task, source)
            kind = life_of(task).goes_to, is_in_scheduler_queue(task), is_visitor
            if kind not in kinds:
                kinds.add(kind)
                yield task

    def _came_from_queue(self, task: ManagedNode, entry: ProviderUsage) -> bool:
        """Return whether the task left a scheduler's queue in order to try this provider."""
        visit = self._survey.visits.get(entry.provider)
        return visit is not None and visit.task == task.record.logical_node_id

    def _find_move(
        self, task: ManagedNode, source: ProviderUsage, free: list[ProviderUsage]
    ) -> TaskMove | None:
        """Plan a waiting task's move from the provider `source` to one in `free`, if possible."""
        bound_for = life_of(task).goes_to
        targets = [e for e in free if e is not source and self._survey.accepts_task(e, bound_for)]
        if is_in_scheduler_queue(task):
            return self._find_move_from_queue(task, source, [e for e in targets if not e.asking])
        # Consider only the first target, because the list is in order of preference.  If that
        # provider cannot take another task yet, leave the task where it is for now.
        if targets and targets[0].free_capacity():
            return TaskMove(task, source, targets[0], counts_as_refused_at(task))
        return None

    def _find_move_from_queue(
        self, task: ManagedNode, source: ProviderUsage, targets: list[ProviderUsage]
    ) -> TaskMove | None:
        """Plan a task's move out of a scheduler's queue to another provider, if worthwhile."""
        worthwhile = [entry for entry in targets if self._is_worth_leaving_queue(entry, task)]
        if worthwhile:
            return TaskMove(task, source, worthwhile[0], counts_as_refused_at(task))
        if not self._came_from_queue(task, source):
            return None
        # The task has left one scheduler's queue, only to be queued at another.  Send it back if
        # the first scheduler is earlier in the list, since the user prefers that one.
        entries = self._survey.entries
        for entry in entries[: entries.index(source)]:
            has_left_its_queue = entry.rest is not None and entry.rest.has_queue
            seems_broken = self._survey.summarize_outcomes(entry).seems_broken
            if entry in targets and has_left_its_queue and not seems_broken:
                return TaskMove(task, source, entry, counts_as_refused_at(task, VISIT_TIME))
        return None

    def _is_worth_leaving_queue(self, entry: ProviderUsage, task: ManagedNode) -> bool:
        """Return whether the task should give up its place in a queue to try this provider.

        Also record the reason against the move, and whether the provider needs a capacity check.
        """
        survey = self._survey
        provider = entry.provider
        if survey.summarize_outcomes(entry).seems_broken:
            self._no_moves[provider] = NoMoveReason.ONLY_FAILED
            return False
        if (
            survey.summarize_outcomes(entry).is_paid
            and not entry.failover
            and self._may_command_be_broken()
        ):
            self._no_moves[provider] = NoMoveReason.MAY_BE_TYPO
            return False
        # Move the task if the provider's pool has an idle machine.  Do not ask the provider for its
        # free capacity, because it would count that machine as occupied.
        if entry.spares:
            return True
        if survey.has_unfulfilled_move(entry):
            self._no_moves[provider] = NoMoveReason.VAIN_VISIT
            return False
        self._watched.setdefault(provider, task.record.logical_node_id)
        room = survey.old.seen.get(provider)
        if room is Room.FULL:
            self._no_moves[provider] = NoMoveReason.NO_ROOM
            return False
        if room is Room.UNKNOWN and entry.rest is not None:
            self._no_moves[provider] = NoMoveReason.VAIN_VISIT
            return False
        return room is not None

    def _may_command_be_broken(self) -> bool:
        """Return whether the command keeps failing somewhere, and has succeeded nowhere.

        Queued tasks then do not move to a paid provider, where they would probably fail too.
        """
        records = self._survey.old.records.values()
        keeps_failing = any(record.seems_broken for record in records)
        return keeps_failing and not any(record.has_success for record in records)

    def tasks_at_blocked_providers(self) -> list[ManagedNode]:
        """Return the tasks that wait at a provider from which they must not get a machine."""
        survey = self._survey
        tasks: list[ManagedNode] = []
        for entry in survey.entries:
            if not entry.asking:
                continue
            # Select every waiting task if the provider is now blocked.  That happens, for example,
            # when the user increases the provider's `wait`.
            if survey.availability(entry) in _BLOCKED_STATES:
                tasks += entry.asking
            elif survey.is_provider_paused(entry):
                tasks += (
                    task for task in entry.asking if self._must_leave_paused_provider(task, entry)
                )
        return [*filter(can_withdraw_request, tasks)]

    def _must_leave_paused_provider(self, task: ManagedNode, entry: ProviderUsage) -> bool:
        """Return whether the waiting task must leave a provider that is paused after failures."""
        if life_of(task).goes_to:
            return False
        # Move a task out of a scheduler's queue only if the provider is paused permanently.  A
        # temporary pause is not worth losing the task's place in the queue.
        is_for_good = self._survey.summarize_outcomes(entry).set_aside_until == END_OF_TIME
        return is_for_good or not is_in_scheduler_queue(task)

    def due_move(self) -> TaskMove | None:
        """Return the move that begins now.  The tasks move one at a time."""
        now = self._survey.now
        if not self._possible or any(deadline > now for deadline in self._pending_move_deadlines()):
            return None
        return next((move for move in self._possible if move.at <= now), None)

    def _pending_move_deadlines(self) -> Iterator[datetime]:
        """Yield the times at which to stop waiting for earlier moves to finish their cleanup."""
        for entry in self._survey.entries:
            for task in entry.waiting:
                if task.deleting_since is not None:
                    yield later(task.deleting_since, ANSWER_TIME)

    def with_capacity_checks(
        self, backlog: Backlog, further: dict[ProviderKind, LogicalNodeId]
    ) -> Backlog:
        """Return the group's scheduling state, listing the providers to check for capacity.

        Capacity reports from all other providers are dropped.  `further` adds the providers to
        which a service's running nodes may move.
        """
        watched = self._watched | further
        if not (watched or self._no_moves or backlog.watched or backlog.no_moves):
            return backlog
        seen = {name: room for name, room in backlog.seen.items() if name in watched}
        return replace(backlog, watched=watched, seen=seen, no_moves=self._no_moves)

    def wakeup_times(self) -> Iterator[datetime]:
        """Yield the times at which a task may move."""
        yield from (move.at for move in self._possible)
        yield from self._pending_move_deadlines()


def backlog_after_move(backlog: Backlog, move: TaskMove, now: datetime) -> Backlog:
    """Return a job's scheduling state with a backoff for the provider that a task has left.

    The backoff keeps the task from going straight back.
    """
    task = move.task
    rests = backlog.rests | {move.source.provider: move.source.backoff_after_leaving(task, now)}
    if not is_in_scheduler_queue(task):
        return replace(backlog, rests=rests)
    visit = MoveFromQueue(task.record.logical_node_id, task.attempt, move.target.machines)
    return replace(backlog, rests=rests, visits=backlog.visits | {move.target.provider: visit})
