"""Finds the newer results of `after` steps that `apply` rolls out, and describes them."""

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.system.text import printable, short_name_list
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.lives.groups import Condition, GroupCounts
from cluster_reconciler.decider.lives.overtaken import jobs_with_changed_inputs, mark_inputs_changed
from cluster_reconciler.decider.lives.step_results import (
    NewerResults,
    newer_results,
    services_with_steps,
)
from cluster_reconciler.messages import ClusterShape, NodeGroupId
from cluster_reconciler.messages.service_version import StepResults


class ResultsPlan(Struct, frozen=True):
    """What `apply` does about the results that the services have."""

    ready: dict[NodeGroupId, StepResults] = {}
    """The newer results that become the applied ones, by service."""
    lines: tuple[str, ...] = ()
    """The lines of the plan about the services that keep their results for now."""


def plan_results(cluster: RunningCluster, shape: ClusterShape) -> ResultsPlan:
    """Return which results the services get if `shape` is applied."""
    if not (services := services_with_steps(shape)):
        return ResultsPlan()
    moment = cluster.internals.take_snapshot()
    new, nodes = expand_shape(shape, moment.desired), dict(moment.state.nodes)
    # A step between a changed sweep and the service runs again, so its result no longer counts.
    for job in jobs_with_changed_inputs(nodes, moment.desired, new):
        nodes[job] = replace(nodes[job], life=mark_inputs_changed(nodes[job].life))
    groups = GroupCounts.of(replace(moment.state, nodes=nodes), new, moment.now)
    newer = newer_results(nodes, new, groups)
    ready = {}
    lines = []
    for service in services:
        name, applied = service.group_id, shape.version_of(service.group_id).results
        steps = groups.unfinished_steps(service.after, new)
        if name in newer and newer[name].stale:
            lines.append(f"! {_held_back_text(name, newer[name])}")
        elif name in newer:
            ready[name] = newer[name].results
        elif steps and applied and applied.after != service.after:
            lines.append(
                f"~ {name} restarts with the results of {short_name_list(steps)}, once they exist"
            )
        elif applied and (failed := [s for s in steps if groups.count(s, Condition.FAILED)]):
            lines.append(f"= {name} keeps its results, because {short_name_list(failed)} failed")
        elif applied and steps:
            lines.append(
                f"! {name} keeps its results until {short_name_list(steps)} has run again; "
                "a second `apply` then rolls out the new ones"
            )
    return ResultsPlan(ready, tuple(map(printable, lines)))


def newer_result_lines(cluster: RunningCluster) -> Iterator[str]:
    """Yield a line of the status for each service whose steps have newer results."""
    if not services_with_steps(cluster.internals.shape):
        return
    moment = cluster.internals.take_snapshot()
    for name, newer in newer_results(
        moment.state.nodes, moment.desired, moment.group_progress
    ).items():
        text = f"{_newer_text(name, newer)}; `apply` rolls it out"
        yield printable(_held_back_text(name, newer) if newer.stale else text)


def _newer_text(service: str, newer: NewerResults) -> str:
    verb = "has" if len(newer.steps) == 1 else "have"
    return f"{service}: {short_name_list(newer.steps)} {verb} a newer result"


def _held_back_text(service: str, newer: NewerResults) -> str:
    return (
        f"{_newer_text(service, newer)}, but {short_name_list(newer.stale)} ran before that; "
        f"use `restart {' '.join(newer.stale)}`, and then `apply`"
    )
