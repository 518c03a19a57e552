"""Applies the rule for leaving to a running cluster, for its status."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain

from msgspec.structs import replace

from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.runs.control.api.leaving import managed_run_power_off_advice
from cluster_reconciler.actors.runs.control.api.reports import Leaving, NodeView, RunStatus
from cluster_reconciler.actors.runs.control.api.short_status import unlisted_tasks
from cluster_reconciler.actors.runs.control.run_dir import pass_waits
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.leaving import words
from cluster_reconciler.actors.runs.manager.leaving.advice import (
    SwitchOffFacts,
    choose_switch_off_advice,
    when_safe_to_switch_off,
)
from cluster_reconciler.actors.runs.manager.leaving.advice_text import switch_off_advice_lines
from cluster_reconciler.actors.runs.manager.leaving.facts import (
    active_nodes_with_progress,
    unattended_behaviour_of,
)
from cluster_reconciler.actors.runs.manager.leaving.words import UnattendedCase
from cluster_reconciler.actors.system.logout import logout_survival_advice
from cluster_reconciler.decider.leaving import (
    NodeProgress,
    UnattendedBehaviour,
    UnattendedFate,
    UnattendedMachineFate,
    fates_of_rented_machines,
    on_machine,
    outlook_if_user_leaves,
    when_safe_to_leave,
)
from cluster_reconciler.decider.state import ManagedNode, disk_survives_power_off
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, RunNodeGroupSpec
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.pools import group_of_pool
from cluster_reconciler.messages.provider_lists import Supply
lazy from cluster_reconciler.executors.kinds import slurm


def switch_off_forecast(
    view: RunStatus, nodes: Sequence[NodeStatus], desired: ShapeFileApplier
) -> Leaving:
    """Return what happens to the run if the user switches their computer off now."""
    if view.run.scheduled:
        obstacle = desired.start_login_node_work() or pass_waits.describe_stalled_waits(
            desired.stalled_waits()
        )
        return managed_run_power_off_advice("Slurm", view.nodes, obstacle)
    logout = logout_survival_advice() if view.run.background else ""
    if is_controller() and not logout:
        return managed_run_power_off_advice(
            "the controller", _without_temporary_waits(view, desired), spend=view.run.spend
        )
    facts = _gather_switch_off_facts(view, nodes, desired, logout)
    advice = choose_switch_off_advice(facts)
    return Leaving(
        when_safe_to_switch_off(advice, facts).name.lower(),
        tuple(switch_off_advice_lines(advice, facts, view)),
        finish=facts.nodes_with_fate(UnattendedFate.FINISHES),
        wait=facts.nodes_with_fate(UnattendedFate.WAITS),
        stopped=facts.nodes_with_fate(UnattendedFate.STOPPED),
        lose_outputs=facts.nodes_losing_outputs(),
        ends_at_logout=bool(logout),
    )


def _gather_switch_off_facts(
    view: RunStatus, nodes: Sequence[NodeStatus], desired: ShapeFileApplier, logout: str
) -> SwitchOffFacts:
    """Collect the facts that decide whether the user can switch their computer off now."""
    terms = _GroupUnattendedBehaviours(desired, nodes)
    managed = desired.cluster.internals.state().nodes if terms.may_power_off_machines else {}
    cases = group_by_unattended_outcome(
        terms.mark_needing_reconciler(nodes), terms.by_group, managed
    )
    ends_with_jobs = view.ends_with_jobs and bool(view.run.jobs)
    pruning = {g.group_id for g in desired.cluster.internals.shape.groups if lifecycle_of(g).prune}
    return SwitchOffFacts(
        cases=_with_unlisted_tasks(cases, view),
        safe=when_safe_to_leave((case.outlook for case in cases), ends_with_jobs=ends_with_jobs),
        machine_ends=terms.machine_fates_for_billing(cases, nodes),
        is_all_here=terms.are_all_groups_local,
        has_work_on_slurm=any(
            n.provider in terms.starting_queues and not n.result for n in view.nodes
        ),
        lacks_shared_disk=bool(terms.unshared),
        awaits_passes=desired.has_passes,
        is_on_controller=is_controller(),
        finishes_jobs=desired.unattended_jobs.finishes,
        other_host=_relocation_advice(desired),
        logout_remedy=logout,
        prunes=any(node.group in pruning and not node.result for node in view.nodes),
    )


class _GroupUnattendedBehaviours:
    """Knows how each group of a run behaves without a reconciler, on each of its providers."""

    def __init__(self, desired: ShapeFileApplier, nodes: Sequence[NodeStatus]) -> None:
        internals = desired.cluster.internals
        entries, budget = desired.file.providers, internals.shape.budget
        providers = {provider.kind: provider for provider in internals.providers}
        self.by_group: dict[str, dict[str, UnattendedBehaviour]] = {}
        """The terms by group and provider."""
        for alone in _groups_by_provider(internals.shape, nodes):
            there = unattended_behaviour_of(
                alone, providers[alone.provider], entries.get(alone.provider), budget
            )
            self.by_group.setdefault(alone.group_id, {})[alone.provider] = there
        self._all = [there for of_group in self.by_group.values() for there in of_group.values()]
        can = {name: Capabilities.of(providers[name]) for name in internals.shape.provider_names()}
        self.unshared = {name for name in can if can[name].lacks_shared_disk}
        """The providers whose compute nodes cannot read their `state_dir`."""
        self.starting_queues = {
            str(name)
            for name, entry in entries.items()
            if kind_of(entry.kind).supply is Supply.STARTING_QUEUE
        }
        """The providers whose queued jobs can start without a reconciler, as Slurm's do."""

    @property
    def are_all_groups_local(self) -> bool:
        """Return whether every group runs only on the reconciler's own computer."""
        return all(there.is_here for there in self._all)

    @property
    def may_power_off_machines(self) -> bool:
        """Return whether any group's machines power off and keep their disks when their command
        ends without a reconciler.
        """
        return any(there.machine_end is UnattendedMachineFate.STOPS for there in self._all)

    def mark_needing_reconciler(self, nodes: Sequence[NodeStatus]) -> Sequence[NodeStatus]:
        """Return the nodes, marking those that cannot start without a reconciler because their
        provider has no shared disk.  Such nodes get `starts_alone=False`.
        """
        if not self.unshared:
            return nodes
        return [replace(n, starts_alone=False) if n.provider in self.unshared else n for n in nodes]

    def machine_fates_for_billing(
        self, cases: Sequence[UnattendedCase], nodes: Sequence[NodeStatus]
    ) -> list[UnattendedMachineFate]:
        """Return what happens to the machines after their commands end without a reconciler, such
        as powering off.  The result is used to tell the user how long billing continues.
        """
        # If no rented machine has work left, a pool's idle machines may still cost money.
        return fates_of_rented_machines(case.terms for case in cases) or fates_of_rented_machines(
            terms
            for node in nodes
            if node.is_pool and node.lease_id
            for provider, terms in self.by_group.get(group_of_pool(node.group), {}).items()
            if provider == node.provider
        )


def _with_unlisted_tasks(
    cases: Sequence[UnattendedCase], view: RunStatus
) -> Sequence[UnattendedCase]:
    """Return `cases` with the names of the tasks that the abbreviated status `view` omits.

    Such a status lists one task as an example of many.  The omitted tasks join their example's
    case.
    """
    unlisted = {tasks.like.node: tasks.names for tasks in unlisted_tasks(view)}
    if not unlisted:
        return cases
    return [
        replace(case, names=[*case.names, *chain(*(unlisted.get(n, ()) for n in case.names))])
        for case in cases
    ]


def _without_temporary_waits(view: RunStatus, desired: ShapeFileApplier) -> Sequence[NodeView]:
    """Return the nodes' statuses, without `wait_kind` in groups that have a list of providers.

    Such a node's wait is temporary, because the node can move to another provider.  If the run
    cannot make progress (`view.stalled`), the nodes are returned unchanged.
    """
    jobs = [group for group in desired.cluster.internals.shape.groups if group.providers]
    with_lists = {group.group_id for job in jobs for group in (job, *job.pools)}
    if view.stalled or not with_lists:
        return view.nodes
    return [replace(n, wait_kind=None) if n.group in with_lists else n for n in view.nodes]


def _groups_by_provider(
    shape: ClusterShape, nodes: Sequence[NodeStatus]
) -> Iterator[RunNodeGroupSpec]:
    """Yield each group once per provider, with the settings that it has there.

    A provider that the group no longer lists is included if it still runs one of the group's jobs.
    """
    yield from shape.on_each_provider()
    groups = {group.group_id: group for group in shape.groups}
    running = {(node.group, node.provider) for node in nodes if node.is_job and node.lease_id}
    for name, provider in sorted(running):
        if name in groups and provider not in groups[name].provider_names:
            yield shape.group_on(groups[name], provider)


def group_by_unattended_outcome(
    nodes: Sequence[NodeStatus],
    terms: Mapping[str, Mapping[str, UnattendedBehaviour]],
    managed: Mapping[LogicalNodeId, ManagedNode],
) -> list[UnattendedCase]:
    """Group the nodes by what happens to them if the user switches their computer off now.

    `terms` is keyed by group and provider.  `managed` shows which rented machines can keep their
    disks.
    """
    alike: dict[tuple[UnattendedBehaviour, NodeProgress], list[str]] = {}
    for node, progress in active_nodes_with_progress(nodes):
        of_group = terms.get(group_of_pool(node.group) if node.is_pool else node.group)
        # A node whose group was removed from the shape counts as unwanted.
        if of_group is None:
            alike.setdefault(
                (UnattendedBehaviour(node.is_job, None), NodeProgress.UNWANTED), []
            ).append(node.node)
            continue
        own = _node_unattended_behaviour(node, progress, of_group)
        if node.is_pool and own.machine_end is not UnattendedMachineFate.BILLS:
            # Skip an idle pool machine, unless it would go on costing money without a reconciler.
            continue
        known = managed.get(node.node)
        if known and known.record.lease:
            own = on_machine(own, can_stop=disk_survives_power_off(known))
        alike.setdefault((own, progress), []).append(node.node)
    return [
        UnattendedCase(names, own, outlook_if_user_leaves(own, progress))
        for (own, progress), names in alike.items()
    ]


def _node_unattended_behaviour(
    node: NodeStatus, progress: NodeProgress, of_group: Mapping[str, UnattendedBehaviour]
) -> UnattendedBehaviour:
    """Return how the node behaves without a reconciler.

    If the node could still start on any of several providers, use the provider that needs the
    reconciler for the longest.
    """
    has_choice = progress is NodeProgress.IN_LINE and len(of_group) > 1
    if node.provider in of_group and not has_choice:
        return of_group[node.provider]
    return max(of_group.values(), key=lambda terms: outlook_if_user_leaves(terms, progress).safe)


def _relocation_advice(desired: ShapeFileApplier) -> str:
    """Return the setting that moves this run's reconciler off the user's computer."""
    file = desired.file
    entries = [file.providers.get(group.provider) for group in file.shape.groups]
    can_run_it = all(entry and kind_of(entry.kind).can_run_reconciler for entry in entries)
    if can_run_it and not (file.has_passes or file.shape.lists_providers):
        groups = file.shape.groups
        if not any(
            slurm.why_reconciler_job_unusable(g, file.providers[g.provider]) for g in groups
        ):
            return 'set reconciler = "job" for the provider'
    return "add -H HOST" if desired.is_from_run_subcommand else words.CONTROLLER
