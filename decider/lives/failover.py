"""Sends a task that has no try left to the entries of its list on which it has not failed.

There it gets all its tries again.  Which entries take it?

- One with `failover` takes any such task.  Until its first success it takes only `STRIKES`, which
  keeps a typo cheap.  The other tasks count as failed, and revive on that success.
- Any other takes it only if the entry has had a success, and the task's command has failed only on
  providers that do not seem to work.  So a command that fails everywhere is sent nowhere.

A task that waits for those entries in vain gets one last try anywhere, so that the job ends.  A job
with a single try, or one that exits with a final code, never runs again.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from cluster_reconciler.decider import tries
from cluster_reconciler.decider.life import JobResult
from cluster_reconciler.decider.lives.backlog import QueuedFailovers, Targets
from cluster_reconciler.decider.lives.entries import is_tied, lacks_machine
from cluster_reconciler.decider.lives.failing_providers import (
    ProviderHistory,
    has_final_exit,
    has_own_failure,
    has_shown_success,
    with_failure_here,
)
from cluster_reconciler.decider.lives.groups import may_bring_save
from cluster_reconciler.decider.lives.hosts import STRIKES
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import (
    Backlog,
    ClusterState,
    ManagedNode,
    TrackRecord,
    has_slot,
    life_of,
    lifecycle_of,
)
from cluster_reconciler.messages import LogicalNodeId, ProviderKind
from cluster_reconciler.messages.group import ListedProvider
from cluster_reconciler.messages.provider_lists import FailoverStatus

# -- one task -------------------------------------------------------------------------------------


def may_fail_over(task: ManagedNode) -> bool:
    """Return whether the task has certainly failed its last try here, and is safe to repeat."""
    life = life_of(task)
    if life.may_run or life.end is None or lifecycle_of(task).tries == 1 or has_final_exit(task):
        return False
    if life.lacks:
        return True
    may_get_try_back = life.may_be_excused and may_bring_save(task, life)
    return tries.is_exhausted(task, life) and not may_get_try_back


def is_failing_over(task: ManagedNode) -> bool:
    """Return whether the task is bound for the entries in its `goes_to`, and has not ended."""
    life = life_of(task)
    if not life.goes_to or life.outcome is JobResult.FAILED:
        return False
    return not (has_shown_success(task) or may_fail_over(task))


def tried_providers(task: ManagedNode) -> set[ProviderKind]:
    """Return the providers on which the task has failed, or for which it has waited in vain."""
    life = life_of(task)
    tried = {ProviderKind(setback.host) for setback in life.provider_setbacks}
    if life.outcome is JobResult.FAILED or may_fail_over(task):
        tried.add(task.record.desired.provider)  # A lost machine leaves no setback.
    return tried.union(life.waited_in_vain)


def _at_stake(task: ManagedNode) -> set[ProviderKind]:
    """Return the providers against whose limit the task counts, until the user resumes them."""
    life = life_of(task)
    here = task.record.desired.provider
    has_setback = any(setback.host == here for setback in life.provider_setbacks)
    would_have_one = bool(life.lacks) or (has_own_failure(life) and not has_final_exit(task))
    if would_have_one and not has_setback:
        return tried_providers(task) - {here}
    return tried_providers(task)


def _is_blameless(task: ManagedNode, works: Callable[[str], bool]) -> bool:
    """Return whether the task's command has failed only on providers that do not seem to work."""
    life = life_of(task)
    failed_on = {task.record.desired.provider, *(one.host for one in life.provider_setbacks)}
    return has_own_failure(life) and not any(map(works, failed_on))


def awaits_failover(task: ManagedNode) -> bool:
    """Return whether the task fails over, and needs a machine."""
    if not is_failing_over(task) or life_of(task).has_succeeded:
        return False
    return not has_slot(task) or lacks_machine(task)


def _sent_to(task: ManagedNode, targets: Targets) -> ManagedNode:
    """Return the task with all its tries, and bound for these entries."""
    life = life_of(task)
    assert life.end is not None, f"{task.record.logical_node_id}: fails over without an end"
    end = life.end
    if all(setback.host != task.record.desired.provider for setback in life.provider_setbacks):
        life = with_failure_here(task)  # Lost machines have left no setback so far.
    if life.lacks:
        reason = f"exited with code 0 without making {', '.join(life.lacks)} (require_outputs)"
        end = replace(end, result=JobResult.FAILED, reason=reason)
    revived = replace(
        tries.renewed(life),
        end=end,
        lacks=(),
        result=None,
        verdict="",
        next_at=None,
        leaves=True,
        goes_to=targets,
    )
    return replace(task, life=revived)


def _called_back(task: ManagedNode, in_vain: Targets) -> ManagedNode:
    """Return the task with one last try, at any entry.  It is never again sent to `in_vain`."""
    life = tries.with_one_left(task, life_of(task))
    return replace(
        task, life=replace(life, goes_to=(), waited_in_vain=life.waited_in_vain + in_vain)
    )


# -- what the user is told ------------------------------------------------------------------------


def failover_status(
    task: ManagedNode, state: ClusterState, desired: ExpandedShape
) -> FailoverStatus | None:
    """Describe a task of a list that has used up its tries somewhere, and has not succeeded."""
    life = life_of(task)
    group = task.record.group_id
    entries = desired.provider_lists.get(group)
    has_failed = life.outcome is JobResult.FAILED
    if entries is None or is_tied(task) or not (has_failed or life.goes_to or life.waited_in_vain):
        return None
    if has_shown_success(task) and not has_failed:
        return None
    places = [ProviderKind(setback.host) for setback in life.provider_setbacks]
    if has_failed:
        places.append(task.record.desired.provider)
    failed_on = tuple(name for name in dict.fromkeys(places) if name in entries)
    if not (has_failed and may_fail_over(task)):
        return FailoverStatus(failed_on, awaits=life.goes_to if awaits_failover(task) else ())
    return _prospects(task, failed_on, state, desired)


def _prospects(
    task: ManagedNode, failed_on: Targets, state: ClusterState, desired: ExpandedShape
) -> FailoverStatus:
    """Say what could give new tries to a failed task that no entry has taken."""
    group = task.record.group_id
    records = defaultdict(TrackRecord, state.backlogs.get(group, Backlog()).records)
    ruled_out = tried_providers(task).union(desired.out_of_budget)
    untried = [
        entry
        for entry in desired.lives[group].providers
        if entry.provider not in ruled_out and not records[entry.provider].is_unusable
    ]
    is_blameless = _is_blameless(task, lambda name: records[ProviderKind(name)].works)
    willing = [entry.provider for entry in untried if entry.failover or is_blameless]
    revives_on = tuple(name for name in willing if not records[name].has_success)
    # The key is of no use on an entry where tasks have only failed.
    keyless = [entry.provider for entry in untried if not entry.failover]
    helpful = [name for name in keyless if not records[name].has_only_failed]
    helpful.sort(key=lambda name: not records[name].has_success)
    has_other_tasks = desired.lives[group].count > 1
    keyed = [entry.provider for entry in untried if entry.failover]
    return FailoverStatus(
        failed_on,
        revives_on=revives_on if has_other_tasks else (),
        needs_key_on=tuple(helpful),
        capped_on=tuple(name for name in keyed if records[name].has_only_failed),
    )


# -- one job --------------------------------------------------------------------------------------


class Failovers:
    """Indexes the tasks of one job that fail over or may do so, and decides where they go.

    A cycle examines only the tasks that have changed, unless the entries' willingness has.
    """

    def __init__(self, history: ProviderHistory) -> None:
        self._history = history
        self._open: set[LogicalNodeId] = set()
        """The tasks that may fail over, or wait for the entries to which they have."""
        self._changed: set[LogicalNodeId] = set()
        self._terms: list[tuple[ProviderKind, bool, bool]] = []
        """Each usable provider at the latest decision, whether it took tasks, and if it worked."""
        self._stakes: defaultdict[ProviderKind, set[LogicalNodeId]] = defaultdict(set)
        """The tasks that are bound for each provider, or have tried it without success."""
        self._queued: dict[Targets, dict[LogicalNodeId, None]] = {}

    @property
    def queued(self) -> QueuedFailovers:
        """Return the tasks that fail over and have no attempt, in the order of their arrival."""
        return self._queued

    @property
    def has_work(self) -> bool:
        """Return whether any task may fail over, or waits after having done so."""
        return bool(self._open)

    def note(self, task: ManagedNode) -> None:
        """Take in the present state of a task that the shape wants."""
        name = task.record.logical_node_id
        targets = life_of(task).goes_to if is_failing_over(task) else ()
        self.forget(name)
        for provider in _at_stake(task).union(targets):
            self._stakes[provider].add(name)
        if may_fail_over(task) or awaits_failover(task):
            self._open.add(name)
            self._changed.add(name)
        if awaits_failover(task) and not has_slot(task):
            self._queued.setdefault(targets, {})[name] = None

    def forget(self, name: LogicalNodeId) -> None:
        """Drop a task, as when it must start over."""
        self._open.discard(name)
        self._changed.discard(name)
        for tasks in self._stakes.values():
            tasks.discard(name)
        for targets, queue in [*self._queued.items()]:
            queue.pop(name, None)
            if not queue:
                del self._queued[targets]

    def decide(
        self,
        usable: Sequence[ListedProvider],
        nodes: Mapping[LogicalNodeId, ManagedNode],
        *,
        is_stalled: bool,
    ) -> Iterator[ManagedNode]:
        """Yield the new state of each task that fails over, gains an entry, or stops waiting."""
        terms = [(e.provider, self._takes_more(e), self._history.works(e.provider)) for e in usable]
        due = self._open if is_stalled or terms != self._terms else self._changed
        names = sorted(due, key=lambda name: (len(name), name))
        self._terms = terms
        self._changed = set()
        for name in names:
            task = nodes[name]
            if may_fail_over(task):
                revised = self._after_last_try(task, usable)
            elif is_stalled:
                revised = _called_back(task, life_of(task).goes_to)
            else:
                revised = self._while_waiting(task, usable)
            if revised is not task:
                self.note(revised)  # The next task must see that this one has taken a place.
                yield revised

    def _after_last_try(self, task: ManagedNode, usable: Sequence[ListedProvider]) -> ManagedNode:
        is_blameless = _is_blameless(task, self._history.works)
        willing = [entry for entry in usable if entry.failover or is_blameless]
        targets = self._untried(task, willing)
        return _sent_to(task, targets) if targets else task

    def _while_waiting(self, task: ManagedNode, usable: Sequence[ListedProvider]) -> ManagedNode:
        life = life_of(task)
        further = [e for e in usable if e.failover and e.provider not in life.goes_to]
        if added := self._untried(task, further):
            return replace(task, life=replace(life, goes_to=life.goes_to + added))
        if not any(entry.provider in life.goes_to for entry in usable):
            return _called_back(task, ())
        return task

    def _untried(self, task: ManagedNode, entries: Sequence[ListedProvider]) -> Targets:
        tried = tried_providers(task)
        return tuple(e.provider for e in entries if e.provider not in tried and self._takes_more(e))

    def _takes_more(self, entry: ListedProvider) -> bool:
        if self._history.has_success(entry.provider):
            return True
        return entry.failover and len(self._stakes[entry.provider]) < STRIKES
