"""Builds the run status that clients receive from the cluster's own status."""

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import asdict, replace

from cluster_reconciler.actors.driver.interfaces import StatusQuery
from cluster_reconciler.actors.reports.events import (
    short_failure_cause,
    shown_state,
    state_word,
)
from cluster_reconciler.actors.reports.provider_lists import EntryStatus, listed_provider_text
from cluster_reconciler.actors.reports.reasons import with_lease_id
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.reports.unlisted import NONE_UNLISTED, Unlisted
from cluster_reconciler.actors.runs.control.api.costs import spend_view
from cluster_reconciler.actors.runs.control.api.jobs import (
    job_counts_text,
    nodes_blocking_startup,
    with_job_counts,
)
from cluster_reconciler.actors.runs.control.api.reports import (
    EntryView,
    GroupView,
    NodeView,
    RunInfo,
    RunStatus,
    UsageView,
)
from cluster_reconciler.actors.runs.control.api.short_status import CollapsedTasks, ShortStatus
from cluster_reconciler.actors.runs.manager.changes.desired_shape import (
    ShapeFileApplier,
    describe_api_changes,
    describe_count_differences,
    node_counts_by_group,
)
from cluster_reconciler.actors.runs.manager.changes.user_files import waits_for_apply
from cluster_reconciler.actors.runs.manager.leaving_answer import switch_off_forecast
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.decider.state import Availability
from cluster_reconciler.executors.providers.common.options import SAME_FOLDER
from cluster_reconciler.executors.support.durations import in_seconds
from cluster_reconciler.messages import ClusterShape, Lifecycle, LogicalNodeId
from cluster_reconciler.messages.addresses import LOCALHOST, group_of
from cluster_reconciler.messages.codes import WaitKind


def build_run_status(
    run: RunInfo,
    desired: ShapeFileApplier,
    status: ClusterStatus,
    unlisted: Unlisted = NONE_UNLISTED,
) -> RunStatus:
    """Convert the cluster's internal status to the one that subcommands such as `ps` show.

    `unlisted` names similar tasks to list only by name.  If there are any, return a `ShortStatus`.
    """
    view = basic_run_status(run, desired, desired.cluster.internals.shape, status)
    if unlisted:
        view = _to_short_status(view, unlisted)
    if run.state == "running":
        view = replace(view, leaving=switch_off_forecast(view, status.nodes, desired))
    return view


def _to_short_status(view: RunStatus, unlisted: Unlisted) -> ShortStatus:
    """Add the `unlisted` tasks to the status by name only, each under a similar listed task."""
    alike = tuple(
        CollapsedTasks(n, unlisted[LogicalNodeId(n.node)]) for n in view.nodes if n.node in unlisted
    )
    short = ShortStatus(**asdict(view), unlisted=alike)
    return replace(short, run=with_job_counts(view.run, view.nodes, alike, groups=view.groups))


def basic_run_status(
    run: RunInfo, desired: ShapeFileApplier, shape: ClusterShape, status: ClusterStatus
) -> RunStatus:
    """Convert the cluster's shape and status to the `RunStatus` that commands such as `ps` show."""
    cluster = desired.cluster
    written = desired.file.shape if desired.file.file else shape
    stalled = _why_stalled(desired, status)
    ends_with_jobs = desired.ending.ends_with_jobs(shape, status.nodes)
    nodes = _node_views(desired, status)
    running = Counter(node.group for node in nodes if node.state == "running" and not node.is_pool)
    groups = _group_views(shape, written, status, running)
    run = replace(
        run, spend=spend_view(status.spend), wanted=status.counts.wanted, running=running.total()
    )
    return RunStatus(
        with_job_counts(run, nodes, groups=groups),
        status.at,
        status.generation,
        converged=_has_converged(run, status),
        groups=groups,
        nodes=nodes,
        differences=tuple(_differences_from_shape_file(run, desired, written, shape)),
        warnings=status.warnings,
        silent_hosts=tuple(cluster.internals.hosts.warnings.values()),
        stalled=stalled,
        found=str(cluster.found) if cluster.found else None,
        found_reasons={node: reason.value for node, reason in cluster.found.reasons.items()},
        started=_have_jobs_started(run, status, nodes),
        finished=status.finished,
        failure=status.failure,
        ends_with_jobs=ends_with_jobs,
        refusal=desired.provisioning.refusal,
        is_warm=ends_with_jobs and _only_keeps_idle_machines(desired, shape, status, nodes),
        results_wait=desired.file.where_results_wait() if desired.unattended_jobs.finishes else (),
        on_trial=tuple(n.node for n in nodes if n.node in status.on_trial),
    )


def _why_stalled(desired: ShapeFileApplier, status: ClusterStatus) -> str | None:
    """Explain which rolling updates are stuck and which nodes get no machine, or return None."""
    causes = *map(str, status.stalled), desired.provisioning.why_stalled(status)
    return "\n".join(filter(None, [*causes, *waits_for_apply(desired.cluster, status)])) or None


def _node_views(desired: ShapeFileApplier, status: ClusterStatus) -> tuple[NodeView, ...]:
    """Return each node's status as subcommands show it, marking those refused a machine."""
    refused = desired.provisioning.refused_nodes(status)
    return tuple(
        _mark_as_refused(n) if n.node in refused else n for n in map(_node_view, status.nodes)
    )


def _has_converged(run: RunInfo, status: ClusterStatus) -> bool:
    """Return whether a live run has converged, and all its nodes can be reached."""
    if run.state != "running" or not status.converged:
        return False
    return not any(node.unreachable for node in status.nodes)


def _differences_from_shape_file(
    run: RunInfo, desired: ShapeFileApplier, written: ClusterShape, shape: ClusterShape
) -> Iterator[str]:
    """Yield the ways in which the run's `shape` differs from the one `written` in its file."""
    yield from describe_count_differences(written, shape)
    for node in desired.ending.stopped_by_user(shape):
        yield f"{node} is stopped"
    if desired.file.file and run.state == "running":
        yield from describe_api_changes(written, shape)
        if desired.retry_policy != desired.file.retry:
            yield "the program has changed the retry policy"


def _have_jobs_started(run: RunInfo, status: ClusterStatus, nodes: Sequence[NodeView]) -> bool:
    """Return whether the run has jobs, and is no longer waiting for any node to start."""
    if run.state != "running" or status.observed_generation < status.generation:
        return False
    return any(node.is_job for node in nodes) and not nodes_yet_to_start(status, nodes)


def _only_keeps_idle_machines(
    desired: ShapeFileApplier, shape: ClusterShape, status: ClusterStatus, nodes: Sequence[NodeView]
) -> bool:
    """Return whether all jobs have ended, and the run may stay up only to keep idle machines."""
    if not desired.stays_warm:
        return False
    # Return False while an open matrix still accepts rows, because more jobs may arrive.
    if status.open_for:
        return False
    if not any(group.idle_timeout and not group.open_matrix for group in shape.groups):
        return False
    jobs = [node for node in nodes if node.is_job]
    return bool(jobs) and all(job.state == job.result for job in jobs)


def partial_run_status(
    run: RunInfo, shape: ClusterShape, status: ClusterStatus, nodes: Sequence[NodeStatus]
) -> RunStatus:
    """Return a status with only these nodes and the groups' settings, which is quick to build."""
    groups = _group_views(shape, shape, status, Counter())
    return RunStatus(run, status.at, groups=groups, nodes=tuple(map(_node_view, nodes)))


def _group_views(
    shape: ClusterShape, file: ClusterShape, status: ClusterStatus, running: Counter[str]
) -> tuple[GroupView, ...]:
    """Build the per-group entries of the run status that clients receive."""
    stopped = Counter(map(group_of, shape.stopped))
    written = node_counts_by_group(file)
    open_until = {name: status.at + time for name, time in status.open_for.items()}
    return tuple(
        GroupView(
            g.group_id,
            g.provider,
            g.count,
            written.get(g.group_id, 0),
            running[g.group_id],
            stopped[g.group_id],
            lifecycle.is_job,
            lifecycle.together,
            lifecycle.outputs_to if lifecycle.outputs else None,
            lifecycle.listed_outputs,
            lifecycle.restart_on,
            g.shape.options.get("workdir", "").removesuffix(SAME_FOLDER) or None,
            summary=lifecycle.summary or None,
            scalars=lifecycle.scalars,
            open_until=open_until.get(g.group_id),
            row_files=lifecycle.row_files,
            providers=tuple(
                _listed_provider_view(e) for e in status.entries if e.group == g.group_id
            ),
            has_had_list=shape.has_had_list(g),
            after=g.after,
        )
        for g in shape.groups
        for lifecycle in [g.boot.lifecycle or Lifecycle(restart_on="new-machine")]
    )


def _listed_provider_view(entry: EntryStatus) -> EntryView:
    """Convert the status of one provider in a group's list to the form that clients receive."""
    return EntryView(
        provider=entry.provider,
        state=entry.state.value,
        text=listed_provider_text(entry),
        opens_in=in_seconds(entry.opens_in),
        waits_for=entry.waits_for,
        last_error=entry.last_error,
    )


def job_views(cluster: RunningCluster, names: tuple[str, ...]) -> tuple[NodeView, ...]:
    """Return the status of the named jobs.  Raises ShapeError for any other name."""
    nodes = cluster.internals.ask(StatusQuery(tuple(map(LogicalNodeId, names))))
    assert isinstance(nodes, tuple), f"the driver answered {type(nodes)}"
    return tuple(map(_node_view, nodes))


def nodes_yet_to_start(status: ClusterStatus, views: Sequence[NodeView] = ()) -> list[NodeStatus]:
    """Return the nodes that must still start before the run counts as started.

    `views` may hold the same nodes already converted to `NodeView`, to avoid converting them again.
    """
    unwanted = {node.node for node in status.nodes if not node.desired}
    launched = {node.node for node in status.nodes if node.ready or node.session_id is not None}
    views = views or [*map(_node_view, status.nodes)]
    has_open_provider = {e.group for e in status.entries if e.state is Availability.OPEN}
    blocking = nodes_blocking_startup(views, unwanted, launched, has_open_provider)
    awaited = {view.node for view in blocking}
    return [node for node in status.nodes if node.node in awaited]


def describe_node_counts(status: ClusterStatus, unlisted: Unlisted = NONE_UNLISTED) -> str:
    """Return a text such as `3 of 5 nodes are running, 1 starting, 1 restarting`."""
    if jobs := [node for node in status.nodes if node.is_job]:
        services = Counter(
            state_word(node) for node in status.nodes if not (node.is_job or node.is_pool)
        )
        beside = ", ".join(f"{number} {word}" for word, number in services.items())
        states = Counter[str]()
        for job in jobs:
            states[shown_state(job)] += 1 + len(unlisted.get(job.node, ()))
        return job_counts_text(states) + (f"; services: {beside}" if beside else "")
    others = Counter(map(state_word, status.nodes))
    del others["running"]
    silent = (node for node in status.nodes if state_word(node) == "unreachable")
    running = status.counts.ready - sum(node.ready for node in silent)
    parts = [f"{number} {word}" for word, number in others.items()]
    if status.counts.wanted or not parts:
        parts.insert(0, f"{running} of {status.counts.wanted} nodes are running")
    return ", ".join(parts)


def _mark_as_refused(node: NodeView) -> NodeView:
    """Return the node's status, marked as waiting because the provider refused it a machine."""
    # Do not name the cause here.  The node's error message already says whether to add credit, fix
    # the API key or edit the shape file.
    text = "the next try, since its machine was refused (if you edit the file, run `apply`)"
    return replace(node, waits_for=text, wait_kind=WaitKind.POLL, needs_user=True)


def _node_view(node: NodeStatus) -> NodeView:
    """Convert a node's internal status to the form that subcommands receive."""
    failure = node.last_failure
    usage = None
    if use := node.usage:
        idle_for = in_seconds(use.idle_for)
        silent_for = in_seconds(use.silent_for)
        usage = UsageView(use.cpu, use.memory, use.gpu, use.gpu_memory, idle_for, silent_for)
    return NodeView(
        node.node,
        node.group,
        node.provider,
        state_word(node),
        node.attempt,
        node.restarts,
        node.started_at,
        # For a local node, report the node's own address instead of `localhost`.  Scripts connect
        # to `host`, and a local container has its own IP address.
        host=node.address if node.host == LOCALHOST else node.host,
        machine=node.lease_id,
        waits_for=node.waits_for,
        wait_kind=node.wait_kind,
        starts_alone=node.starts_alone,
        needs_user=node.needs_user,
        until=node.until,
        error=node.verdict or (short_failure_cause(node.last_error) if node.last_error else None),
        last_failure=with_lease_id(short_failure_cause(failure.reason), failure.lease_id)
        if failure
        else None,
        last_failure_at=failure.at if failure else None,
        details=node.details,
        address=node.address,
        ports=node.ports,
        exit_code=node.exit_code,
        is_job=node.is_job,
        result=node.result,
        duration=in_seconds(node.duration),
        outputs=node.outputs,
        missing_outputs=node.missing_outputs,
        unwritten_outputs=node.unwritten_outputs,
        has_old_code=node.has_old_code,
        price=node.price,
        cost=node.cost,
        usage=usage,
        is_idle=node.is_idle,
        origin=node.origin,
        code=node.code,
        command_digest=node.command_digest,
        has_old_command=node.has_old_command,
        checkpoint=node.checkpoint,
        checkpoint_at=node.checkpoint_at,
        is_torn=node.is_torn,
        values=node.values,
        is_pool=node.is_pool,
        runs_on=node.runs_on,
        failover=node.failover,
        pruned=node.pruned,
        service_address=node.service_address,
    )
