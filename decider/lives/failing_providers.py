"""Keeps track of where a job's tasks succeed and fail, and sets failing providers aside.

A broken provider is always free, so it would take the whole queue.  It shows in one of two ways:

- `STRIKES` tasks in a row fail there and nowhere else.  That proves little, since the rows of a
  sweep differ.  So it pauses for as long as it has been failing, and then gets one task.  The
  evidence is in the tasks' lives, so it survives a takeover.
- A task gets `RENTALS_MAX` unusable machines in a row.  With one provider that fails the task.
  Here it sets the provider aside instead, unless no other is left.

A success on the provider clears it of both, and so do an edit of its settings and `hosts resume`.
For the tasks that have failed, see `failover.py`.
"""

from bisect import bisect, bisect_left, insort
from collections import defaultdict
from collections.abc import Collection
from datetime import datetime
from operator import itemgetter

from msgspec.structs import replace

from cluster_reconciler.decider.folding.lives import HOST_FAULTS, with_setback
from cluster_reconciler.decider.life import Life, Setback
from cluster_reconciler.decider.lives.hosts import STRIKES
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import END_OF_TIME, later
from cluster_reconciler.decider.state import (
    ManagedNode,
    TrackRecord,
    life_of,
    lifecycle_of,
    owes_outputs,
)
from cluster_reconciler.messages import EndCause, LogicalNodeId, ProviderKind
from cluster_reconciler.messages.shape import first_node
from cluster_reconciler.messages.spec_changes import SpecChange, change_between

# -- one task -------------------------------------------------------------------------------------


def has_own_failure(life: Life) -> bool:
    """Return whether the command or setup has failed by itself, and not by losing its machine."""
    end = life.end
    return end is not None and end.cause in HOST_FAULTS and not (end.is_last or life.lacks)


def has_final_exit(task: ManagedNode) -> bool:
    """Return whether the command has exited with one of its `final_exit_codes`."""
    life = life_of(task)
    end = life.command_end
    if end is None or end.cause is not EndCause.EXIT or end.is_last:
        return False
    return end.exit_code in lifecycle_of(task).final_exit_codes


def has_shown_success(task: ManagedNode) -> bool:
    """Return whether the task has succeeded.  With `require_outputs`, only its fetch shows that."""
    life = life_of(task)
    if not life.has_succeeded or life.lacks:
        return False
    return not (
        lifecycle_of(task).require_outputs and (owes_outputs(task) or life.has_lost_outputs)
    )


def with_provider_setback(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Return `new` with a failure noted for its provider, if the task has just failed there."""
    was = life_of(old)
    life = life_of(new)
    has_failed = life.tries > was.tries and has_own_failure(life)
    if has_failed and has_final_exit(new):  # The task itself is at fault.
        return replace(new, life=replace(life, provider_setbacks=()))
    if has_failed or (life.lacks and not was.lacks):
        return replace(new, life=with_failure_here(new))
    return new


def with_failure_here(task: ManagedNode) -> Life:
    """Return the task's life with its latest end noted as a failure on its present provider."""
    life = life_of(task)
    assert life.end is not None, f"{task.record.logical_node_id}: fails without an end"
    here = Life(host=task.record.desired.provider, setbacks=life.provider_setbacks)
    return replace(life, provider_setbacks=with_setback(here, life.end.at).setbacks)


def without_setbacks_on(task: ManagedNode, providers: Collection[str]) -> ManagedNode:
    """Return the task with its failures on these providers forgotten, so that it may go there."""
    life = life_of(task)
    kept = tuple(setback for setback in life.provider_setbacks if setback.host not in providers)
    in_vain = tuple(name for name in life.waited_in_vain if name not in providers)
    if kept == life.provider_setbacks and in_vain == life.waited_in_vain:
        return task
    goes_to = life.goes_to
    if goes_to:  # Only these are added, since another entry may rent, or may still be broken.
        tried = [*(setback.host for setback in life.provider_setbacks), *life.waited_in_vain]
        forgiven = [ProviderKind(name) for name in tried if name in providers]
        goes_to = tuple(dict.fromkeys((*goes_to, *forgiven)))
    life = replace(life, provider_setbacks=kept, goes_to=goes_to, waited_in_vain=in_vain)
    return replace(task, life=life)


def edited_providers(old: ExpandedShape, new: ExpandedShape) -> set[ProviderKind]:
    """Return the listed providers whose new settings may have repaired them."""
    edited = set()
    for name in old.provider_lists.keys() & new.provider_lists.keys():
        for provider in old.provider_lists[name].keys() & new.provider_lists[name].keys():
            before = first_node(old.lives[name].on(provider))
            after = first_node(new.lives[name].on(provider))
            change = change_between(before, after)
            if change in {SpecChange.NEW_LIFE, SpecChange.NEW_MACHINE}:
                edited.add(ProviderKind(provider))
    return edited


# -- one job --------------------------------------------------------------------------------------


class _Evidence:
    """Holds what a job's tasks have shown of one provider."""

    def __init__(self) -> None:
        self.succeeded_at: datetime | None = None
        self.failed_tasks = 0
        self.strikes: list[tuple[datetime, LogicalNodeId]] = []
        """The tasks that have failed here since the latest success, and nowhere else, by time."""


class ProviderHistory:
    """Collects the successes and failures of one job's tasks, by provider."""

    def __init__(self) -> None:
        self.unusable: set[ProviderKind] = set()
        """The providers that have given a task too many unusable machines."""
        self.failed_setups: set[ProviderKind] = set()
        """The providers whose pools get no machine set up.  See `spares.py`."""
        self._evidence: defaultdict[str, _Evidence] = defaultdict(_Evidence)
        self._setbacks: dict[LogicalNodeId, tuple[Setback, ...]] = {}
        self._succeeded: set[LogicalNodeId] = set()
        self._successes: list[datetime] = []
        """The times of the successes on all providers, in order."""

    def note(self, task: ManagedNode) -> None:
        """Take in the task's present state.  The order of the tasks does not matter."""
        name = task.record.logical_node_id
        life = life_of(task)
        known = self._setbacks.get(name, ())
        if life.provider_setbacks != known:
            self._withdraw_failures(name, known)
            self._add_failures(name, life.provider_setbacks)
        if life.end is not None and name not in self._succeeded and has_shown_success(task):
            self._succeeded.add(name)
            self._add_success(task.record.desired.provider, life.end.at)

    def _withdraw_failures(self, name: LogicalNodeId, setbacks: tuple[Setback, ...]) -> None:
        for setback in setbacks:
            evidence = self._evidence[setback.host]
            evidence.failed_tasks -= 1
            index = bisect_left(evidence.strikes, (setback.at, name))
            if evidence.strikes[index : index + 1] == [(setback.at, name)]:
                del evidence.strikes[index]

    def _add_failures(self, name: LogicalNodeId, setbacks: tuple[Setback, ...]) -> None:
        self._setbacks[name] = setbacks
        for setback in setbacks:
            evidence = self._evidence[setback.host]
            evidence.failed_tasks += 1
            is_news = evidence.succeeded_at is None or evidence.succeeded_at < setback.at
            if is_news and len(setbacks) == 1:
                insort(evidence.strikes, (setback.at, name))

    def _add_success(self, provider: ProviderKind, at: datetime) -> None:
        evidence = self._evidence[provider]
        evidence.succeeded_at = max(at, evidence.succeeded_at or at)
        del evidence.strikes[: bisect(evidence.strikes, at, key=itemgetter(0))]
        insort(self._successes, at)
        self.unusable.discard(provider)

    def is_unusable(self, provider: ProviderKind) -> bool:
        """Return whether the provider's machines do not get as far as a task's command."""
        return provider in self.unusable or provider in self.failed_setups

    def knows_success_of(self, task: LogicalNodeId) -> bool:
        """Return whether the task's success has been counted."""
        return task in self._succeeded

    def works(self, provider: str) -> bool:
        """Return whether the provider has had a success, and tasks do not keep failing on it."""
        return self.record(ProviderKind(provider)).works

    def has_success(self, provider: str) -> bool:
        """Return whether a task has succeeded on the provider."""
        return self._evidence[provider].succeeded_at is not None

    def witnesses(self, provider: ProviderKind) -> frozenset[LogicalNodeId]:
        """Return the tasks whose failures set the provider aside, or none if it is unusable."""
        if self.is_unusable(provider):
            return frozenset()
        return frozenset(name for _, name in self._evidence[provider].strikes)

    def record(
        self, provider: ProviderKind, *, is_paid: bool = False, has_one_try: bool = False
    ) -> TrackRecord:
        """Sum the provider up.  It pauses longer if a failure costs a rental or an only try."""
        evidence = self._evidence[provider]
        return TrackRecord(
            has_success=evidence.succeeded_at is not None,
            has_failure=evidence.failed_tasks > 0,
            is_unusable=self.is_unusable(provider),
            is_paid=is_paid,
            set_aside_until=self._end_of_pause(provider, is_costly=is_paid or has_one_try),
        )

    def _end_of_pause(self, provider: ProviderKind, *, is_costly: bool) -> datetime | None:
        evidence = self._evidence[provider]
        if self.is_unusable(provider):
            return END_OF_TIME
        if len(evidence.strikes) < STRIKES:
            return None
        first, _ = evidence.strikes[0]
        last, _ = evidence.strikes[-1]
        if not is_costly:
            return later(last, last - first)  # So the pause doubles with each further failure.
        if evidence.succeeded_at is None:
            return END_OF_TIME
        # The next success elsewhere shows that the sweep is past a run of bad rows.  That earns one
        # more task, and a failure after it is final.
        set_aside_at, _ = evidence.strikes[STRIKES - 1]
        following = bisect(self._successes, set_aside_at)
        is_past_bad_rows = following < len(self._successes) and self._successes[following] > last
        return last if is_past_bad_rows else END_OF_TIME
