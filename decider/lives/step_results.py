"""The rules for the results of `after` steps, which are part of a service's version.

A service's first results are applied as soon as all its steps have succeeded, and so are the first
ones after an edit of `after`.  It keeps them whatever the steps do later, until the user applies
newer ones.
"""

from collections.abc import Iterator, Mapping
from datetime import datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider.life import JobResult
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.lives.overtaken import jobs_with_changed_inputs, mark_inputs_changed
from cluster_reconciler.decider.plan import ExpandedShape, expand_shape
from cluster_reconciler.decider.state import ClusterState, ManagedNode, life_of
from cluster_reconciler.messages import (
    ClusterShape,
    Fetched,
    LogicalNodeId,
    NodeGroupId,
    RunNodeGroupSpec,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.lasting_services import reachable
from cluster_reconciler.messages.service_version import StepOutput, StepResults

_Nodes = Mapping[LogicalNodeId, ManagedNode]


class NewerResults(Struct, frozen=True, gc=False):
    """Results that differ from those that a service has."""

    results: StepResults
    steps: tuple[NodeGroupId, ...]
    """The steps that have another result."""
    stale: tuple[NodeGroupId, ...]
    """The service's steps that ran before those, and must run again before the results count."""


def usable_jobs(
    group: RunNodeGroupSpec, nodes: _Nodes, desired: ExpandedShape
) -> list[ManagedNode]:
    """Return the jobs in the group's `after`, leaving out the failed and cancelled ones."""
    names = (name for step in group.after for name in desired.members[step])
    jobs = (nodes[name] for name in names if name in nodes and not desired.is_cancelled(name))
    return [job for job in jobs if job.life and job.life.outcome is not JobResult.FAILED]


def services_with_steps(shape: ClusterShape) -> list[RunNodeGroupSpec]:
    """Return the services that have an `after`, or still have the results of a former one."""
    return [g for g in shape.service_groups() if g.after or shape.version_of(g.group_id).results]


def results_due(
    service: RunNodeGroupSpec, nodes: _Nodes, desired: ExpandedShape, groups: GroupCounts
) -> StepResults | None:
    """Return the results that the service takes without being asked, if there are any."""
    applied = desired.shape.version_of(service.group_id).results
    latest = _latest_results(service, nodes, desired, groups)
    if latest is None or latest == applied:
        return None
    if applied is None:
        return _as_first_results(latest, service, nodes, desired)
    # Follow a repeat that gave the same files, because the earlier fetch may be forgotten.
    return latest if applied.after != latest.after or not applied.changed_jobs(latest) else None


def newer_results(
    nodes: _Nodes, desired: ExpandedShape, groups: GroupCounts
) -> dict[NodeGroupId, NewerResults]:
    """Return the services whose steps have all succeeded again, with other results."""
    newer = {}
    for service in services_with_steps(desired.shape):
        applied = desired.shape.version_of(service.group_id).results
        latest = _latest_results(service, nodes, desired, groups)
        if applied and latest and (jobs := applied.changed_jobs(latest)):
            steps = tuple(sorted(set(map(group_of, jobs))))
            stale = (
                _stale_steps(service, steps, nodes, desired)
                if applied.after == latest.after
                else ()
            )
            newer[service.group_id] = NewerResults(latest, steps, tuple(stale))
    return newer


def progress_under(
    state: ClusterState, old: ExpandedShape, shape: ClusterShape, now: datetime
) -> tuple[_Nodes, ExpandedShape, GroupCounts]:
    """Return the arguments of `newer_results` as they would be if `shape` replaced `old`."""
    new, nodes = expand_shape(shape, old), dict(state.nodes)
    # A step between a changed sweep and the service runs again, so its result no longer counts.
    for job in jobs_with_changed_inputs(nodes, old, new):
        nodes[job] = replace(nodes[job], life=mark_inputs_changed(nodes[job].life))
    return nodes, new, GroupCounts.of(replace(state, nodes=nodes), new, now)


def results_to_take(
    state: ClusterState, old: ExpandedShape, shape: ClusterShape, now: datetime
) -> dict[NodeGroupId, StepResults]:
    """Return the newer results that the services may take together with `shape`."""
    shape = shape.with_orders_of(old.shape)
    if not services_with_steps(shape):
        return {}
    newer = newer_results(*progress_under(state, old, shape, now))
    return {name: one.results for name, one in newer.items() if not one.stale}


def with_results(shape: ClusterShape, results: Mapping[NodeGroupId, StepResults]) -> ClusterShape:
    """Return the shape with these results as the applied ones of their services."""
    versions = {name: replace(shape.version_of(name), results=results[name]) for name in results}
    return replace(shape, versions=shape.versions | versions)


def nodes_gaining_steps(
    nodes: _Nodes, old: ExpandedShape, new: ExpandedShape
) -> Iterator[ManagedNode]:
    """Yield the nodes of the services that get their first `after`, marked as having no results."""
    had_steps = {service.group_id for service in services_with_steps(old.shape)}
    for service in services_with_steps(new.shape):
        names = () if service.group_id in had_steps else new.members[service.group_id]
        for node in filter(None, map(nodes.get, names)):
            yield replace(node, version=replace(node.version, results=StepResults()))


def _latest_results(
    service: RunNodeGroupSpec, nodes: _Nodes, desired: ExpandedShape, groups: GroupCounts
) -> StepResults | None:
    """Return the results of the service's steps, or None unless all of them have succeeded."""
    if groups.unfinished_steps(service.after, desired):
        return None
    outputs = []
    for job in usable_jobs(service, nodes, desired):
        life = life_of(job)
        content = (type(life.fetch) is Fetched and life.fetch.result_id) or life.origin
        # A `results_file` has a row for every job, whose metrics may differ with the same files.
        if has_table := bool(lifecycle_of(service).results_file):
            content = f"attempt {job.attempt}"
        if life.fetched_to or has_table:
            name = job.record.logical_node_id
            outputs.append(StepOutput(name, life.fetched_to, life.origin, content))
    return StepResults(service.after, tuple(outputs))


def _as_first_results(
    latest: StepResults, service: RunNodeGroupSpec, nodes: _Nodes, desired: ExpandedShape
) -> StepResults:
    """Return `latest`, with unknown content if a replica without a recorded version is older.

    Such a replica is from an earlier release.  It keeps running, and the next `apply` updates it.
    """
    members = filter(None, map(nodes.get, desired.members[service.group_id]))
    unknown = [node for node in members if node.version.results is None and life_of(node).runs]
    if not _began_before(unknown, usable_jobs(service, nodes, desired)):
        return latest
    return replace(latest, outputs=tuple(replace(o, content="unknown") for o in latest.outputs))


def _stale_steps(
    service: RunNodeGroupSpec,
    changed: tuple[NodeGroupId, ...],
    nodes: _Nodes,
    desired: ExpandedShape,
) -> Iterator[NodeGroupId]:
    """Yield the service's steps that follow one of the `changed` steps, but have run before it."""
    needs = {name: set(group.after) for name, group in desired.lives.items()}
    jobs = usable_jobs(service, nodes, desired)
    for step in service.after:
        earlier = reachable(needs[step], needs).intersection(changed)
        own = [job for job in jobs if job.record.group_id == step]
        if _began_before(own, [job for job in jobs if job.record.group_id in earlier]):
            yield step


def _began_before(nodes: list[ManagedNode], jobs: list[ManagedNode]) -> bool:
    """Return whether the command of one of the nodes is known to have begun before a job's end."""
    starts = [life.began_at for life in map(life_of, nodes) if life.began_at]
    ends = [life.end.at for life in map(life_of, jobs) if life.end]
    return bool(starts and ends) and min(starts) < max(ends)
