"""Describes the entries of a job's list of providers, and the wait of its queued tasks."""

import shlex
from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from math import ceil
from typing import assert_never

from msgspec import Struct

from cluster_reconciler.actors.reports.waits import ShownWait, wait_for_named
from cluster_reconciler.decider import ClusterState, ExpandedShape
from cluster_reconciler.decider.addresses import address_of
from cluster_reconciler.decider.lives.entries import lacks_machine
from cluster_reconciler.decider.state import SET_ASIDE, Availability, Backlog, EntryState, has_slot
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeGroupId,
    ProviderKind,
    WaitKind,
)
from cluster_reconciler.messages.addresses import group_of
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
    """The time until a closed or resting entry opens, if tasks go on waiting."""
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
        for entry in entries.values():
            here = [node.record for node in held if node.record.desired.provider == entry.provider]
            decided = _state_of(entry, name, state)
            error = errors.get((name, entry.provider))
            is_full = decided.availability in {Availability.FULL, Availability.RESTING}
            yield EntryStatus(
                group=name,
                provider=entry.provider,
                parallel=entry.parallel,
                wait=entry.wait,
                state=decided.availability,
                opens_in=_time_until(decided.until, now) if decided.until else None,
                running=tuple(task.logical_node_id for task in here if task.ready),
                waiting=tuple(task.logical_node_id for task in here if not task.ready),
                last_error=error.cause if error and not (is_full and error.had_machine) else None,
                needs_user=error is not None and error.needs_user,
                job_limit=limit if limit and len(held) >= limit else None,
            )


def _state_of(entry: ListedProvider, group: NodeGroupId, state: ClusterState) -> EntryState:
    before_first_cycle = EntryState(Availability.CLOSED if entry.wait else Availability.OPEN)
    return state.backlogs.get(group, Backlog()).entries.get(entry.provider, before_first_cycle)


def _time_until(moment: datetime, now: datetime) -> timedelta:
    return timedelta(seconds=max(1, ceil((moment - now).total_seconds())))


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


def _any_of(names: list[ProviderKind]) -> str:
    *others, last = names
    return f"{', '.join(others)} or {last}" if others else last


def entry_text(entry: EntryStatus) -> str:
    """Say what the entry does, and if it takes no task, why not and what would change that."""
    error = f"; last error: {entry.last_error}" if entry.last_error else ""
    opens = "works; takes further tasks" if entry.running else "opens"
    match entry.state:
        case Availability.OPEN | Availability.AT_LIMIT:
            return _activity(entry, error)
        case Availability.FULL if entry.waits_for:
            return f"full: {entry.waiting[0]} waits for {entry.waits_for}"
        case Availability.FULL:
            return f"full: it has given no machine, and is still being asked{error}"
        case Availability.CLOSED if entry.opens_in:
            when = format_duration(entry.opens_in)
            return f"{opens} in {when} if tasks still wait; a lower wait opens it sooner"
        case Availability.CLOSED:
            return f"{opens} once a task has waited for {format_duration(entry.wait)}"
        case Availability.RESTING:
            when = format_duration(entry.opens_in or timedelta(seconds=1))
            return f"full: a task got no machine there, so it is not asked for {when}{error}"
        case Availability.FAILING:
            way_out = f"`hosts resume {shlex.quote(entry.provider)}` lets it back in"
            return f"set aside: tasks have failed on it; {way_out}{error}"
        case Availability.BUDGET_SPENT:
            return "set aside: the budget is spent; raise budget.total and `apply`"
        case _:
            assert_never(entry.state)


def _activity(entry: EntryStatus, error: str) -> str:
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
    return "open, and has no task"
