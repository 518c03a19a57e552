"""Tells a plan where the tasks of jobs that list providers are, and what a shorter list does."""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from cluster_reconciler.actors.shapes.comparison import PlacedTask
from cluster_reconciler.actors.shapes.plans import PlanReport
from cluster_reconciler.actors.system.text import listed, printable
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.state import is_live, life_of
from cluster_reconciler.messages import ClusterShape, LogicalNodeId

_Nodes = Mapping[LogicalNodeId, ManagedNode]


def placed_tasks(nodes: _Nodes) -> dict[str, PlacedTask]:
    """Return the provider of each node that has had an attempt."""
    return {
        name: PlacedTask(node.record.desired.provider, bool(node.life and node.life.is_done))
        for name, node in nodes.items()
    }


def leaving_lines(report: PlanReport, shape: ClusterShape, nodes: _Nodes) -> Iterator[str]:
    """Say what becomes of the unfinished tasks on the providers that `shape` no longer lists."""
    running = defaultdict(list)
    waiting = defaultdict(list)
    for plan in report.nodes:
        node = nodes.get(LogicalNodeId(plan.node))
        if node is None or plan.change != "kept" or not is_live(node):
            continue
        provider = node.record.desired.provider
        if provider not in shape.former_entries(node.record.group_id):
            continue
        if life_of(node).runs:
            running[provider].append(plan.node)
        elif not life_of(node).has_succeeded:
            waiting[provider].append(plan.node)
    for provider, names in running.items():
        yield printable(
            f"! {provider} is no longer listed, but finishes {listed(names)}; "
            "`restart` moves a task at once"
        )
    for provider, names in waiting.items():
        yield printable(f"! {listed(names)} would stop waiting at {provider}")
