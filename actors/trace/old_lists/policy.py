"""Joins the judge and the survey of 0.7.0 into the `ListRules` of a replay."""

from collections.abc import Collection

from msgspec.structs import replace

from cluster_reconciler.actors.trace.old_lists.judge import (
    FaultyProviderDetector,
    is_evidence_about_provider,
    with_provider_failure,
)
from cluster_reconciler.actors.trace.old_lists.survey import AvoidedProviders, place_waiting_tasks
from cluster_reconciler.decider.lives.entries import with_queue_state
from cluster_reconciler.decider.lives.failing_providers import without_provider_failures
from cluster_reconciler.decider.lives.results import are_results_still_valid
from cluster_reconciler.decider.losses import apply_report_with_try_refund
from cluster_reconciler.decider.notices import (
    PolicyNotice,
    ProviderCleared,
    ProviderLeft,
    ProviderSetAside,
    TriesRefunded,
)
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.revision import (
    UNCHANGED,
    NodeRevision,
    Revision,
    Situation,
    revision_with_node,
)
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
    """Chooses providers for jobs as release 0.7.0 did, so that its traces can be replayed."""

    def __init__(self) -> None:
        self._desired: ExpandedShape | None = None
        """The shape for which the judges were made, or None if they must be made anew."""
        self._judges: dict[NodeGroupId, FaultyProviderDetector] = {}
        self._blames: dict[NodeGroupId, AvoidedProviders] = {}

    # -- between cycles ---------------------------------------------------------------------------

    def apply_observation(
        self, situation: Situation, task: ManagedNode, news: NodeObservation
    ) -> Revision:
        """Update a task for a report such as its command's exit, and note any provider failure."""
        if task.failed_rentals >= RENTALS_MAX - 1 and self._has_other_usable_provider(
            task, situation.state
        ):
            # One more unusable machine would fail the task, although another provider might work.
            # So apply `news` with the count reset to 0.  If the count rises, blame the provider
            # instead of the task.
            excused = apply_report_with_try_refund(situation, replace(task, failed_rentals=0), news)
            if excused.failed_rentals:
                self._judges[task.record.group_id].unusable.add(task.record.desired.provider)
                return revision_with_node(replace(excused, failed_rentals=0))
        folded = with_queue_state(apply_report_with_try_refund(situation, task, news), news)
        return revision_with_node(with_provider_failure(task, folded))

    def record_node_change(
        self, situation: Situation, old: ManagedNode, new: ManagedNode
    ) -> Revision:
        """Update the providers' failures and successes after a node has changed."""
        judge = self._judges.get(new.record.group_id)
        if (
            judge is not None
            and is_evidence_about_provider(old, new)
            and are_results_still_valid(new, situation.desired)
        ):
            judge.record_task_change(old, new)
        return UNCHANGED

    def resume_providers(self, situation: Situation, providers: Collection[str]) -> Revision:
        """Allow these providers to be used again, by forgetting the tasks' failures on them."""
        if not providers:
            return UNCHANGED
        for judge in self._judges.values():
            judge.unusable.difference_update(providers)
        self._desired = None
        tasks = situation.state.nodes.values()
        return Revision(
            nodes=[NodeRevision(without_provider_failures(t, providers)) for t in tasks]
        )

    # -- around the plan --------------------------------------------------------------------------

    def retry_failed_tasks(self, situation: Situation) -> Revision:
        """Let tasks run again by not counting failures on broken providers against `retries`."""
        state = situation.state
        desired = situation.desired
        if not (desired.provider_lists or desired.shape.former or state.backlogs):
            return UNCHANGED
        is_same_shape = desired is self._desired or desired.added_since(self._desired)
        if not is_same_shape:
            # Include the jobs whose lists have lost a provider (`former`).  Tries that failed on a
            # broken provider are refunded even after the user has removed that provider.
            jobs = dict.fromkeys((*desired.provider_lists, *desired.shape.former))
            self._judges = {name: self._build_fault_detector(name, state, desired) for name in jobs}
        self._desired = desired
        refunded = []
        for judge in self._judges.values():
            for task in judge.refund_provider_failures(state.nodes, desired.nodes):
                was = life_of(state.nodes[task.record.logical_node_id])
                refunded.append(NodeRevision(task, TriesRefunded(was, life_of(task))))
        return Revision(nodes=refunded) if refunded else UNCHANGED

    def _build_fault_detector(
        self, name: NodeGroupId, state: ClusterState, desired: ExpandedShape
    ) -> FaultyProviderDetector:
        """Build the object that detects broken providers from the tasks of the job `name`.

        Tasks that have since been edited or restarted are ignored.
        """
        nodes = filter(None, map(state.nodes.get, desired.members[name]))
        tasks = [task for task in nodes if are_results_still_valid(task, desired)]
        earlier = self._judges.get(name)
        return FaultyProviderDetector(tasks, earlier.unusable if earlier else ())

    def place_tasks(self, situation: Situation) -> Revision:
        """Choose the providers of each job's next attempts, and move tasks that get no machine."""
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
            before = self._blames.get(name, AvoidedProviders())
            judged = replace(
                before,
                failing=judge.failing_providers(),
                doubted=judge.providers_with_task_failures(),
                suspect=judge.providers_avoided_until_retry(desired.nodes),
            )
            step = place_waiting_tasks(judged, name, groups, state, desired, situation.now)
            backlogs[name] = step.backlog
            blames[name] = step.blame
            were_set_aside = _blocked_failing_providers(old, before)
            for provider in step.backlog.entries:
                if (
                    provider
                    in _blocked_failing_providers(step.backlog, step.blame) - were_set_aside
                ):
                    witnesses = frozenset(judge.failed_tasks_on(provider))
                    notices.append(ProviderSetAside(provider, name, witnesses))
                elif provider in were_set_aside - step.blame.failing:
                    notices.append(ProviderCleared(provider, name))
            leaving += (_leave_provider_revision(task, step.backlog) for task in step.leaving)
            if step.wake_at is not None:
                moments.append(step.wake_at)
        self._blames = blames
        return Revision(
            state=replace(state, backlogs=backlogs),
            notices=notices,
            nodes=leaving,
            wake_at=min(moments, default=None),
        )

    def _has_other_usable_provider(self, task: ManagedNode, state: ClusterState) -> bool:
        """Return whether another provider than the task's own may still work."""
        job = task.record.group_id
        entries = state.backlogs.get(job, Backlog()).entries
        failing = self._blames.get(job, AvoidedProviders()).failing
        others = entries.keys() - failing - {task.record.desired.provider}
        return any(entries[p].availability is not Availability.BUDGET_SPENT for p in others)


def _leave_provider_revision(task: ManagedNode, backlog: Backlog) -> NodeRevision:
    """Return the change that makes a waiting task leave its provider, with the reason."""
    provider = task.record.desired.provider
    return NodeRevision(task, ProviderLeft(provider, backlog.entries[provider].availability))


def _blocked_failing_providers(
    backlog: Backlog, blame: AvoidedProviders
) -> frozenset[ProviderKind]:
    """Return the providers that seem broken, and that currently get no tasks for that reason."""
    states = backlog.entries.items()
    return blame.failing & {p for p, state in states if state.availability is Availability.FAILING}
