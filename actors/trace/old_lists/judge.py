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

from cluster_reconciler.decider.folding.lives import HOST_FAULTS, with_setback
from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.lives.entries import lacks_machine
from cluster_reconciler.decider.lives.hosts import STRIKES, Judge
from cluster_reconciler.decider.state import ManagedNode, life_of, lifecycle_of
from cluster_reconciler.messages import EndCause, LogicalNodeId, ProviderKind


def with_provider_setback(old: ManagedNode, new: ManagedNode) -> ManagedNode:
    """Return `new` with a failure noted for its provider, if the task has just lost a try."""
    life = life_of(new)
    end = life.end
    if end is None or life.tries <= life_of(old).tries:
        return new
    if end.is_last or end.cause not in HOST_FAULTS:
        return new
    is_own_exit = end.cause is EndCause.EXIT and not life.is_setup
    if is_own_exit and end.exit_code in lifecycle_of(new).final_exit_codes:
        return replace(new, life=replace(life, provider_setbacks=()))  # No try may follow.
    setbacks = with_setback(_evidence(new), end.at).setbacks
    return replace(new, life=replace(life, provider_setbacks=setbacks))


def may_be_evidence(old: ManagedNode, new: ManagedNode) -> bool:
    """Return whether this change of a task may show that its provider works or is broken."""
    was = life_of(old)
    now = life_of(new)
    has_failed_before = was.returned or now.returned or now.provider_setbacks
    if has_failed_before:
        return True
    return was.began_at != now.began_at or was.has_succeeded != now.has_succeeded


def _evidence(task: ManagedNode) -> Life:
    """Return the task's life as it would be if each provider were one host."""
    life = life_of(task)
    host = task.record.desired.provider if life.began_at else ""
    return replace(life, host=host, setbacks=life.provider_setbacks)


class ProviderJudge:
    """Watches on which providers the tasks of one job fail and succeed."""

    def __init__(self, tasks: Collection[ManagedNode], unusable: Iterable[ProviderKind]) -> None:
        self.unusable = {*unusable}
        """The providers that have given a task too many unusable machines."""
        self._judge = Judge({task.record.logical_node_id: _evidence(task) for task in tasks})
        self._refunded: dict[LogicalNodeId, Life] = {}
        """The tasks that have been given another try, and have no machine for it yet."""
        self._proven: set[str] = set()
        self._successes: list[datetime] = []
        self._failed_at: dict[LogicalNodeId, datetime] = {}
        """The time of failure of each task that is allowed only one try."""
        for task in tasks:
            self._note_refund(task)
            self._note_end(task)

    def note(self, old: ManagedNode, new: ManagedNode) -> None:
        """Update the providers' failures and successes after a task has changed."""
        name = new.record.logical_node_id
        self._judge.note(name, _evidence(old), _evidence(new))
        self._judge.due.add(name)
        self._note_refund(new)
        if not life_of(old).has_succeeded:
            self._note_end(new)
        if life_of(new).has_succeeded and not life_of(old).has_succeeded:
            self.unusable.discard(new.record.desired.provider)

    def _note_refund(self, task: ManagedNode) -> None:
        life = life_of(task)
        if life.returned and life.result is None and (life.leaves or lacks_machine(task)):
            self._refunded[task.record.logical_node_id] = _evidence(task)
        else:
            self._refunded.pop(task.record.logical_node_id, None)

    def _note_end(self, task: ManagedNode) -> None:
        life = life_of(task)
        if life.end is not None and life.has_succeeded:
            self._proven.add(task.record.desired.provider)
            insort(self._successes, life.end.at)
        elif life.provider_setbacks and lifecycle_of(task).tries == 1:
            self._failed_at[task.record.logical_node_id] = life.provider_setbacks[-1].at

    def _has_second_chance(self, provider: str) -> bool:
        """Return whether a provider that has worked before is tried again in spite of its failures.

        A task with one try never shows elsewhere that its own values were at fault.  But the next
        success shows that the sweep is past such rows, so only a failure after that is final.
        """
        tasks = self._judge.witnesses(provider)
        failures = sorted(self._failed_at[task] for task in tasks if task in self._failed_at)
        if provider not in self._proven or len(failures) < STRIKES:
            return False
        following = bisect(self._successes, failures[STRIKES - 1])
        return following < len(self._successes) and failures[-1] < self._successes[following]

    def _blamed(self, names: Iterable[str]) -> frozenset[ProviderKind]:
        return frozenset(ProviderKind(name) for name in names if not self._has_second_chance(name))

    def refunds(
        self, nodes: Mapping[LogicalNodeId, ManagedNode], wanted: Collection[LogicalNodeId]
    ) -> Iterator[ManagedNode]:
        """Yield the new state of each task that gets tries back, to use on another provider."""
        due = sorted(name for name in self._judge.due if name in wanted)
        self._judge.due.clear()
        for task in filter(None, map(nodes.get, due)):
            life = life_of(task)
            if revised := self._judge.revised(task, _evidence(task), obeys_zero_retries=True):
                yield replace(task, life=replace(revised, host=life.host, setbacks=life.setbacks))

    def failing(self) -> frozenset[ProviderKind]:
        """Return the providers that should get no more tasks."""
        return self._blamed(self._judge.standings()) | self.unusable

    def doubted(self) -> frozenset[ProviderKind]:
        """Return the providers that would be `failing` if another were known to work."""
        return self._blamed(self._judge.doubted())

    def suspect(self, wanted: Collection[LogicalNodeId]) -> frozenset[ProviderKind]:
        """Return the providers to avoid while a task that failed there waits to try elsewhere."""
        lives = (life for name, life in self._refunded.items() if name in wanted)
        names = (name for life in lives for name in self._judge.suspect_hosts(life))
        return frozenset(map(ProviderKind, names))

    def witnesses(self, provider: ProviderKind) -> Collection[LogicalNodeId]:
        """Return the tasks whose failures make `provider` `failing`, or none if it is unusable."""
        return () if provider in self.unusable else self._judge.witnesses(provider)
