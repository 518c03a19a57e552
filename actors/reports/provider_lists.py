"""Describes the entries of a job's list of providers, and the wait of its queued tasks."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from math import ceil
from typing import assert_never

from msgspec import Struct

from cluster_reconciler.actors.reports.waits import ShownWait, wait_for_named
from cluster_reconciler.actors.system.text import counted, listed
from cluster_reconciler.decider import ClusterState, ExpandedShape, JobResult
from cluster_reconciler.decider.addresses import address_of
from cluster_reconciler.decider.lives.entries import lacks_machine
from cluster_reconciler.decider.lives.groups import max_failures_of
from cluster_reconciler.decider.retry import END_OF_TIME
from cluster_reconciler.decider.state import (
    SET_ASIDE,
    Availability,
    Backlog,
    EntryState,
    ManagedNode,
    NoMove,
    TrackRecord,
    assignment_of,
    has_slot,
    life_of,
)
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeGroupId,
    ProviderKind,
    WaitKind,
)
from cluster_reconciler.messages.addresses import group_of, natural_order
from cluster_reconciler.messages.group import ListedProvider


class EntryError(Struct, frozen=True, gc=False):
    """Records the latest failure among a job's tasks at one provider."""

    cause: str
    had_machine: bool
    """Whether the task had got a machine.  If so, this is not why the provider gives none."""
    needs_user: bool
    """Whether a call failed before the machine had an address, and will until the user acts."""


class EntryStatus(Struct, frozen=True, gc=False):
    """The status of one entry in a job's list of providers."""

    group: NodeGroupId
    provider: ProviderKind
    parallel: int | None
    wait: timedelta
    state: Availability
    opens_in: timedelta | None
    """The time until a closed, resting or failing entry gets a task, if tasks go on waiting."""
    running: tuple[LogicalNodeId, ...]
    """The tasks whose commands are known to run here."""
    waiting: tuple[LogicalNodeId, ...]
    """The other tasks that it holds, beginning with those that have no machine yet."""
    last_error: str | None
    """The latest error of a task here.  If full or resting, only a failure to get a machine."""
    waits_for: str | None = None
    """What the first of the `waiting` tasks waits for, in the provider's own words."""
    job_limit: int | None = None
    """The job's own `parallel`, if its tasks have reached it."""
    needs_user: bool = False
    """Whether the provider gives no machine until the user acts."""
    billing: tuple[LogicalNodeId, ...] = ()
    """The tasks and pool nodes whose machines cost money here, although they run no command."""
    is_pausing: bool = False
    """Whether a failing entry still gets a single task after each pause."""
    no_move: NoMove | None = None
    is_service: bool = False
    is_unusable: bool = False
    """Whether a failing entry's machines have failed, or their setup, and not the command."""
    stay_left: timedelta | None = None
    """The time until a node may leave for an earlier entry.  It is zero once the `stay` is over."""
    requests: tuple[LogicalNodeId, ...] = ()
    """The nodes of the entry's pool that have no task and are not ready, the neediest first."""


def entry_statuses(
    state: ClusterState,
    desired: ExpandedShape,
    errors: Mapping[tuple[NodeGroupId, str], EntryError],
    now: datetime,
) -> Iterator[EntryStatus]:
    """Yield the status of every entry.  `errors` has the latest error by group and provider."""
    for name, entries in desired.provider_lists.items():
        held = [n for n in state.nodes.values() if n.record.group_id == name and has_slot(n)]
        held.sort(key=lambda node: (not lacks_machine(node), node.attempt))
        limit = desired.lives[name].parallel
        backlog = state.backlogs.get(name, Backlog())
        billed = {node.record.logical_node_id for node in held if node.bill}
        for entry in entries.values():
            here = [node.record for node in held if node.record.desired.provider == entry.provider]
            decided = _state_of(entry, name, state)
            error = errors.get((name, entry.provider))
            is_full = decided.availability in {Availability.FULL, Availability.RESTING}
            waiting = tuple(task.logical_node_id for task in here if not task.ready)
            pool = _unused_nodes(desired.pool_at(name, entry.provider), held, state, desired)
            billing = billed.intersection(waiting)
            billing.update(node.record.logical_node_id for node in pool if node.bill)
            record = backlog.records.get(entry.provider, TrackRecord())
            until = record.set_aside_until
            yield EntryStatus(
                group=name,
                provider=entry.provider,
                parallel=entry.parallel,
                wait=entry.wait,
                state=decided.availability,
                opens_in=_time_until(decided.until, now) if decided.until else None,
                running=tuple(task.logical_node_id for task in here if task.ready),
                waiting=waiting,
                last_error=error.cause if error and not (is_full and error.had_machine) else None,
                needs_user=error is not None and error.needs_user,
                job_limit=limit if limit and len(held) >= limit else None,
                billing=tuple(sorted(billing, key=natural_order)),
                is_pausing=until is not None and until < END_OF_TIME,
                no_move=backlog.no_moves.get(entry.provider),
                is_service=not entry.boot.is_job,
                is_unusable=record.is_unusable or not entry.boot.is_job,
                stay_left=_stay_left(entry, backlog, now),
                requests=tuple(n.record.logical_node_id for n in pool if not life_of(n).set_up),
            )


def _unused_nodes(
    pool: NodeGroupId, tasks: Sequence[ManagedNode], state: ClusterState, desired: ExpandedShape
) -> list[ManagedNode]:
    """Return the pool's nodes that have an attempt but no task, first those without a machine."""
    taken = {place.node for place in map(assignment_of, tasks) if place}
    names = (name for name in desired.members.get(pool, ()) if name not in taken)
    nodes = filter(has_slot, filter(None, map(state.nodes.get, names)))
    return sorted(nodes, key=lambda node: (not lacks_machine(node), node.attempt))


def failure_warnings(
    state: ClusterState,
    desired: ExpandedShape,
    errors: Mapping[tuple[NodeGroupId, str], EntryError],
) -> Iterator[str]:
    """Yield a warning for each job that waits for machines although its tasks have only failed.

    With a typo in its command, such a job may wait for hours in a scheduler's queue.
    """
    for name, backlog in state.backlogs.items():
        failed_on = [provider for provider, one in backlog.records.items() if one.has_failure]
        has_success = any(record.has_success for record in backlog.records.values())
        if has_success or not (failed_on and backlog.since and name in desired.provider_lists):
            continue
        lives = (life_of(task) for task in state.nodes.values() if task.record.group_id == name)
        failed = sum(bool(life.goes_to) or life.outcome is JobResult.FAILED for life in lives)
        if not failed:
            continue
        text = f"{name} has had no success, and {counted(failed, 'task')} failed"
        text += f" on {listed(failed_on)}"
        error = errors.get((name, failed_on[0]))
        if error and error.had_machine:
            text += f" (last: {error.cause})"
        text += "; if the command is at fault, fix it and `apply`"
        if desired.lives[name].count > 1 and max_failures_of(name, desired) is None:
            text += "; `max_failures` skips the rest of a sweep that keeps failing"
        yield text


def _state_of(entry: ListedProvider, group: NodeGroupId, state: ClusterState) -> EntryState:
    before_first_cycle = EntryState(Availability.CLOSED if entry.wait else Availability.OPEN)
    return state.backlogs.get(group, Backlog()).entries.get(entry.provider, before_first_cycle)


def _time_until(moment: datetime, now: datetime) -> timedelta:
    return timedelta(seconds=max(1, ceil((moment - now).total_seconds())))


def _stay_left(entry: ListedProvider, backlog: Backlog, now: datetime) -> timedelta | None:
    ends_at = backlog.stay_ends.get(entry.provider)
    if ends_at is None or entry.stay is None:
        return None
    return _time_until(ends_at, now) if ends_at > now else timedelta(0)


def wait_for_provider(group: NodeGroupId, state: ClusterState, desired: ExpandedShape) -> ShownWait:
    """Return the wait of a queued task, which names only the providers that may still take it."""
    services = {node for _, node in desired.references.get(group, ()) if group_of(node) != group}
    if awaited := sorted(node for node in services if address_of(node, state, desired) is None):
        return wait_for_named(awaited, desired)
    opened = []
    closed = []
    for entry in desired.lives[group].providers:
        availability = _state_of(entry, group, state).availability
        if availability is Availability.CLOSED:
            closed.append(entry.provider)
        elif availability not in SET_ASIDE:
            opened.append(entry.provider)
    if opened and closed:
        text = f"room on {_any_of(opened)}, or later on {_any_of(closed)}"
    elif opened:
        text = f"room on {_any_of(opened)}"
    elif closed:
        text = f"{_any_of(closed)} to open"
    else:
        text = "a provider, since all in its list are set aside"
    return ShownWait(text, None, WaitKind.PROVIDER)


def wait_to_fail_over(
    group: NodeGroupId, targets: Sequence[ProviderKind], state: ClusterState, now: datetime
) -> ShownWait:
    """Return the wait of a queued task that only `targets` may take.  A last try follows it."""
    backlog = state.backlogs.get(group, Backlog())
    places = []
    for provider in targets:
        entry = backlog.entries.get(provider, EntryState(Availability.OPEN))
        if entry.availability is Availability.CLOSED and entry.until:
            places.append(f"{provider} (opens in {format_duration(_time_until(entry.until, now))})")
        else:
            places.append(provider)
    return ShownWait(f"room on {_any_of(places)}", backlog.stalls_at, WaitKind.PROVIDER)


def _any_of(names: Sequence[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} or {last}" if others else last


def entry_text(entry: EntryStatus) -> str:
    """Say what the entry does, and if it takes no task, why not and what would change that."""
    text = _state_text(entry) + _stay_text(entry)
    is_asked = entry.state in {Availability.OPEN, Availability.AT_LIMIT, Availability.FULL}
    if is_asked and (entry.waiting or not entry.billing):
        return text
    # An entry that takes no task may still have some, and any entry may have idle machines.
    if entry.billing:
        return f"still pays for the machines of {listed(entry.billing)}; {text}"
    if entry.waiting and entry.state is not Availability.RESTING:
        return f"still holds {listed(entry.waiting)}; {text}"
    return text


def _stay_text(entry: EntryStatus) -> str:
    if entry.stay_left is None or not entry.running:
        return ""
    if entry.stay_left:
        return f"; a node may return to an earlier entry in {format_duration(entry.stay_left)}"
    return "; a node returns to an earlier entry once that has room and all nodes run"


def _noun(entry: EntryStatus) -> str:
    return "node" if entry.is_service else "task"


def _state_text(entry: EntryStatus) -> str:
    noun = _noun(entry)
    error = f"; last error: {entry.last_error}" if entry.last_error else ""
    opens = f"works; takes further {noun}s" if entry.running else "opens"
    match entry.state:
        case Availability.OPEN | Availability.AT_LIMIT:
            return _activity(entry, error)
        case Availability.FULL if entry.waits_for:
            return f"full: {entry.waiting[0]} waits for {entry.waits_for}"
        case Availability.FULL:
            return f"full: it has given no machine, and is still being asked{error}"
        case Availability.CLOSED if entry.opens_in:
            when = format_duration(entry.opens_in)
            return f"{opens} in {when} if {noun}s still wait; a lower wait opens it sooner"
        case Availability.CLOSED:
            return f"{opens} once a {noun} has waited for {format_duration(entry.wait)}"
        case Availability.RESTING:
            when = format_duration(entry.opens_in or timedelta(seconds=1))
            return f"full: a {noun} got no machine there, so it is not asked for {when}{error}"
        case Availability.FAILING:
            way_out = f"{_resume(entry)} lets it back in"
            cause = "its machines were unusable" if entry.is_unusable else "tasks have failed on it"
            return f"set aside: {cause}{_next_chance(entry)}; {way_out}{error}"
        case Availability.BUDGET_SPENT:
            return "set aside: the budget is spent; raise budget.total and `apply`"
        case _:
            assert_never(entry.state)


def _resume(entry: EntryStatus) -> str:
    return f"`hosts resume {shlex.quote(entry.provider)}`"


def _next_chance(entry: EntryStatus) -> str:
    if entry.opens_in:
        return f", and it gets one more in {format_duration(entry.opens_in)}"
    return ", so it gets one at a time" if entry.is_pausing else ""


def _no_move_text(entry: EntryStatus, reason: NoMove) -> str:
    text = f"no {_noun(entry)} leaves a scheduler's queue for it"
    match reason:
        case NoMove.ONLY_FAILED:
            return f"{text}, since tasks have only failed here; {_resume(entry)} forgets that"
        case NoMove.MAY_BE_TYPO:
            return f"{text} while the command has only failed; `failover = true` lets it rent"
        case NoMove.VAIN_VISIT:
            return f"{text}, since one got no machine here; {_resume(entry)} allows another try"
        case NoMove.NO_ROOM:
            return f"{text} until it is seen to have room"
        case _:
            assert_never(reason)


def _activity(entry: EntryStatus, error: str) -> str:
    if entry.no_move and entry.state is Availability.OPEN and not entry.waiting:
        activity = "works" if entry.running else "open"
        return f"{activity}, but {_no_move_text(entry, entry.no_move)}"
    if entry.job_limit and not entry.waiting:
        activity = "works" if entry.running else "has no task"
        return f"{activity}; the job's parallel = {entry.job_limit} limits all providers together"
    if entry.running and entry.state is Availability.AT_LIMIT:
        return f"works; raise its parallel = {entry.parallel} for more"
    if entry.running:
        return "works"
    if entry.waits_for:
        return f"holds {entry.waiting[0]}, which waits for {entry.waits_for}"
    if entry.waiting:
        return f"holds {entry.waiting[0]}, which is starting or ending{error}"
    return f"open, and has no {_noun(entry)}"
