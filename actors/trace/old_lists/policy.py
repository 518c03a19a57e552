"""Joins the judge and the survey of 0.7.0 into the `ListRules` of a replay."""

from collections.abc import Collection

from msgspec.structs import replace

from cluster_reconciler.actors.trace.old_lists.judge import (
    ProviderJudge,
    may_be_evidence,
    with_provider_setback,
)
from cluster_reconciler.actors.trace.old_lists.survey import Blame, advance
from cluster_reconciler.decider.consequences import fold_fairly
from cluster_reconciler.decider.lives.entries import with_answer
from cluster_reconciler.decider.lives.failing_providers import without_setbacks_on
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


class OldListPolicy:
    """Tracks the providers of each job that lists several."""

    def __init__(self) -> None:
        self._desired: ExpandedShape | None = None
        """The shape for which the judges were made, or None if they must be made anew."""
        self._judges: dict[NodeGroupId, ProviderJudge] = {}
        self._blames: dict[NodeGroupId, Blame] = {}

    # -- between cycles ---------------------------------------------------------------------------

    def fold(self, situation: Situation, task: ManagedNode, news: NodeObservation) -> ManagedNode:
        """Return the task with `news` folded in, and note what that says about its provider."""
        if task.failed_rentals >= RENTALS_MAX - 1 and self._has_alternative(task, situation.state):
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

    def revive_tasks(self, situation: Situation) -> Revision:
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
        blames = {}
        notices: list[PolicyNotice] = []
        leaving: list[NodeRevision] = []
        moments = []
        for name in desired.provider_lists:
            judge = self._judges[name]
            old = state.backlogs.get(name) or Backlog()
            before = self._blames.get(name, Blame())
            judged = replace(
                before,
                failing=judge.failing(),
                doubted=judge.doubted(),
                suspect=judge.suspect(desired.nodes),
            )
            step = advance(judged, name, groups, state, desired, situation.now)
            backlogs[name] = step.backlog
            blames[name] = step.blame
            were_set_aside = _set_aside(old, before)
            for provider in step.backlog.entries:
                if provider in _set_aside(step.backlog, step.blame) - were_set_aside:
                    witnesses = frozenset(judge.witnesses(provider))
                    notices.append(ProviderSetAside(provider, name, witnesses))
                elif provider in were_set_aside - step.blame.failing:
                    notices.append(ProviderCleared(provider, name))
            leaving += (_leaving(task, step.backlog) for task in step.leaving)
            if step.wake_at is not None:
                moments.append(step.wake_at)
        self._blames = blames
        return Revision(
            state=replace(state, backlogs=backlogs),
            notices=notices,
            nodes=leaving,
            wake_at=min(moments, default=None),
        )

    def _has_alternative(self, task: ManagedNode, state: ClusterState) -> bool:
        """Return whether another provider than the task's own may still work."""
        job = task.record.group_id
        entries = state.backlogs.get(job, Backlog()).entries
        failing = self._blames.get(job, Blame()).failing
        others = entries.keys() - failing - {task.record.desired.provider}
        return any(entries[p].availability is not Availability.BUDGET_SPENT for p in others)


def _leaving(task: ManagedNode, backlog: Backlog) -> NodeRevision:
    provider = task.record.desired.provider
    return NodeRevision(task, ProviderLeft(provider, backlog.entries[provider].availability))


def _set_aside(backlog: Backlog, blame: Blame) -> frozenset[ProviderKind]:
    states = backlog.entries.items()
    return blame.failing & {p for p, state in states if state.availability is Availability.FAILING}
