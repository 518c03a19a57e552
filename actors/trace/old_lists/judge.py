"""Finds the providers in a job's list that do not work, and keeps them from failing its tasks.

A broken provider is always free, so it would take the whole queue.  It shows in one of two ways:

- Commands or setups fail there.  The rules of `hosts.py` judge that, with each provider taken as
  one host, and refund the tries.  The evidence is in the tasks' lives, so it survives a takeover.
- A task gets `RENTALS_MAX` unusable machines in a row.  With one provider that fails the task.
  Here it sets the provider aside instead, unless no other is left.

A success on the provider clears it of both, and so do an edit of its settings and `hosts resume`.
"""

from bisect import bisect, insort
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.decider.folding.lives import HOST_FAULTS, with_host_failure
from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.lives.entries import lacks_machine
from cluster_reconciler.decider.lives.hosts import STRIKES, FaultyHostDetector
from cluster_reconciler.decider.state import ManagedNode, life_of, lifecycle_of
from cluster_reconciler.messages import EndCause, LogicalNodeId, ProviderKind


def with_provider_failure(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Return `new` with a failure recorded against its provider, if a try has just failed."""
    life = life_of(new)
    end = life.end
    if end is None or life.tries <= life_of(old).tries:
        return new
    if end.is_last or end.cause not in HOST_FAULTS:
        return new
    is_own_exit = end.cause is EndCause.EXIT and not life.is_setup
    if is_own_exit and end.exit_code in lifecycle_of(new).final_exit_codes:
        # This exit code forbids a retry, so forget on which providers the task has failed.
        # Otherwise the task could get new tries if one of those providers later proves to be
        # broken.
        return replace(new, life=replace(life, provider_setbacks=()))
    setbacks = with_host_failure(_life_with_provider_as_host(new), end.at).setbacks
    return replace(new, life=replace(life, provider_setbacks=setbacks))


def is_evidence_about_provider(old: ManagedNode, new: ManagedNode) -> bool:
    """Return whether this change of a task may show that its provider works or is broken."""
    was = life_of(old)
    now = life_of(new)
    has_failed_before = was.returned or now.returned or now.provider_setbacks
    if has_failed_before:
        return True
    return was.began_at != now.began_at or was.has_succeeded != now.has_succeeded


def _life_with_provider_as_host(task: ManagedNode) -> Life:
    """Return the task's command state with the provider's name in the `host` field.

    This lets `FaultyHostDetector` detect faulty providers as if they were hosts.
    """
    life = life_of(task)
    host = task.record.desired.provider if life.began_at else ""
    return replace(life, host=host, setbacks=life.provider_setbacks)


class FaultyProviderDetector:
    """Detects broken providers from where the tasks of one job fail and succeed."""

    def __init__(self, tasks: Collection[ManagedNode], unusable: Iterable[ProviderKind]) -> None:
        self.unusable = {*unusable}
        """The providers that have given a task too many unusable machines."""
        self._judge = FaultyHostDetector(
            {task.record.logical_node_id: _life_with_provider_as_host(task) for task in tasks}
        )
        self._refunded: dict[LogicalNodeId, Life] = {}
        """The tasks that have been given another try, and have no machine for it yet."""
        self._proven: set[str] = set()
        self._successes: list[datetime] = []
        self._failed_at: dict[LogicalNodeId, datetime] = {}
        """The time of failure of each task that is allowed only one try."""
        for task in tasks:
            self._track_refunded_task(task)
            self._record_task_end(task)

    def record_task_change(self, old: ManagedNode, new: ManagedNode) -> None:
        """Update the providers' failures and successes after a task has changed."""
        name = new.record.logical_node_id
        self._judge.record_job_change(
            name, _life_with_provider_as_host(old), _life_with_provider_as_host(new)
        )
        self._judge.due.add(name)
        self._track_refunded_task(new)
        if not life_of(old).has_succeeded:
            self._record_task_end(new)
        if life_of(new).has_succeeded and not life_of(old).has_succeeded:
            self.unusable.discard(new.record.desired.provider)

    def _track_refunded_task(self, task: ManagedNode) -> None:
        """Record whether the task needs a machine to repeat a try that was refunded.

        A refunded try failed because of its provider, so it does not count against `retries`.
        """
        life = life_of(task)
        if life.returned and life.result is None and (life.leaves or lacks_machine(task)):
            self._refunded[task.record.logical_node_id] = _life_with_provider_as_host(task)
        else:
            self._refunded.pop(task.record.logical_node_id, None)

    def _record_task_end(self, task: ManagedNode) -> None:
        """Record where and when the task succeeded, or when it failed if it has no retries."""
        life = life_of(task)
        if life.end is not None and life.has_succeeded:
            self._proven.add(task.record.desired.provider)
            insort(self._successes, life.end.at)
        elif life.provider_setbacks and lifecycle_of(task).tries == 1:
            self._failed_at[task.record.logical_node_id] = life.provider_setbacks[-1].at

    def _has_second_chance(self, provider: str) -> bool:
        """Return whether a provider that has worked before is tried again in spite of its failures.

        A task without retries may have failed because of its own matrix row, and no retry elsewhere
        can show that.  So the provider is used again once any task has succeeded.  If a task fails
        on the provider after that success, the second chance is over.
        """
        tasks = self._judge.jobs_blaming_host(provider)
        failures = sorted(self._failed_at[task] for task in tasks if task in self._failed_at)
        if provider not in self._proven or len(failures) < STRIKES:
            return False
        following = bisect(self._successes, failures[STRIKES - 1])
        return following < len(self._successes) and failures[-1] < self._successes[following]

    def _without_retried_providers(self, names: Iterable[str]) -> frozenset[ProviderKind]:
        """Return the named providers, except those that are tried again despite their failures.

        Such a provider has worked before, and its failures may be the fault of the tasks.
        """
        return frozenset(ProviderKind(name) for name in names if not self._has_second_chance(name))

    def refund_provider_failures(
        self, nodes: Mapping[LogicalNodeId, ManagedNode], wanted: Collection[LogicalNodeId]
    ) -> Iterator[ManagedNode]:
        """Yield updated tasks whose failures on broken providers no longer count as tries."""
        due = sorted(name for name in self._judge.due if name in wanted)
        self._judge.due.clear()
        for task in filter(None, map(nodes.get, due)):
            life = life_of(task)
            if revised := self._judge.refund_tries(
                task, _life_with_provider_as_host(task), obeys_zero_retries=True
            ):
                yield replace(task, life=replace(revised, host=life.host, setbacks=life.setbacks))

    def failing_providers(self) -> frozenset[ProviderKind]:
        """Return the providers that seem broken, judging by failed tasks or unusable machines."""
        return self._without_retried_providers(self._judge.faulty_hosts()) | self.unusable

    def providers_with_task_failures(self) -> frozenset[ProviderKind]:
        """Return the providers on which tasks keep failing, even if the tasks may be at fault."""
        return self._without_retried_providers(self._judge.failing_hosts())

    def providers_avoided_until_retry(
        self, wanted: Collection[LogicalNodeId]
    ) -> frozenset[ProviderKind]:
        """Return the providers to avoid for now, because a task failed there and awaits its
        retry.
        """
        lives = (life for name, life in self._refunded.items() if name in wanted)
        names = (name for life in lives for name in self._judge.suspect_hosts(life))
        return frozenset(map(ProviderKind, names))

    def failed_tasks_on(self, provider: ProviderKind) -> Collection[LogicalNodeId]:
        """Return the tasks whose failures count against `provider`.

        The result is empty if the provider is blocked for supplying unusable machines.
        """
        return () if provider in self.unusable else self._judge.jobs_blaming_host(provider)
