"""Keeps track of where a job's tasks succeed and fail, and sets failing providers aside.

A broken provider is always free, so it would take the whole queue.  It shows in one of two ways:

- `STRIKES` tasks in a row fail there and nowhere else.  That proves little, since the rows of a
  sweep differ.  So it pauses for as long as it has been failing, and then gets one task.  The
  evidence is in the tasks' lives, so it survives a takeover.
- A task gets `RENTALS_MAX` unusable machines in a row.  With one provider that fails the task.
  Here it sets the provider aside instead, unless no other is left.  No task keeps that evidence,
  so the verdict is in `ClusterState.provider_faults`.

A success on the provider clears it of both, and so do an edit of its settings and `hosts resume`.
For the tasks that have failed, see `failover.py`.
"""

from bisect import bisect, bisect_left, insort
from collections import defaultdict
from collections.abc import Collection
from datetime import datetime
from operator import itemgetter

from msgspec.structs import replace

from cluster_reconciler.decider.folding.lives import HOST_FAULTS, with_host_failure
from cluster_reconciler.decider.life import Life, Setback
from cluster_reconciler.decider.lives.hosts import STRIKES
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import END_OF_TIME, later
from cluster_reconciler.decider.state import (
    ManagedNode,
    ProviderFaults,
    TrackRecord,
    has_unfetched_outputs,
    life_of,
    lifecycle_of,
)
from cluster_reconciler.messages import EndCause, LogicalNodeId, ProviderKind
from cluster_reconciler.messages.shape import first_node
from cluster_reconciler.messages.spec_changes import SpecChange, classify_spec_change

# -- one task -------------------------------------------------------------------------------------


def has_failed_by_itself(life: Life) -> bool:
    """Return whether the command or setup has failed by itself, and not by losing its machine."""
    end = life.end
    return end is not None and end.cause in HOST_FAULTS and not (end.is_last or life.lacks)


def keeps_failing_on(node: ManagedNode, provider: ProviderKind) -> bool:
    """Return whether a service's node has repeatedly failed soon after starting on this provider.

    That takes `STRIKES` such failures since the node last ran stably.
    """
    starts = life_of(node).false_starts_on(provider)
    return starts is not None and starts.count >= STRIKES


def has_final_exit(task: ManagedNode) -> bool:
    """Return whether the command has exited with one of its `final_exit_codes`."""
    life = life_of(task)
    end = life.command_end
    if end is None or end.cause is not EndCause.EXIT or end.is_last:
        return False
    return end.exit_code in lifecycle_of(task).final_exit_codes


def has_confirmed_success(task: ManagedNode) -> bool:
    """Return whether the task has succeeded, and any required outputs have been downloaded."""
    life = life_of(task)
    if not life.has_succeeded or life.lacks:
        return False
    return not (
        lifecycle_of(task).required_outputs
        and (has_unfetched_outputs(task) or life.has_lost_outputs)
    )


def with_new_provider_failure(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Return `new` with a failure noted for its provider, if the task has just failed there."""
    was = life_of(old)
    life = life_of(new)
    has_failed = life.tries > was.tries and has_failed_by_itself(life)
    # Forget the task's failures on all providers if it exited with one of its `final_exit_codes`.
    # Such a code shows that the task itself is at fault.
    if has_failed and has_final_exit(new):
        return replace(new, life=replace(life, provider_setbacks=()))
    if has_failed or (life.lacks and not was.lacks):
        return replace(new, life=with_failure_on_provider(new))
    return new


def with_failure_on_provider(task: ManagedNode) -> Life:
    """Return the state of the task's command, with one more failure counted on its provider."""
    life = life_of(task)
    assert life.end is not None, f"{task.record.logical_node_id}: fails without an end"
    here = Life(host=task.record.desired.provider, setbacks=life.provider_setbacks)
    return replace(life, provider_setbacks=with_host_failure(here, life.end.at).setbacks)


def without_provider_failures(task: ManagedNode, providers: Collection[str]) -> ManagedNode:
    """Return the task with its failures on these providers forgotten, so that it may go there."""
    life = life_of(task)
    if life.false_starts:
        others = tuple(starts for starts in life.false_starts if starts.provider not in providers)
        return replace(task, life=replace(life, false_starts=others))
    kept = tuple(setback for setback in life.provider_setbacks if setback.host not in providers)
    in_vain = tuple(name for name in life.waited_in_vain if name not in providers)
    if kept == life.provider_setbacks and in_vain == life.waited_in_vain:
        return task
    goes_to = life.goes_to
    # During a failover, `goes_to` lists the only providers that the task may use.  Add the
    # providers whose failures we are forgetting.  Do not clear the list, because the other
    # providers might cost money or still be broken.
    if goes_to:
        tried = [*(setback.host for setback in life.provider_setbacks), *life.waited_in_vain]
        forgiven = [ProviderKind(name) for name in tried if name in providers]
        goes_to = tuple(dict.fromkeys((*goes_to, *forgiven)))
    life = replace(life, provider_setbacks=kept, goes_to=goes_to, waited_in_vain=in_vain)
    return replace(task, life=life)


def edited_providers(old: ExpandedShape, new: ExpandedShape) -> set[ProviderKind]:
    """Return the providers in groups' lists whose settings changed enough to restart nodes.

    Such an edit, from the shape `old` to `new`, may have repaired a provider on which tasks failed.
    """
    edited = set()
    for name in old.provider_lists.keys() & new.provider_lists.keys():
        for provider in old.provider_lists[name].keys() & new.provider_lists[name].keys():
            before = first_node(old.lives[name].on(provider))
            after = first_node(new.lives[name].on(provider))
            change = classify_spec_change(before, after)
            if change in {SpecChange.NEW_LIFE, SpecChange.NEW_MACHINE}:
                edited.add(ProviderKind(provider))
    return edited


# -- one job --------------------------------------------------------------------------------------


class _ProviderEvidence:
    """Holds the successes and failures of a job's tasks on one provider."""

    def __init__(self) -> None:
        self.succeeded_at: datetime | None = None
        self.failed_tasks = 0
        self.strikes: list[tuple[datetime, LogicalNodeId]] = []
        """The tasks that have failed here since the latest success, and nowhere else, by time."""


class ProviderHistory:
    """Collects the successes and failures of one job's tasks, by provider."""

    def __init__(self) -> None:
        self._evidence: defaultdict[str, _ProviderEvidence] = defaultdict(_ProviderEvidence)
        self._setbacks: dict[LogicalNodeId, tuple[Setback, ...]] = {}
        self._succeeded: set[LogicalNodeId] = set()
        self._successes: list[datetime] = []
        """The times of the successes on all providers, in order."""

    def record_task_outcome(self, task: ManagedNode) -> None:
        """Record the task's new failures or its success.  Tasks may be passed in any order."""
        name = task.record.logical_node_id
        life = life_of(task)
        known = self._setbacks.get(name, ())
        if life.provider_setbacks != known:
            self._withdraw_failures(name, known)
            self._add_failures(name, life.provider_setbacks)
        if life.end is not None and name not in self._succeeded and has_confirmed_success(task):
            self._succeeded.add(name)
            self._add_success(task.record.desired.provider, life.end.at)

    def _withdraw_failures(self, name: LogicalNodeId, setbacks: tuple[Setback, ...]) -> None:
        """Stop counting these failures of the task `name` against their providers."""
        for setback in setbacks:
            evidence = self._evidence[setback.host]
            evidence.failed_tasks -= 1
            index = bisect_left(evidence.strikes, (setback.at, name))
            if evidence.strikes[index : index + 1] == [(setback.at, name)]:
                del evidence.strikes[index]

    def _add_failures(self, name: LogicalNodeId, setbacks: tuple[Setback, ...]) -> None:
        """Count the failures of the task `name` against the providers on which they occurred.

        A failure helps to pause a provider only if it is newer than the last success there, and the
        task has failed nowhere else.
        """
        self._setbacks[name] = setbacks
        for setback in setbacks:
            evidence = self._evidence[setback.host]
            evidence.failed_tasks += 1
            is_news = evidence.succeeded_at is None or evidence.succeeded_at < setback.at
            if is_news and len(setbacks) == 1:
                insort(evidence.strikes, (setback.at, name))

    def _add_success(self, provider: ProviderKind, at: datetime) -> None:
        """Record a task's success on the provider, so that earlier failures no longer pause it."""
        evidence = self._evidence[provider]
        evidence.succeeded_at = max(at, evidence.succeeded_at or at)
        del evidence.strikes[: bisect(evidence.strikes, at, key=itemgetter(0))]
        insort(self._successes, at)

    def has_counted_success(self, task: LogicalNodeId) -> bool:
        """Return whether `record_task_outcome` has already recorded this task's success."""
        return task in self._succeeded

    def is_provider_working(self, provider: str, faults: ProviderFaults) -> bool:
        """Return whether the provider has had a success, and tasks do not keep failing on it."""
        return self.summarize_outcomes(ProviderKind(provider), faults).is_provider_working

    def has_success(self, provider: str) -> bool:
        """Return whether a task has succeeded on the provider."""
        return self._evidence[provider].succeeded_at is not None

    def tasks_causing_pause(
        self, provider: ProviderKind, faults: ProviderFaults
    ) -> frozenset[LogicalNodeId]:
        """Return the tasks whose failures are the reason why the provider gets no new tasks.

        The set is empty if the provider is avoided because its machines are unusable.
        """
        if faults.is_provider_unusable(provider):
            return frozenset()
        return frozenset(name for _, name in self._evidence[provider].strikes)

    def summarize_outcomes(
        self,
        provider: ProviderKind,
        faults: ProviderFaults,
        *,
        is_paid: bool = False,
        has_one_try: bool = False,
    ) -> TrackRecord:
        """Summarise the job's successes and failures on the provider, and say if it is paused.

        The pause is longer if each failure costs rent (`is_paid`) or a task's only try.
        """
        evidence = self._evidence[provider]
        end_of_pause = self._end_of_pause(provider, is_costly=is_paid or has_one_try)
        return TrackRecord(
            has_success=evidence.succeeded_at is not None,
            has_failure=evidence.failed_tasks > 0,
            is_unusable=faults.is_provider_unusable(provider),
            is_paid=is_paid,
            set_aside_until=END_OF_TIME if faults.is_provider_unusable(provider) else end_of_pause,
        )

    def _end_of_pause(self, provider: ProviderKind, *, is_costly: bool) -> datetime | None:
        """Return when a failing provider may get tasks again, or None if it is not paused."""
        evidence = self._evidence[provider]
        if len(evidence.strikes) < STRIKES:
            return None
        first, _ = evidence.strikes[0]
        last, _ = evidence.strikes[-1]
        if not is_costly:
            # If the failures span ten minutes, pause for ten minutes.  Each further failure thus
            # roughly doubles the pause.
            return later(last, last - first)
        if evidence.succeeded_at is None:
            return END_OF_TIME
        # This provider has worked before, so the failed tasks might just have had bad settings.
        # Give it one more chance, once a task has succeeded on another provider.
        set_aside_at, _ = evidence.strikes[STRIKES - 1]
        following = bisect(self._successes, set_aside_at)
        # `following` indexes the first success since the pause began.  If the provider has failed
        # again after that success, it has used up its chance.
        is_past_bad_rows = following < len(self._successes) and self._successes[following] > last
        return last if is_past_bad_rows else END_OF_TIME
