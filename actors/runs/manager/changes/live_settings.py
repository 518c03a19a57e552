"""Passes edited settings, such as SSH hosts, to running providers, or refuses the edit."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from datetime import timedelta

from msgspec.structs import asdict, replace

from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.shape_files.plans import NodePlan, PlanReport, PlanWithMoves
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.kinds import BUILT_IN, kind_of
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.redaction.handed_over import environment
from cluster_reconciler.executors.redaction.secret_references import needs_resolving
from cluster_reconciler.executors.support.durations import FINISH, Unattended
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeStage, ProviderKind
from cluster_reconciler.messages.shape import with_their_gangs
lazy from cluster_reconciler.executors.providers.slurm import request

DisplacedNodes = Mapping[str, list[LogicalNodeId]]
"""Maps each host that is removed from the shape file to the nodes that run on it."""


def with_live_settings(started: LoadedShape, new: LoadedShape) -> LoadedShape:
    """Return a copy of the shape file `started`, with provider settings taken from the edited file
    `new`.

    Only settings that can change without restarting the reconciler are taken.
    """
    providers = started.providers.items()
    changed = {
        name: entry.with_live_edits(new.providers.get(name, entry)) for name, entry in providers
    }
    return replace(started, providers=changed)


def update_unattended_finish(
    cluster: RunningCluster,
    start: LoadedShape,
    old: LoadedShape,
    new: LoadedShape,
    option: Unattended | None,
) -> LoadedShape:
    """Tell the providers whether jobs may finish without a reconciler, after a shape file edit.

    `old` and `new` are the file before and after the edit.  `option` is the reconciler's
    `--unattended`, which only a newly written value overrides.  Return an updated copy of `start`,
    the settings in effect.

    The time that nodes survive without a reconciler cannot grow until the reconciler restarts.  So
    if the edit sets a longer survival time, jobs that could finish still can.
    """
    before, jobs = start.unattended_jobs, new.unattended_jobs
    if jobs is UnattendedJobs.UNSET:
        jobs = new.resolve_jobs(option)
    elif (old.unattended_jobs, old.unattended) == (jobs, new.unattended):
        return start
    elif before.finishes and (new.unattended or timedelta(0)) > (start.unattended or timedelta(0)):
        jobs = UnattendedJobs.FINISH if option == FINISH else UnattendedJobs.FINISH_BY_DEFAULT
    if jobs.finishes != before.finishes:
        for provider in capabilities_by_kind(
            cluster.internals.providers, lambda can: can.finishing
        ).values():
            provider.finish_jobs(jobs.finishes)
    return replace(start, resolved_jobs=jobs)


def refuse_provider_move(
    providers: Mapping[ProviderKind, ProviderEntry], running: ClusterShape, new: LoadedShape
) -> None:
    """Raise RequestRefused if the edited file `new` points a provider that is in use at a different
    place, or changes its `kind`.

    A running provider cannot follow such an edit, and would go on creating machines where it did
    before.
    """
    used = running.provider_names() | new.shape.provider_names()
    for name in sorted(used & providers.keys() & new.providers.keys()):
        if key := _changed_location_key(providers[name], new.providers[name]):
            again = "`up -d`"
            if running.job_groups():
                again = "`up -d --resume`, which keeps the results and outputs of its jobs"
            raise RequestRefused(
                f"providers.{name}.{key} has changed, but this setting is fixed while the run is "
                f"up; undo the edit, or end the run with `down` and start it with {again}"
            )


def _changed_location_key(old: ProviderEntry, new: ProviderEntry) -> str | None:
    """Return the edited setting that would cut a provider off from its machines, or None.

    A change of `kind` always counts.  Settings such as a region count only for built-in providers
    whose machines outlive the reconciler (`machines_stay`).  Other providers ignore such edits
    until the reconciler restarts.
    """
    if old.kind != new.kind:
        return "kind"
    if not (old.kind in BUILT_IN and kind_of(old.kind).machines_stay):
        return None
    was = old.location_settings()
    now = new.with_pinned_defaults(old).location_settings()
    return next((key for key in kind_of(old.kind).settings if was.get(key) != now.get(key)), None)


def refuse_edits_passes_cannot_apply(old: LoadedShape, new: LoadedShape) -> None:
    """Raise RequestRefused if a reconciler that Slurm runs cannot follow the edited file `new`."""
    remedy = "undo the edit, or end the run with `down` and start it with `up -d --resume`"
    before, after = _reconciler_sbatch_options(old), _reconciler_sbatch_options(new)
    if before != after:
        was, now = (" ".join(sorted(own)) or "defaults" for own in (before - after, after - before))
        raise RequestRefused(
            f"cannot change the sbatch options of the reconciler's own Slurm jobs from {was} to "
            f"{now} while the run is up (they come from `reconciler_sbatch`, or else from the "
            f"first group); {remedy}"
        )
    if missing := _referenced_variables(new) - _referenced_variables(old) - environment().keys():
        raise RequestRefused(
            "the edited `env` needs variables that are not set in the reconciler process: "
            f"{join_first_few(sorted(missing))}; "
            f'read the values from files with "file:PATH", {remedy}'
        )


def with_immediate_poll_interval(report: PlanReport) -> PlanReport:
    """Return the plan with any change of `poll_interval` marked as taking effect at once.

    Use this if Slurm runs the reconciler, because passes apply that setting without a restart.
    """
    settings = (
        replace(change, takes_effect="at_once")
        if change.path.endswith(".poll_interval")
        else change
        for change in report.settings
    )
    return replace(report, settings=tuple(settings))


def _reconciler_sbatch_options(file: LoadedShape) -> set[str]:
    """Return the `sbatch` options of the Slurm jobs in which the reconciler itself runs."""
    group = file.shape.groups[0]
    own = file.providers[group.provider].settings.get("reconciler_sbatch", "")
    # The caller refuses any edit that changes the returned options.  Leave out `memory`, so that
    # the user can still give the tasks more.  The reconciler's job gets 1 GB whatever its value.
    options = {key: value for key, value in group.shape.options.items() if key != "memory"}
    return {*request.reconciler_sbatch_options(own, request.SlurmOptions.of(options))}


def _referenced_variables(file: LoadedShape) -> set[str]:
    """Return the names of the reconciler's variables that the groups' `env` refers to."""
    values = (value for group in file.shape.groups for value in group.boot.env.values())
    references = (value.partition(":") for value in values if needs_resolving(value))
    return {name for kind, _, name in references if kind != "file"}


def update_providers(cluster: RunningCluster, old: LoadedShape, new: LoadedShape) -> None:
    """Pass changed settings to the running providers.  Both files must have the same providers."""
    providers = capabilities_by_kind(cluster.internals.providers, lambda can: can.live_settings)
    for kind, provider in providers.items():
        before, after = (file.providers.get(ProviderKind(kind)) for file in (old, new))
        if after is not None and after != before:
            provider.change_settings(after.live_settings())


def nodes_on_removed_hosts(
    cluster: RunningCluster, started: LoadedShape, new: LoadedShape
) -> DisplacedNodes:
    """Return, by host, the nodes running on hosts that the edited shape file `new` drops."""
    before = _provider_host_pairs(started)
    after = _provider_host_pairs(with_live_settings(started, new))
    by_host = defaultdict(list)
    if removed := before - after:
        for node in cluster.status(details=False).nodes:
            is_there = node.desired and node.stage is not NodeStage.DESTROYED and not node.result
            if is_there and node.host and (node.provider, node.host) in removed:
                by_host[node.host].append(node.node)
    return by_host


def _provider_host_pairs(file: LoadedShape) -> set[tuple[str, str]]:
    """Return (provider name, host) for each host that the shape file's providers list."""
    return {
        (name, host)
        for name, entry in file.providers.items()
        for host in kind_of(entry.kind).settings_for_diff(entry.settings).get("hosts", ())
    }


def with_moves_off_removed_hosts(
    report: PlanReport, nodes: DisplacedNodes, shape: ClusterShape
) -> PlanReport:
    """Add to a plan the nodes that must move because their host was removed from the shape file.

    `nodes` lists those nodes by host.  Any that the plan already removes or replaces are skipped.
    If a moved node is in a group whose nodes must start together, the rest of that group is
    restarted or replaced too.
    """
    kept = {node.node for node in report.nodes if node.change == "kept"}
    moves = {host: [node for node in names if node in kept] for host, names in nodes.items()}
    moved = {node for names in moves.values() for node in names}
    members = with_their_gangs(moved, shape) & kept
    lifecycles = {str(group.group_id): group.boot.lifecycle for group in shape.groups}

    def plan_gang_restart(node: NodePlan) -> NodePlan:
        """Mark a gang's member as restarted or replaced, because another member must move."""
        lifecycle = lifecycles[node.group_id]
        if lifecycle and lifecycle.restart_on == "new-machine":
            return replace(node, change="replaced", restarted=False)
        return replace(node, restarted=True)

    others = (node for node in report.nodes if node.node not in moved)
    plans = tuple(plan_gang_restart(node) if node.node in members else node for node in others)
    lost = len(kept) - sum(node.change == "kept" for node in plans)
    counts = report.counts
    restarted = Counter(node.group_id for node in plans if node.restarted)
    return replace(
        PlanWithMoves(**asdict(report)),
        counts=replace(counts, kept=counts.kept - lost, replaced=counts.replaced + lost),
        restarted=restarted.total(),
        groups=tuple(
            replace(group, restarted=restarted[group.group_id]) for group in report.groups
        ),
        nodes=plans,
        moved=len(moved),
        moves=tuple(
            printable(f"~ {join_first_few(names)}: stopped on {host}, and replaced on another host")
            for host, names in moves.items()
            if names
        ),
    )
