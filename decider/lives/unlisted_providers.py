"""Keeps the results of a provider that has been taken off a job's list."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from cluster_reconciler.decider.life import JobResult, Life
from cluster_reconciler.decider.lives.groups import is_outdated
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.state import (
    ManagedNode,
    life_of,
)
from cluster_reconciler.messages import LogicalNodeId
from cluster_reconciler.messages.shape import first_node
from cluster_reconciler.messages.spec_changes import is_same_work


def kept_successes(
    nodes: Mapping[LogicalNodeId, ManagedNode], old: ExpandedShape, new: ExpandedShape
) -> Iterator[tuple[LogicalNodeId, Life]]:
    """Yield the successes that still count although their provider has left the list."""
    for name in {*old.provider_lists, *new.provider_lists} & old.lives.keys() & new.lives.keys():
        was = {group.provider: first_node(group) for group in old.lives[name].on_each_provider()}
        now = {group.provider: first_node(group) for group in new.lives[name].on_each_provider()}
        if not any(is_same_work(was[at], now[at]) for at in was.keys() & now.keys()):
            continue
        for node_id in new.members[name]:
            node, spec, before = nodes.get(node_id), new.nodes.get(node_id), old.nodes.get(node_id)
            if node is None or not (spec and before) or node.record.desired.provider in now:
                continue
            if life_of(node).outcome is JobResult.SUCCEEDED and not is_outdated(node, before, old):
                yield node_id, replace(life_of(node), stands_for=spec)
