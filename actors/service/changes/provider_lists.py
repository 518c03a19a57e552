"""Tells a plan where the tasks of jobs that list providers are, and what a new list does."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

from cluster_reconciler.actors.shapes.comparison import PlacedTask
from cluster_reconciler.actors.shapes.plans import PlanReport
from cluster_reconciler.actors.system.text import counted, listed, printable
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.lives.failover import may_fail_over, tried_providers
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


def surplus_lines(shape: ClusterShape, nodes: _Nodes) -> Iterator[str]:
    """Say how many nodes of each service would leave an entry because of its `parallel`."""
    for group in shape.groups:
        if group.boot.is_job or not group.providers:
            continue
        wanted = filter(None, map(nodes.get, shape.tasks_of(group)))
        held = Counter(node.record.desired.provider for node in wanted if is_live(node))
        for entry in group.providers:
            if entry.parallel is not None and held[entry.provider] > entry.parallel:
                surplus = counted(held[entry.provider] - entry.parallel, "node")
                yield printable(
                    f"! {surplus} of {group.group_id} would leave {entry.provider} at once, "
                    f"because of its parallel = {entry.parallel}"
                )


def new_failovers(old: ClusterShape, new: ClusterShape) -> list[tuple[str, str]]:
    """Return the group and the provider of each entry to which an edit adds `failover`."""

    def with_key(shape: ClusterShape) -> list[tuple[str, str]]:
        return [(g.group_id, e.provider) for g in shape.groups for e in g.providers if e.failover]

    known = with_key(old)
    return [key for key in with_key(new) if key not in known]


def revival_lines(
    report: PlanReport, entries: Sequence[tuple[str, str]], nodes: _Nodes
) -> Iterator[str]:
    """Say which failed tasks these entries may take, each given as a group and a provider."""
    kept = (LogicalNodeId(plan.node) for plan in report.nodes if plan.change == "kept")
    failed = [task for task in map(nodes.get, kept) if task and may_fail_over(task)]
    for group, provider in entries:
        tasks = (task for task in failed if task.record.group_id == group)
        names = [t.record.logical_node_id for t in tasks if provider not in tried_providers(t)]
        if names:
            count = counted(len(names), "failed task")
            yield printable(f"! {count} may run again on {provider}: {listed(names)}")
