"""Decides which waiting task leaves its entry in a job's list, to ask another.

A task moves only to an open entry that no queued task would use.  If it has merely been refused,
that costs nothing.  But a task in a scheduler's queue loses its place, so it leaves only for room
that was seen, or for an entry that cannot show its room and has refused no task.

What was seen may be gone, or may not be for rent after all.  So an entry gets one visit from a
queue, and the next only once the job's number of machines there has changed.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from cluster_reconciler.decider.lives.backlog import Survey
from cluster_reconciler.decider.lives.entries import (
    ANSWER_TIME,
    Entry,
    can_leave,
    is_in_scheduler_queue,
    refused_at,
)
from cluster_reconciler.decider.retry import END_OF_TIME, later
from cluster_reconciler.decider.state import (
    Availability,
    Backlog,
    ManagedNode,
    NoMove,
    Visit,
    life_of,
)
from cluster_reconciler.messages import LogicalNodeId, ProviderKind, Room

VISIT_TIME = timedelta(minutes=2)
"""How long a task tries a later scheduler's queue before it goes back to the one that it left."""
_BARRED = Availability.FAILING, Availability.CLOSED


class Move(NamedTuple):
    """A waiting task's change of entry, and the time from which it is allowed."""

    task: ManagedNode
    source: Entry
    target: Entry
    at: datetime


class Moves:
    """Finds the moves of one job's waiting tasks, and the entries at which to look for room."""

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._watched: dict[ProviderKind, LogicalNodeId] = {}
        """The entries for which a task would leave a queue if they had room."""
        self._no_moves: dict[ProviderKind, NoMove] = {}
        self._possible: list[Move] = []
        """At most one move from each entry, the last entry first."""
        free = [e for e in survey.with_places() if not survey.has_taker(e)]
        for source in reversed(survey.entries) if free else ():
            moves = (self._move_of(task, source, free) for task in self._candidates(source))
            if move := next(filter(None, moves), None):
                self._possible.append(move)

    def _candidates(self, source: Entry) -> Iterator[ManagedNode]:
        """Yield the youngest of each set of tasks that would move alike.  It has least to lose."""
        kinds = set()
        for task in filter(can_leave, reversed(source.asking)):
            is_visitor = self._is_visitor(task, source)
            kind = life_of(task).goes_to, is_in_scheduler_queue(task), is_visitor
            if kind not in kinds:
                kinds.add(kind)
                yield task

    def _is_visitor(self, task: ManagedNode, entry: Entry) -> bool:
        visit = self._survey.visits.get(entry.provider)
        return visit is not None and visit.task == task.record.logical_node_id

    def _move_of(self, task: ManagedNode, source: Entry, free: list[Entry]) -> Move | None:
        bound_for = life_of(task).goes_to
        targets = [e for e in free if e is not source and self._survey.takes(e, bound_for)]
        if is_in_scheduler_queue(task):
            return self._move_from_queue(task, source, [e for e in targets if not e.asking])
        if targets and targets[0].places():  # Otherwise it has yet to answer another task.
            return Move(task, source, targets[0], refused_at(task))
        return None

    def _move_from_queue(
        self, task: ManagedNode, source: Entry, targets: list[Entry]
    ) -> Move | None:
        worthwhile = [entry for entry in targets if self._is_worth_a_place(entry, task)]
        if worthwhile:
            return Move(task, source, worthwhile[0], refused_at(task))
        if not self._is_visitor(task, source):
            return None
        # If both schedulers are busy, the task waits at the one that the user prefers.
        entries = self._survey.entries
        for entry in entries[: entries.index(source)]:
            has_left_its_queue = entry.rest is not None and entry.rest.has_queue
            seems_broken = self._survey.record(entry).seems_broken
            if entry in targets and has_left_its_queue and not seems_broken:
                return Move(task, source, entry, refused_at(task, VISIT_TIME))
        return None

    def _is_worth_a_place(self, entry: Entry, task: ManagedNode) -> bool:
        """Return whether the task leaves its queue for the entry, and note why not."""
        survey = self._survey
        provider = entry.provider
        if survey.record(entry).seems_broken:
            self._no_moves[provider] = NoMove.ONLY_FAILED
            return False
        if survey.record(entry).is_paid and not entry.failover and self._may_be_typo():
            self._no_moves[provider] = NoMove.MAY_BE_TYPO
            return False
        if entry.spares:  # No look is needed, and it would count these machines as taken.
            return True
        if survey.was_visited(entry):
            self._no_moves[provider] = NoMove.VAIN_VISIT
            return False
        self._watched.setdefault(provider, task.record.logical_node_id)
        room = survey.old.seen.get(provider)
        if room is Room.FULL:
            self._no_moves[provider] = NoMove.NO_ROOM
            return False
        if room is Room.UNKNOWN and entry.rest is not None:
            self._no_moves[provider] = NoMove.VAIN_VISIT
            return False
        return room is not None

    def _may_be_typo(self) -> bool:
        """Return whether the command keeps failing somewhere, and has succeeded nowhere.

        Such tasks stay in their queue, and must not rent for having waited there.
        """
        records = self._survey.old.records.values()
        keeps_failing = any(record.seems_broken for record in records)
        return keeps_failing and not any(record.has_success for record in records)

    def dismissed_tasks(self) -> list[ManagedNode]:
        """Return the tasks that wait at a provider from which they must not get a machine."""
        survey = self._survey
        tasks: list[ManagedNode] = []
        for entry in survey.entries:
            if not entry.asking:
                continue
            # An entry with waiting tasks closes if an edit makes its `wait` longer.
            if survey.availability(entry) in _BARRED:
                tasks += entry.asking
            elif survey.is_set_aside(entry):
                tasks += (task for task in entry.asking if self._must_avoid(task, entry))
        return [*filter(can_leave, tasks)]

    def _must_avoid(self, task: ManagedNode, entry: Entry) -> bool:
        """Return whether the task leaves an entry that is set aside."""
        if life_of(task).goes_to:
            return False
        # A place in a queue is worth more than a try, unless a failure there cannot be made good.
        is_for_good = self._survey.record(entry).set_aside_until == END_OF_TIME
        return is_for_good or not is_in_scheduler_queue(task)

    def due_move(self) -> Move | None:
        """Return the move that begins now.  The tasks move one at a time."""
        now = self._survey.now
        if not self._possible or any(deadline > now for deadline in self._moves_under_way()):
            return None
        return next((move for move in self._possible if move.at <= now), None)

    def _moves_under_way(self) -> Iterator[datetime]:
        """Yield until when each leaving task may delay the next move, if its cleanup hangs."""
        for entry in self._survey.entries:
            for task in entry.waiting:
                if task.deleting_since is not None:
                    yield later(task.deleting_since, ANSWER_TIME)

    def with_looks(self, backlog: Backlog, further: dict[ProviderKind, LogicalNodeId]) -> Backlog:
        """Return the backlog with the entries to watch, and without the looks at any other.

        `further` has the entries that are watched for a service's running nodes.
        """
        watched = self._watched | further
        if not (watched or self._no_moves or backlog.watched or backlog.no_moves):
            return backlog
        seen = {name: room for name, room in backlog.seen.items() if name in watched}
        return replace(backlog, watched=watched, seen=seen, no_moves=self._no_moves)

    def moments(self) -> Iterator[datetime]:
        """Yield the times at which a task may move."""
        yield from (move.at for move in self._possible)
        yield from self._moves_under_way()


def after_move(backlog: Backlog, move: Move, now: datetime) -> Backlog:
    """Return the backlog with the pause that keeps the task from going straight back."""
    task = move.task
    rests = backlog.rests | {move.source.provider: move.source.rest_after(task, now)}
    if not is_in_scheduler_queue(task):
        return replace(backlog, rests=rests)
    visit = Visit(task.record.logical_node_id, task.attempt, move.target.machines)
    return replace(backlog, rests=rests, visits=backlog.visits | {move.target.provider: visit})
