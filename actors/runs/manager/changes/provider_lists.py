"""Describes, for a plan, where the tasks of a provider list are and how an edit affects them."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence

from cluster_reconciler.actors.runs.shape_files.comparison import TaskProviderPlacement
from cluster_reconciler.actors.runs.shape_files.plans import PlanReport
from cluster_reconciler.actors.system.text import counted, printable, short_name_list
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.lives.failover import may_fail_over, tried_providers
from cluster_reconciler.decider.state import is_live, life_of
from cluster_reconciler.messages import ClusterShape, LogicalNodeId

_Nodes = Mapping[LogicalNodeId, ManagedNode]


def task_placements(nodes: _Nodes) -> dict[str, TaskProviderPlacement]:
    """Return, for each node that has had an attempt, its provider and whether its job is done."""
    return {
        name: TaskProviderPlacement(
            node.record.desired.provider, bool(node.life and node.life.is_done)
        )
        for name, node in nodes.items()
    }


def removed_provider_lines(report: PlanReport, shape: ClusterShape, nodes: _Nodes) -> Iterator[str]:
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
            f"! {provider} is no longer listed, but finishes {short_name_list(names)}; "
            "`restart` moves a task at once"
        )
    for provider, names in waiting.items():
        yield printable(f"! {short_name_list(names)} would stop waiting at {provider}")


def over_parallel_warnings(shape: ClusterShape, nodes: _Nodes) -> Iterator[str]:
    """Yield a warning for each provider that has more of a service's nodes than its `parallel`
    allows.
    """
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


def entries_gaining_failover(old: ClusterShape, new: ClusterShape) -> list[tuple[str, str]]:
    """Return the job and the provider of each entry to which an edit adds `failover`."""

    def failover_entries(shape: ClusterShape) -> list[tuple[str, str]]:
        """Return (job, provider) for each provider that a job lists with `failover`."""
        jobs = (group for group in shape.groups if group.boot.is_job)
        return [(g.group_id, e.provider) for g in jobs for e in g.providers if e.failover]

    known = failover_entries(old)
    return [key for key in failover_entries(new) if key not in known]


def failover_rerun_warnings(
    report: PlanReport, entries: Sequence[tuple[str, str]], nodes: _Nodes
) -> Iterator[str]:
    """Yield warnings about the failed tasks that may run again because of `failover`.

    `entries` are the (group, provider) pairs that gain that option.
    """
    kept = (LogicalNodeId(plan.node) for plan in report.nodes if plan.change == "kept")
    failed = [task for task in map(nodes.get, kept) if task and may_fail_over(task)]
    for group, provider in entries:
        tasks = (task for task in failed if task.record.group_id == group)
        names = [t.record.logical_node_id for t in tasks if provider not in tried_providers(t)]
        if names:
            count = counted(len(names), "failed task")
            yield printable(f"! {count} may run again on {provider}: {short_name_list(names)}")
