"""Finds the jobs that must run again because a `matrix` job in their `after` has changed.

A new shape may give a `matrix` job new work or different rows.  The nodes of the jobs that depend
on it are then marked as outdated.  The flag is stored in each node's `Life`, so it survives a stop
and a killed reconciler.  Only the difference between two shapes counts, so a takeover with the same
shape marks nothing.

Jobs without a `matrix` do not have this effect, because released versions promise that restarting
them leaves dependent jobs alone.

A pruned trial runs again whenever a success would, because its numbers no longer count either.
"""

from collections.abc import Mapping
from graphlib import TopologicalSorter

from msgspec.structs import replace

from cluster_reconciler.decider.life import JobResult, Life
from cluster_reconciler.decider.lives.groups import is_outdated
from cluster_reconciler.decider.plan import ExpandedShape, expand_shape
from cluster_reconciler.decider.state import ManagedNode, lifecycle_of
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, LogicalNodeSpec, NodeGroupId
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.shape import first_node
from cluster_reconciler.messages.spec_changes import SpecChange, change_between

_Nodes = Mapping[LogicalNodeId, ManagedNode]


def overtaken(nodes: _Nodes, old: ExpandedShape, new: ExpandedShape) -> list[LogicalNodeId]:
    """Return the jobs that must run again because a change of configuration affects their inputs.

    `old` and `new` are the two configurations.  Only changes to a parameter sweep (`matrix`) count.
    For example, if a sweep gains a task, every job that has already started and depends on that
    sweep, directly or indirectly, runs again.
    """
    grids = (job for job in new.followers if new.lives[job].matrix)
    owing = {job: owed for job in grids if (owed := _owed(job, nodes, new))}
    changed = set(map(group_of, (old.removed ^ new.removed).difference(new.shape.cancelled)))
    changed |= {job for job in owing.keys() & old.lives if owing[job] - _owed(job, nodes, old)}
    grids = (job for job in old.cancelled if job in new.shape.rows)
    changed |= {job for job in grids if not new.nodes.keys().isdisjoint(old.cancelled[job])}
    steps = {name: group.after for name, group in new.lives.items() if group.after}
    to_repeat: list[LogicalNodeId] = []
    for name in filter(steps.__contains__, TopologicalSorter(steps).static_order()):
        named = old.lives[name].after if name in old.lives else ()
        if any(job in changed or (job in owing and job not in named) for job in steps[name]):
            begun = [node_id for node_id in new.members[name] if _is_open(nodes.get(node_id))]
            to_repeat += begun
            if new.lives[name].open_matrix:  # Its kept results would answer rows that come later.
                kept = (node_id for node_id in new.removed if group_of(node_id) == name)
                to_repeat += sorted(node_id for node_id in kept if _is_open(nodes.get(node_id)))
            if not new.nodes.keys().isdisjoint(begun):  # A stopped job counts from its `start`.
                changed.add(name)
    return to_repeat


def marked(life: Life | None) -> Life | None:
    """Return a copy of a job's state with `is_overtaken` set, or None if `life` is None.

    That flag makes the job run again, because a job that it depends on has changed.
    """
    return life and replace(life, is_overtaken=True)


def unpruned(
    nodes: _Nodes, old: ExpandedShape, new: ExpandedShape, *, pins_begun: bool = False
) -> ExpandedShape:
    """Return `new`, in which the pruned trials run again if a success in their place would.

    `pins_begun` is set for `apply --no-restart`, which repeats only the steps after changed rows.
    """
    trials = old.shape.pruned.keys() & new.shape.pruned.keys() & new.stopped.keys()
    if not trials:
        return new
    steps = set(map(group_of, overtaken(nodes, old, new)))
    again = {name for name in trials if group_of(name) in steps}
    if not pins_begun and old.shape.groups != new.shape.groups:
        again |= {name for name in trials if _is_edited(name, nodes.get(name), old, new)}
    return expand_shape(without_pruning(new.shape, frozenset(again)), new) if again else new


def _is_edited(
    name: LogicalNodeId, node: ManagedNode | None, old: ExpandedShape, new: ExpandedShape
) -> bool:
    """Return whether the change from `old` to `new` gives a pruned trial other work."""

    def differs(was: LogicalNodeSpec, spec: LogicalNodeSpec) -> bool:
        restarts = change_between(was, spec) in {SpecChange.NEW_LIFE, SpecChange.NEW_MACHINE}
        return restarts and not new.is_same_work(was, spec)

    spec = new.stopped[name]
    ran = node.record.desired if node else spec
    if node and not differs(ran, new.on(spec, ran.provider)):
        return False  # This may undo an edit that the trial never got.
    if name not in old.stopped:
        return node is not None  # Its row returns, and has missed the edits meanwhile.
    was, now = (each.shape.group_on(each.lives[spec.group_id], ran.provider) for each in (old, new))
    return differs(first_node(was), first_node(now))


def without_pruning(shape: ClusterShape, afresh: frozenset[str]) -> ClusterShape:
    """Return the shape in which the trials that run from scratch were never pruned."""
    pruned = afresh.intersection(shape.pruned)
    if not pruned and afresh.isdisjoint(shape.exempt):
        return shape
    return replace(
        shape,
        stopped=tuple(node for node in shape.stopped if node not in pruned),
        cancelled=tuple(node for node in shape.cancelled if node not in pruned),
        pruned={node: cause for node, cause in shape.pruned.items() if node not in pruned},
        exempt=tuple(node for node in shape.exempt if node not in afresh),
    )


def _is_open(node: ManagedNode | None) -> bool:
    if node is None or node.life is None:
        return False
    return lifecycle_of(node).is_job and not node.life.is_overtaken


def _owed(job: NodeGroupId, nodes: _Nodes, desired: ExpandedShape) -> set[LogicalNodeId]:
    """Return the nodes of the group `job` that still have to run.

    A node need not run if the user has stopped it, or if it has already succeeded with the current
    configuration.
    """

    def holds(node_id: LogicalNodeId) -> bool:
        node = nodes.get(node_id)
        if node is None or node.life is None or node.life.outcome is not JobResult.SUCCEEDED:
            return False
        return not is_outdated(node, desired.nodes[node_id], desired)

    return {n for n in desired.members[job] if n in desired.nodes and not holds(n)}
