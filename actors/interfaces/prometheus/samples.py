"""The names and meanings of all metrics, and their values for one cluster.

A label's value is the name of a run, group or provider, or one of a fixed list.  Nothing that a
node or a provider says, and nothing of a command, gets into a metric.

A scrape sends no message to the driver.  It therefore never waits for or delays the driver, and
does not appear in the trace.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import accumulate
from statistics import fmean
from time import monotonic, thread_time
from typing import Literal, NamedTuple

from msgspec import Struct, field

from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.reports.events import state_word
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeUsage, cluster_status
from cluster_reconciler.actors.runtime.assembly import Assembly
from cluster_reconciler.executors.operations.call_counts import BOUNDS_S, CallStatistics
from cluster_reconciler.messages import NodeGroupId, Spend

PREFIX = "cluster_reconciler_"
HOUR_S = 3600

STATES = (
    "queued",
    "starting",
    "setup",
    "running",
    "unreachable",
    "restarting",
    "finishing",
    "stopping",
    "stopped",
    "succeeded",
    "failed",
    "skipped",
    "cancelled",
)
"""All node states that `state_word` can return."""

METRICS: dict[str, tuple[Literal["gauge", "counter", "histogram"], str]] = {
    "nodes": ("gauge", "Nodes by their state, as `status` shows it."),
    "nodes_wanted": ("gauge", "Nodes that the group should have, without the stopped ones."),
    "node_restarts": ("counter", "Restarts of nodes, after a failure, a change or a request."),
    "node_failures": ("counter", "Failures of a node's command or machine."),
    "job_results": ("counter", "Jobs whose command has succeeded, or has failed with no try left."),
    "nodes_idle": (
        "gauge",
        "Nodes idle for minutes that cost money, hold GPUs or are silent jobs.",
    ),
    "idle_dollars_per_second": ("gauge", "The prices of the machines of idle nodes."),
    "cpu_usage_cores": ("gauge", "Cores that the group's nodes use."),
    "memory_usage_bytes": ("gauge", "Memory that the group's nodes use."),
    "gpu_utilization_ratio": ("gauge", "How busy the GPUs are, as the mean over the nodes."),
    "gpu_memory_usage_bytes": ("gauge", "GPU memory that the group's nodes use."),
    "converged": ("gauge", "1 if all nodes match the shape."),
    "stalled": ("gauge", "1 if a rolling update or a start is stuck until somebody acts."),
    "provider_call_duration_seconds": ("histogram", "Calls to a provider that have ended."),
    "provider_call_errors": ("counter", "Calls to a provider that have failed."),
    "provider_calls_in_progress": ("gauge", "Calls to a provider that have not returned yet."),
    "mailbox_messages": ("gauge", "Messages that wait for the driver."),
    "unknown_machines": ("gauge", "Machines of the run that a provider lists and no node has."),
    "rented_machines": ("gauge", "Rented machines that exist or may exist."),
    "unpriced_machines": ("gauge", "Rented machines whose price is missing from the spend."),
    "spend_dollars": ("gauge", "Estimated costs so far, also under earlier reconcilers."),
    "spend_dollars_per_second": ("gauge", "The prices of all rented machines."),
    "budget_dollars": ("gauge", "The budget's total."),
    "budget_dollars_per_second": ("gauge", "The budget's per_hour."),
    "budget_remaining_seconds": ("gauge", "Time until the budget stops the run, at this rate."),
}


CACHE_TIME_FACTOR = 50
"""How long the node counts for Prometheus are cached, as a multiple of the CPU time that computing
them took.

This limits scrapes to 2 % of a core, while a small cluster's counts stay fresh.
"""

WhyStalled = Callable[[ClusterStatus], str | None]


class GroupCountsAndUsage(Struct):
    """The node counts and resource usage of one group."""

    wanted: int = 0
    states: Counter[str] = field(default_factory=Counter)
    idle: int = 0
    idle_per_hour: float = 0.0
    usage: list[NodeUsage] = []
    """The resource usage of each node that has a measurement."""


class NodeMetricsSnapshot(Struct, frozen=True):
    """A snapshot of the metrics that are costly to compute because every node must be examined,
    such as the number of nodes in each state.
    """

    groups: dict[NodeGroupId, GroupCountsAndUsage]
    converged: bool
    stalled: bool
    spend: Spend | None


class NodeCounter:
    """Counts a cluster's nodes by group and state, for the Prometheus metrics.

    The counts are cached briefly, so that frequent requests stay cheap.  This class is thread-safe.
    """

    def __init__(self, assembly: Assembly, why_stalled: WhyStalled | None = None) -> None:
        """Prepare to count a cluster's nodes.  `assembly` gives access to the cluster's state.

        `why_stalled(status)` is an extra check for a stuck run.  If it returns a reason, the
        `stalled` metric is set.
        """
        self._assembly, self._why_stalled = assembly, why_stalled
        self._lock = threading.Lock()
        self._latest: NodeMetricsSnapshot | None = None
        self._good_until = 0.0

    def latest(self) -> NodeMetricsSnapshot:
        """Return the cached node counts, recomputing them if they have expired."""
        with self._lock:
            if self._latest is None or monotonic() >= self._good_until:
                began = thread_time()
                self._latest = self._count_nodes()
                self._good_until = monotonic() + CACHE_TIME_FACTOR * (thread_time() - began)
            return self._latest

    def _count_nodes(self) -> NodeMetricsSnapshot:
        """Count each group's nodes by state, and gather their resource usage and the spend."""
        assembly, view = self._assembly, self._assembly.view
        while True:
            desired, state = view.desired, view.state()
            if desired is view.desired:
                break
        status = cluster_status(state, desired, assembly.clock.now(), restarts=view.restarts())
        status = assembly.usage.with_usage(assembly.notices.with_wait_reasons(status))
        groups = {group.group_id: GroupCountsAndUsage() for group in desired.shape.groups}
        for node in status.nodes:
            if (group := groups.get(node.group)) is None:
                group = groups[node.group] = GroupCountsAndUsage()
            group.wanted += node.desired
            group.states[state_word(node)] += 1
            if node.usage is not None:
                group.usage.append(node.usage)
            if node.is_idle:
                group.idle += 1
                group.idle_per_hour += node.price or 0.0
        is_heard = not any(node.unreachable for node in status.nodes)
        is_stalled = bool(status.stalled or (self._why_stalled and self._why_stalled(status)))
        return NodeMetricsSnapshot(groups, status.converged and is_heard, is_stalled, status.spend)


class MetricValue(NamedTuple):
    """One value of a Prometheus metric with its labels, such as the number of running nodes in one
    group.  `METRICS` lists the metrics.
    """

    metric: str
    labels: dict[str, str]
    value: float
    suffix: str = ""


def metric_values(assembly: Assembly, census: NodeMetricsSnapshot) -> Iterator[MetricValue]:
    """Yield all metric samples of one cluster.

    Counters that are still zero are included, because Prometheus would otherwise miss their first
    increase.
    """
    totals = assembly.view.event_counts_by_group()
    for name in sorted({*census.groups, *(name for name, _ in totals)}):
        group, labels = census.groups.get(name) or GroupCountsAndUsage(), {"group": str(name)}
        for state in STATES:
            yield MetricValue("nodes", labels | {"state": state}, group.states[state])
        yield MetricValue("nodes_wanted", labels, group.wanted)
        yield from _resource_usage_samples(group, labels)
        for metric, more, kind in (
            ("node_restarts", {}, EventKind.RESTARTED),
            ("node_failures", {}, EventKind.FAILED),
            ("job_results", {"result": "succeeded"}, EventKind.SUCCEEDED),
            ("job_results", {"result": "failed"}, EventKind.GIVEN_UP),
        ):
            yield MetricValue(metric, labels | more, totals.get((name, kind), 0), "_total")
    yield MetricValue("converged", {}, census.converged)
    yield MetricValue("stalled", {}, census.stalled)
    yield MetricValue("mailbox_messages", {}, assembly.actor.depth)
    yield MetricValue("unknown_machines", {}, len(assembly.machines.leaked_machines()))
    yield from _spend_samples(census.spend or Spend(0.0, 0.0, 0))
    for provider, counts in assembly.call_counts.items():
        for operation, calls in counts.read().items():
            yield from _provider_call_samples(calls, {"provider": provider, "operation": operation})


def _resource_usage_samples(
    group: GroupCountsAndUsage, labels: dict[str, str]
) -> Iterator[MetricValue]:
    """Yield the Prometheus samples for a group's CPU, memory and GPU usage, and for its idle nodes.

    Unmeasured values are omitted, because zero would look idle.
    """
    yield MetricValue("nodes_idle", labels, group.idle)
    yield MetricValue("idle_dollars_per_second", labels, group.idle_per_hour / HOUR_S)
    if cores := [usage.cpu for usage in group.usage if usage.cpu is not None]:
        yield MetricValue("cpu_usage_cores", labels, sum(cores))
    if memory := [usage.memory for usage in group.usage if usage.memory is not None]:
        yield MetricValue("memory_usage_bytes", labels, sum(memory))
    if percents := [usage.gpu for usage in group.usage if usage.gpu is not None]:
        yield MetricValue("gpu_utilization_ratio", labels, fmean(percents) / 100)
    if memory := [usage.gpu_memory for usage in group.usage if usage.gpu_memory is not None]:
        yield MetricValue("gpu_memory_usage_bytes", labels, sum(memory))


def _provider_call_samples(calls: CallStatistics, labels: dict[str, str]) -> Iterator[MetricValue]:
    """Yield Prometheus samples for provider calls: their durations, errors and number running."""
    duration = "provider_call_duration_seconds"
    for bound, count in zip((*map(str, BOUNDS_S), "+Inf"), accumulate(calls.ended), strict=True):
        yield MetricValue(duration, labels | {"le": bound}, count, "_bucket")
    yield MetricValue(duration, labels, sum(calls.ended), "_count")
    yield MetricValue(duration, labels, calls.seconds, "_sum")
    yield MetricValue("provider_call_errors", labels, calls.errors, "_total")
    yield MetricValue("provider_calls_in_progress", labels, calls.running)


def _spend_samples(spend: Spend) -> Iterator[MetricValue]:
    """Yield the Prometheus samples for a run's rented machines, spend and budget."""
    yield MetricValue("rented_machines", {}, spend.machines + spend.unpriced)
    yield MetricValue("unpriced_machines", {}, spend.unpriced)
    yield MetricValue("spend_dollars", {}, spend.total)
    yield MetricValue("spend_dollars_per_second", {}, spend.per_hour / HOUR_S)
    if spend.budget and spend.budget.total is not None:
        yield MetricValue("budget_dollars", {}, spend.budget.total)
    if spend.budget and spend.budget.per_hour is not None:
        yield MetricValue("budget_dollars_per_second", {}, spend.budget.per_hour / HOUR_S)
    if spend.is_spent:
        yield MetricValue("budget_remaining_seconds", {}, 0)
    elif spend.stops_in is not None:
        yield MetricValue("budget_remaining_seconds", {}, max(0.0, spend.stops_in.total_seconds()))
