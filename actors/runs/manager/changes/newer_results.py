"""Describes the results of `after` steps that services do not have yet."""

from collections.abc import Iterator

from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.system.text import printable, short_name_list
from cluster_reconciler.decider.lives.groups import Condition
from cluster_reconciler.decider.lives.step_results import (
    NewerResults,
    newer_results,
    progress_under,
    services_with_steps,
)
from cluster_reconciler.messages import ClusterShape


def result_plan_lines(cluster: RunningCluster, shape: ClusterShape) -> Iterator[str]:
    """Yield the plan's lines about the results that are not part of a new version."""
    if not (services := services_with_steps(shape)):
        return
    moment = cluster.internals.take_snapshot()
    nodes, new, groups = progress_under(moment.state, moment.desired, shape, moment.now)
    newer = newer_results(nodes, new, groups)
    before = {group.group_id: group.after for group in moment.desired.shape.groups}
    for service in services:
        name, applied = service.group_id, shape.version_of(service.group_id).results
        steps = groups.unfinished_steps(service.after, new)
        gains_steps = not applied and before.get(name) == ()
        if name in newer and newer[name].stale:
            yield f"! {_held_back_text(name, newer[name])}"
        elif gains_steps or (steps and applied and applied.after != service.after):
            when = ", once they exist" if steps else ""
            yield f"~ {name} restarts with the results of {short_name_list(service.after)}{when}"
        elif applied and (failed := [s for s in steps if groups.count(s, Condition.FAILED)]):
            yield f"= {name} keeps its results, because {short_name_list(failed)} failed"
        elif applied and steps:
            yield (
                f"! {name} keeps its results until {short_name_list(steps)} has run again; "
                "a second `apply` then rolls out the new ones"
            )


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
