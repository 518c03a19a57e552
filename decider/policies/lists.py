"""Says where the tasks of jobs that list providers go next, in `ClusterState.backlogs`.

The rules are in `lives/backlog.py` and `lives/failing_providers.py`.
"""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from cluster_reconciler.decider.consequences import fold_fairly
from cluster_reconciler.decider.lives.backlog import advance, with_answer
from cluster_reconciler.decider.lives.failing_providers import (
    ProviderJudge,
    may_be_evidence,
    with_provider_setback,
    without_setbacks_on,
)
from cluster_reconciler.decider.lives.results import is_current
from cluster_reconciler.decider.notices import (
    PolicyNotice,
    ProviderCleared,
    ProviderLeft,
    ProviderSetAside,
    TriesRefunded,
)
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.revision import UNCHANGED, NodeRevision, Revision, Situation
from cluster_reconciler.decider.state import (
    Availability,
    Backlog,
    ClusterState,
    ManagedNode,
    life_of,
)
from cluster_reconciler.messages import NodeGroupId, NodeObservation, ProviderKind
from cluster_reconciler.messages.money import RENTALS_MAX


class ListPolicy:
    """Tracks the providers of each job that lists several."""

    def __init__(self) -> None:
        self._desired: ExpandedShape | None = None
        """The shape for which the judges were made, or None if they must be made anew."""
        self._judges: dict[NodeGroupId, ProviderJudge] = {}

    # -- between cycles ---------------------------------------------------------------------------

    def fold(self, situation: Situation, task: ManagedNode, news: NodeObservation) -> ManagedNode:
        """Return the task with `news` folded in, and note what that says about its provider."""
        if task.failed_rentals >= RENTALS_MAX - 1 and _has_alternative(task, situation.state):
            # One more unusable machine would fail the task, so its provider takes the blame.
            excused = fold_fairly(situation, replace(task, failed_rentals=0), news)
            if excused.failed_rentals:
                self._judges[task.record.group_id].unusable.add(task.record.desired.provider)
                return replace(excused, failed_rentals=0)
        return with_provider_setback(task, with_answer(fold_fairly(situation, task, news), news))

    def note(self, old: ManagedNode, new: ManagedNode, desired: ExpandedShape) -> None:
        """Update the providers' failures and successes after a node has changed."""
        judge = self._judges.get(new.record.group_id)
        if judge is not None and may_be_evidence(old, new) and is_current(new, desired):
            judge.note(old, new)

    def resume(self, situation: Situation, providers: Collection[str]) -> Revision:
        """Forget the failures on these providers."""
        if not providers:
            return UNCHANGED
        for judge in self._judges.values():
            judge.unusable.difference_update(providers)
        self._desired = None
        tasks = situation.state.nodes.values()
        return Revision(nodes=[NodeRevision(without_setbacks_on(t, providers)) for t in tasks])

    # -- around the plan --------------------------------------------------------------------------

    def refund_tries(self, situation: Situation) -> Revision:
        """Give tries back to the tasks that have used them up on providers that do not work."""
        state = situation.state
        desired = situation.desired
        if not (desired.provider_lists or desired.shape.former or state.backlogs):
            return UNCHANGED
        is_same_shape = desired is self._desired or desired.added_since(self._desired)
        if not is_same_shape:
            # Tries are also owed if removing the broken provider has left the job with only one.
            jobs = dict.fromkeys((*desired.provider_lists, *desired.shape.former))
            self._judges = {name: self._new_judge(name, state, desired) for name in jobs}
        self._desired = desired
        refunded = []
        for judge in self._judges.values():
            for task in judge.refunds(state.nodes, desired.nodes):
                was = life_of(state.nodes[task.record.logical_node_id])
                refunded.append(NodeRevision(task, TriesRefunded(was, life_of(task))))
        return Revision(nodes=refunded) if refunded else UNCHANGED

    def _new_judge(
        self, name: NodeGroupId, state: ClusterState, desired: ExpandedShape
    ) -> ProviderJudge:
        """Judge a job anew, without the tasks that the user has changed or restarted."""
        nodes = filter(None, map(state.nodes.get, desired.members[name]))
        tasks = [task for task in nodes if is_current(task, desired)]
        earlier = self._judges.get(name)
        return ProviderJudge(tasks, earlier.unusable if earlier else ())

    def find_room(self, situation: Situation) -> Revision:
        """Find the providers of each job's next attempts, and move the tasks that wait in vain."""
        state = situation.state
        desired = situation.desired
        if not (desired.provider_lists or state.backlogs):
            return UNCHANGED
        groups = situation.groups()
        backlogs = {}
        notices: list[PolicyNotice] = []
        leaving: list[NodeRevision] = []
        moments = []
        for name in desired.provider_lists:
            judge = self._judges[name]
            old = state.backlogs.get(name) or Backlog()
            judged = replace(
                old,
                failing=judge.failing(),
                doubted=judge.doubted(),
                suspect=judge.suspect(desired.nodes),
            )
            step = advance(judged, name, groups, state, desired, situation.now)
            backlogs[name] = step.backlog
            notices += _changed_verdicts(name, old, step.backlog, judge)
            leaving += (_leaving(task, step.backlog) for task in step.leaving)
            if step.wake_at is not None:
                moments.append(step.wake_at)
        return Revision(
            state=replace(state, backlogs=backlogs),
            notices=notices,
            nodes=leaving,
            wake_at=min(moments, default=None),
        )

    def forget_room(self, situation: Situation) -> Revision:
        """Drop the room, which the plan has used.  A later plan from this state must look again."""
        state = situation.state
        if not state.backlogs:
            return UNCHANGED
        backlogs = {name: replace(backlog, room=None) for name, backlog in state.backlogs.items()}
        return Revision(state=replace(state, backlogs=backlogs))


def _has_alternative(task: ManagedNode, state: ClusterState) -> bool:
    """Return whether another provider than the task's own may still work."""
    backlog = state.backlogs.get(task.record.group_id, Backlog())
    others = backlog.entries.keys() - backlog.failing - {task.record.desired.provider}
    return any(backlog.entries[p].availability is not Availability.BUDGET_SPENT for p in others)


def _leaving(task: ManagedNode, backlog: Backlog) -> NodeRevision:
    provider = task.record.desired.provider
    return NodeRevision(task, ProviderLeft(provider, backlog.entries[provider].availability))


def _changed_verdicts(
    group: NodeGroupId, old: Backlog, new: Backlog, judge: ProviderJudge
) -> Iterator[PolicyNotice]:
    """Yield a notice for each provider that has just been set aside, or taken back."""
    if not (old.failing or new.failing):
        return
    for provider in new.entries:
        was_set_aside = _is_set_aside(provider, old)
        if _is_set_aside(provider, new) and not was_set_aside:
            yield ProviderSetAside(provider, group, frozenset(judge.witnesses(provider)))
        elif was_set_aside and provider not in new.failing:
            yield ProviderCleared(provider, group)


def _is_set_aside(provider: ProviderKind, backlog: Backlog) -> bool:
    if provider not in backlog.failing or provider not in backlog.entries:
        return False
    return backlog.entries[provider].availability is Availability.FAILING
