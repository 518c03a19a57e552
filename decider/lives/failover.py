"""Sends a task that has no try left to the entries of its list on which it has not failed.

There it gets all its tries again.  Which entries take it?

- One with `failover` takes any such task.  Until its first success it takes only `STRIKES`, which
  keeps a typo cheap.  The other tasks count as failed, and revive on that success.
- Any other takes it only if the entry has had a success, and the task's command has failed only on
  providers that do not seem to work.  So a command that fails everywhere is sent nowhere.

A task that waits for those entries in vain gets one last try anywhere, so that the job ends.  A job
with a single try, or one that exits with a final code, never runs again.

Stricter rules lost tasks in simulation: fewer tries after the move, one task instead of three at
an unproven provider, and a probe of every paused provider.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from cluster_reconciler.decider import tries
from cluster_reconciler.decider.life import JobResult
from cluster_reconciler.decider.lives.backlog import QueuedFailovers, Targets
from cluster_reconciler.decider.lives.entries import lacks_machine
from cluster_reconciler.decider.lives.failing_providers import (
    ProviderHistory,
    has_confirmed_success,
    has_failed_by_itself,
    has_final_exit,
    with_failure_on_provider,
)
from cluster_reconciler.decider.lives.groups import may_fetch_new_checkpoint
from cluster_reconciler.decider.lives.hosts import STRIKES
from cluster_reconciler.decider.lives.results import lacking_outputs_text
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import (
    Backlog,
    ClusterState,
    ManagedNode,
    ProviderFaults,
    TrackRecord,
    counts_against_parallel,
    life_of,
    lifecycle_of,
)
from cluster_reconciler.messages import LogicalNodeId, ProviderKind
from cluster_reconciler.messages.group import ListedProvider
from cluster_reconciler.messages.provider_lists import FailoverStatus

# -- one task -------------------------------------------------------------------------------------


def may_fail_over(task: ManagedNode) -> bool:
    """Return whether the task has used up its tries, and is safe to repeat on another provider."""
    life = life_of(task)
    if life.may_run or life.end is None or lifecycle_of(task).tries == 1 or has_final_exit(task):
        return False
    if life.lacks:
        return True
    may_get_try_back = life.may_get_free_retry and may_fetch_new_checkpoint(task, life)
    return tries.has_no_tries_left(task, life) and not may_get_try_back


def is_failing_over(task: ManagedNode) -> bool:
    """Return whether the task was sent to other providers after failing, and is unfinished."""
    life = life_of(task)
    if not life.goes_to or life.outcome is JobResult.FAILED:
        return False
    return not (has_confirmed_success(task) or may_fail_over(task))


def tried_providers(task: ManagedNode) -> set[ProviderKind]:
    """Return the providers on which the task has failed, or which gave it no machine in time."""
    life = life_of(task)
    tried = {ProviderKind(setback.host) for setback in life.provider_setbacks}
    if life.outcome is JobResult.FAILED or may_fail_over(task):
        # Add the current provider explicitly.  It is missing from the task's recorded failures if
        # the task failed by losing its machine.
        tried.add(task.record.desired.provider)
    return tried.union(life.waited_in_vain)


def _providers_counting_failover(task: ManagedNode) -> set[ProviderKind]:
    """Return the providers at which this task counts against the limit on failovers.

    A provider accepts only a few (`STRIKES`) tasks that failed elsewhere, until a task succeeds
    there or the user resumes the provider.
    """
    life = life_of(task)
    here = task.record.desired.provider
    has_setback = any(setback.host == here for setback in life.provider_setbacks)
    would_have_one = bool(life.lacks) or (has_failed_by_itself(life) and not has_final_exit(task))
    if would_have_one and not has_setback:
        return tried_providers(task) - {here}
    return tried_providers(task)


def _failed_only_on_suspect_providers(task: ManagedNode, works: Callable[[str], bool]) -> bool:
    """Return whether the task's command has failed only on providers that do not seem to work."""
    life = life_of(task)
    failed_on = {task.record.desired.provider, *(one.host for one in life.provider_setbacks)}
    return has_failed_by_itself(life) and not any(map(works, failed_on))


def awaits_failover(task: ManagedNode) -> bool:
    """Return whether the task is moving to another provider after failing, and has no machine."""
    if not is_failing_over(task) or life_of(task).has_succeeded:
        return False
    return not counts_against_parallel(task) or lacks_machine(task)


def _fail_over(task: ManagedNode, targets: Targets) -> ManagedNode:
    """Return the failed task with its tries renewed, and restricted to the providers `targets`."""
    life = life_of(task)
    assert life.end is not None, f"{task.record.logical_node_id}: fails over without an end"
    end = life.end
    if all(setback.host != task.record.desired.provider for setback in life.provider_setbacks):
        # Record a failure on this provider, so that the task is not sent back here.  A task that
        # failed by losing its machine has no such record yet.
        life = with_failure_on_provider(task)
    if life.lacks:
        end = replace(end, result=JobResult.FAILED, reason=lacking_outputs_text(life))
    revived = replace(
        tries.renew_tries(life),
        end=end,
        lacks=(),
        result=None,
        verdict="",
        next_at=None,
        leaves=True,
        goes_to=targets,
    )
    return replace(task, life=revived)


def _cancel_failover(task: ManagedNode, in_vain: Targets) -> ManagedNode:
    """Return the task with its failover cancelled, and one last try on any provider.

    `in_vain` lists the providers that gave it no machine.  It never fails over to those again.
    """
    life = tries.with_one_try_left(task, life_of(task))
    return replace(
        task, life=replace(life, goes_to=(), waited_in_vain=life.waited_in_vain + in_vain)
    )


# -- the status shown to the user ------------------------------------------------------------------


def failover_status(
    task: ManagedNode, state: ClusterState, desired: ExpandedShape
) -> FailoverStatus | None:
    """Describe where a task has used up its tries, and which providers may take it next.

    Return None if the task has no list of providers, has succeeded, or never ran out of tries.
    """
    life = life_of(task)
    group = task.record.group_id
    entries = desired.provider_lists.get(group)
    has_failed = life.outcome is JobResult.FAILED
    if entries is None or not (has_failed or life.goes_to or life.waited_in_vain):
        return None
    if has_confirmed_success(task) and not has_failed:
        return None
    places = [ProviderKind(setback.host) for setback in life.provider_setbacks]
    if has_failed:
        places.append(task.record.desired.provider)
    failed_on = tuple(name for name in dict.fromkeys(places) if name in entries)
    if not (has_failed and may_fail_over(task)):
        return FailoverStatus(failed_on, awaits=life.goes_to if awaits_failover(task) else ())
    return _describe_retry_options(task, failed_on, state, desired)


def _describe_retry_options(
    task: ManagedNode, failed_on: Targets, state: ClusterState, desired: ExpandedShape
) -> FailoverStatus:
    """Describe what would let a failed task run again, such as `failover` on another provider."""
    group = task.record.group_id
    records = defaultdict(TrackRecord, state.backlogs.get(group, Backlog()).records)
    ruled_out = tried_providers(task).union(desired.out_of_budget)
    untried = [
        entry
        for entry in desired.lives[group].providers
        if entry.provider not in ruled_out and not records[entry.provider].is_unusable
    ]
    is_blameless = _failed_only_on_suspect_providers(
        task, lambda name: records[ProviderKind(name)].is_provider_working
    )
    willing = [entry.provider for entry in untried if entry.failover or is_blameless]
    revives_on = tuple(name for name in willing if not records[name].has_success)
    # We will suggest `failover = true` for the providers in `helpful`.  A provider on which tasks
    # have only failed is not worth suggesting.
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


class FailoverTracker:
    """Tracks the failed tasks of one job, and chooses other providers on which to retry them.

    A planning cycle examines only the tasks that have changed.  It examines all of them if there is
    a change in which providers accept failed tasks.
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
    def queued_tasks(self) -> QueuedFailovers:
        """Return the tasks that are failing over and have yet to ask for a machine."""
        return self._queued

    @property
    def has_pending_failover(self) -> bool:
        """Return whether a failed task may move to another provider, or awaits a machine there."""
        return bool(self._open)

    def track_task_failover(self, task: ManagedNode) -> None:
        """Record whether the task may fail over or is doing so, and which providers it tried."""
        name = task.record.logical_node_id
        targets = life_of(task).goes_to if is_failing_over(task) else ()
        self.forget_task(name)
        for provider in _providers_counting_failover(task).union(targets):
            self._stakes[provider].add(name)
        if may_fail_over(task) or awaits_failover(task):
            self._open.add(name)
            self._changed.add(name)
        if awaits_failover(task) and not counts_against_parallel(task):
            self._queued.setdefault(targets, {})[name] = None

    def forget_task(self, name: LogicalNodeId) -> None:
        """Stop tracking a task for failover, for example because the user has restarted it."""
        self._open.discard(name)
        self._changed.discard(name)
        for tasks in self._stakes.values():
            tasks.discard(name)
        for targets, queue in [*self._queued.items()]:
            queue.pop(name, None)
            if not queue:
                del self._queued[targets]

    def choose_failovers(
        self,
        usable: Sequence[ListedProvider],
        nodes: Mapping[LogicalNodeId, ManagedNode],
        faults: ProviderFaults,
        *,
        is_stalled: bool,
    ) -> Iterator[ManagedNode]:
        """Choose other providers for the failed tasks, and yield each task that has changed.

        A task that is already waiting may get further providers.  With `is_stalled`, its failover
        is cancelled instead.
        """

        def is_provider_working(provider: str) -> bool:
            """Return whether a task has succeeded there, and tasks do not keep failing there."""
            return self._history.is_provider_working(provider, faults)

        terms = [
            (e.provider, self._accepts_more_failovers(e), is_provider_working(e.provider))
            for e in usable
        ]
        due = self._open if is_stalled or terms != self._terms else self._changed
        names = sorted(due, key=lambda name: (len(name), name))
        self._terms = terms
        self._changed = set()
        for name in names:
            task = nodes[name]
            if may_fail_over(task):
                revised = self._fail_over_if_possible(task, usable, is_provider_working)
            elif is_stalled:
                revised = _cancel_failover(task, life_of(task).goes_to)
            else:
                revised = self._update_failover_targets(task, usable)
            if revised is not task:
                # Record the change now, so that the next task in this loop sees up-to-date counts
                # of failovers per provider.
                self.track_task_failover(revised)
                yield revised

    def _fail_over_if_possible(
        self, task: ManagedNode, usable: Sequence[ListedProvider], works: Callable[[str], bool]
    ) -> ManagedNode:
        """Return the failed task set to retry on other providers, or unchanged if none takes it.

        A provider needs the option `failover`, unless the task failed only on providers that seem
        broken, according to `works`.
        """
        is_blameless = _failed_only_on_suspect_providers(task, works)
        willing = [entry for entry in usable if entry.failover or is_blameless]
        targets = self._untried_providers(task, willing)
        return _fail_over(task, targets) if targets else task

    def _update_failover_targets(
        self, task: ManagedNode, usable: Sequence[ListedProvider]
    ) -> ManagedNode:
        """Add newly usable providers to a task's failover, or cancel it if none is left."""
        life = life_of(task)
        further = [e for e in usable if e.failover and e.provider not in life.goes_to]
        if added := self._untried_providers(task, further):
            return replace(task, life=replace(life, goes_to=life.goes_to + added))
        if not any(entry.provider in life.goes_to for entry in usable):
            return _cancel_failover(task, ())
        return task

    def _untried_providers(self, task: ManagedNode, entries: Sequence[ListedProvider]) -> Targets:
        """Return the providers in `entries` that the task has not tried, and may fail over to."""
        tried = tried_providers(task)
        return tuple(
            e.provider
            for e in entries
            if e.provider not in tried and self._accepts_more_failovers(e)
        )

    def _accepts_more_failovers(self, entry: ListedProvider) -> bool:
        """Return whether the provider may take another task that has failed elsewhere.

        It may if a task has succeeded there.  Otherwise it needs the option `failover`, and takes
        at most `STRIKES` such tasks.
        """
        if self._history.has_success(entry.provider):
            return True
        return entry.failover and len(self._stakes[entry.provider]) < STRIKES
