"""Describes what `apply --no-restart` does, in place of the plan of a plain `apply`."""

from collections import Counter
from collections.abc import Container, Iterator, Mapping

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_change,
    describe_node_changes,
)
from cluster_reconciler.actors.runs.shape_files.plans import ChangeCounts, PlanReport
from cluster_reconciler.actors.runtime.snapshots import CodeOrImageChange
from cluster_reconciler.actors.system.text import printable, short_name_list
from cluster_reconciler.decider import JobResult, ManagedNode
from cluster_reconciler.decider.lives.pins import has_job_begun
from cluster_reconciler.decider.plan import expand_shape
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeIntent
from cluster_reconciler.messages.spec_changes import (
    SpecChange,
    classify_spec_change,
    groups_needing_restart,
    needs_restart,
)

_Nodes = Mapping[LogicalNodeId, ManagedNode]


def without_restarts(report: PlanReport, nodes: _Nodes) -> PlanReport:
    """Return the plan with no restarts.  A machine is still replaced if its job has not begun."""
    waiting = {
        name for name, node in nodes.items() if node.record.lease and not has_job_begun(node)
    }
    kept = {n.node for n in report.nodes if n.restarted or n.node not in waiting}
    return with_nodes_kept(report, kept)


def with_nodes_kept(report: PlanReport, names: Container[str]) -> PlanReport:
    """Return the plan without any restart or replacement of these nodes."""
    plans = tuple(
        replace(plan, change="kept", restarted=False)
        if plan.node in names and plan.change in {"kept", "replaced"}
        else plan
        for plan in report.nodes
    )
    counts = ChangeCounts(**Counter[str](plan.change for plan in plans))
    return replace(report, nodes=plans, counts=counts, restarted=sum(n.restarted for n in plans))


def no_restart_plan_lines(
    report: PlanReport, edited: Mapping[str, CodeOrImageChange], nodes: _Nodes
) -> Iterator[str]:
    """Yield the lines of the plan that `apply --no-restart` shows: which nodes are added or
    removed, and which keep their original command and code.
    """
    changed = {g.group_id: g for g in report.groups if g.changes or g.group_id in edited}
    staying = [n for n in report.nodes if n.change in {"kept", "replaced"}]
    hidden = {n.node for n in staying if n.group_id in changed}
    yield from describe_node_changes(
        replace(report, nodes=tuple(n for n in report.nodes if n.node not in hidden))
    )
    lives = {
        str(name): node.life for name, node in nodes.items() if node.life and has_job_begun(node)
    }
    for name, group in changed.items():
        yield f"~ {printable(name)}: changed without a restart"
        yield from (f"    {describe_change(change)}" for change in group.changes)
        if name in edited:
            yield f"    {edited[name].describe('the files of `copy` were edited')}"
        begun = [n.node for n in staying if n.group_id == name and n.node in lives]
        if begun:
            yield printable(
                f"    the original command and code are kept for {short_name_list(begun)}"
            )
        if failed := [node for node in begun if lives[node].outcome is JobResult.FAILED]:
            yield printable(
                f"    `restart --failed` then runs {short_name_list(failed)} with the change"
            )


def reverted_replicas(running: ClusterShape, new: ClusterShape, nodes: _Nodes) -> set[str]:
    """Return the replicas that an update has not reached, if the shape `new` undoes that update."""
    edited = groups_needing_restart(running, new) - {group.group_id for group in new.job_groups()}
    if not edited:
        return set()
    desired = expand_shape(new)
    return {
        name
        for name, node in nodes.items()
        if node.record.group_id in edited and node.intent is NodeIntent.ACTIVE
        if (spec := desired.spec_for(name, node))
        if classify_spec_change(node.record.desired, spec) in {SpecChange.NONE, SpecChange.IN_PLACE}
    }


def reverted_jobs(running: ClusterShape, new: ClusterShape, nodes: _Nodes) -> set[str]:
    """Return the jobs that need no restart, because the shape `new` restores the settings that they
    still have.

    This happens when the user applies an edit with `--no-restart`, and later undoes that edit.
    """
    before, after = ({group.group_id: group for group in s.groups} for s in (running, new))
    names: set[str] = set()
    for pin in running.pinned:
        was, group = before[pin.group.group_id], after.get(pin.group.group_id)
        if group is None or bool(was.matrix) != bool(group.matrix):
            continue
        if group.boot.lifecycle and group.boot.lifecycle.together and was.count != group.count:
            continue
        undone = set()
        for kept in pin.group.on_each_provider():
            latest = new.group_on(group, kept.provider)
            is_edited = needs_restart(running.group_on(was, kept.provider), latest)
            if is_edited and not needs_restart(kept, latest):
                undone.add(kept.provider)
        for name in new.tasks_of(group).keys() & pin.nodes:
            provider = nodes[name].record.desired.provider if name in nodes else pin.group.provider
            if provider in undone:
                names.add(name)
    return names
