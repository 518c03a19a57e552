"""Updates `ClusterState.backlogs`, which says where the tasks of jobs that list providers go next.

The rules are in `decider/lives/backlog.py` and `decider/lives/failing_providers.py`.
"""

from collections.abc import Callable, Collection
from datetime import datetime

from msgspec.structs import replace

from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.reports.provider_changes import (
    news_of_providers,
    why_moved,
    why_refunded,
)
from cluster_reconciler.decider import ClusterState, ExpandedShape, ManagedNode
from cluster_reconciler.decider.lives.backlog import advance, with_answer
from cluster_reconciler.decider.lives.failing_providers import (
    ProviderJudge,
    may_be_evidence,
    with_provider_setback,
    without_setbacks_on,
)
from cluster_reconciler.decider.lives.groups import Groups
from cluster_reconciler.decider.lives.results import is_current
from cluster_reconciler.decider.state import Availability, Backlog
from cluster_reconciler.messages import NodeGroupId, NodeObservation
from cluster_reconciler.messages.money import RENTALS_MAX

Revision = tuple[ManagedNode, str]
"""The new state of a task for the driver to store, and an explanation for the user."""


class Backlogs:
    """Tracks the providers of each job that lists several."""

    def __init__(self, report: Callable[[EventKind, str], None]) -> None:
        self._report = report
        self._desired: ExpandedShape | None = None
        """The shape for which the judges were made."""
        self._judges: dict[NodeGroupId, ProviderJudge] = {}
        self._must_judge_anew = False
        self._moments: list[datetime] = []

    def fold(
        self,
        task: ManagedNode,
        news: NodeObservation,
        state: ClusterState,
        fold: Callable[[ManagedNode, NodeObservation], ManagedNode],
    ) -> ManagedNode:
        """Apply `news` to a task with `fold`, and note what it says about the task's provider."""
        if task.failed_rentals >= RENTALS_MAX - 1 and self._has_alternative(task, state):
            # One more unusable machine would fail the task, so its provider takes the blame.
            excused = fold(replace(task, failed_rentals=0), news)
            if excused.failed_rentals:
                self._judges[task.record.group_id].unusable.add(task.record.desired.provider)
                return replace(excused, failed_rentals=0)
        return with_provider_setback(task, with_answer(fold(task, news), news))

    def _has_alternative(self, task: ManagedNode, state: ClusterState) -> bool:
        """Return whether another provider than the task's own may still work."""
        backlog = state.backlogs.get(task.record.group_id, Backlog())
        others = backlog.entries.keys() - backlog.failing - {task.record.desired.provider}
        return any(backlog.entries[p].availability is not Availability.BUDGET_SPENT for p in others)

    def note(self, old: ManagedNode, new: ManagedNode, desired: ExpandedShape) -> None:
        """Take in a change of a node.  The driver must call this for each one."""
        judge = self._judges.get(new.record.group_id)
        if judge is not None and may_be_evidence(old, new) and is_current(new, desired):
            judge.note(old, new)

    def resumed(self, providers: Collection[str], state: ClusterState) -> list[ManagedNode]:
        """Forget the failures on these providers.  Return the nodes for the driver to store."""
        if not providers:
            return []
        for judge in self._judges.values():
            judge.unusable.difference_update(providers)
        self._must_judge_anew = True
        return [without_setbacks_on(node, providers) for node in state.nodes.values()]

    def refunds(self, state: ClusterState, desired: ExpandedShape) -> list[Revision]:
        """Return the tasks that get tries back.  The driver must call this before `advance`."""
        is_same_shape = desired is self._desired or desired.added_since(self._desired)
        if self._must_judge_anew or not is_same_shape:
            # Tries are also owed if removing the broken provider has left the job with only one.
            jobs = dict.fromkeys((*desired.provider_lists, *desired.shape.former))
            self._judges = {name: self._new_judge(name, state, desired) for name in jobs}
        self._desired = desired
        self._must_judge_anew = False
        return [
            (task, why_refunded(state.nodes[task.record.logical_node_id], task))
            for judge in self._judges.values()
            for task in judge.refunds(state.nodes, desired.nodes)
        ]

    def _new_judge(
        self, name: NodeGroupId, state: ClusterState, desired: ExpandedShape
    ) -> ProviderJudge:
        """Judge a job anew, without the tasks that the user has changed or restarted."""
        nodes = filter(None, map(state.nodes.get, desired.members[name]))
        tasks = [task for task in nodes if is_current(task, desired)]
        earlier = self._judges.get(name)
        return ProviderJudge(tasks, earlier.unusable if earlier else ())

    def advance(
        self, state: ClusterState, desired: ExpandedShape, groups: Groups, now: datetime
    ) -> tuple[dict[NodeGroupId, Backlog], list[Revision]]:
        """Return the backlogs for the next plan, and the tasks that leave their providers."""
        backlogs: dict[NodeGroupId, Backlog] = {}
        leaving: list[Revision] = []
        self._moments = []
        for name in desired.provider_lists:
            judge = self._judges[name]
            old = state.backlogs.get(name) or Backlog()
            judged = replace(
                old,
                failing=judge.failing(),
                doubted=judge.doubted(),
                suspect=judge.suspect(desired.nodes),
            )
            step = advance(judged, name, groups, state, desired, now)
            backlogs[name] = step.backlog
            leaving += [(task, why_moved(task, step.backlog)) for task in step.leaving]
            if step.wake_at is not None:
                self._moments.append(step.wake_at)
            for kind, text in news_of_providers(name, old, step.backlog, judge):
                self._report(kind, text)
        return backlogs, leaving

    def wake_at(self, other: datetime | None) -> datetime | None:
        """Return the next time at which a backlog may change, or `other` if that is earlier."""
        if not self._moments:
            return other
        return min(filter(None, (*self._moments, other)))
