"""Run the requested measurements for each number of nodes, and calculate the figures."""

from collections.abc import Callable, Iterator
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages import ClusterShape
from tests.kits.driver.loop import ReadyCluster, StartupCost, converge
from tests.kits.driver.replies import shape_of
from tests.kits.stopwatch import gc_disabled
from tests.proofs.bench import local
from tests.proofs.bench.cycles import cycle_cost, measure_memory_per_node
from tests.proofs.bench.figures import Measure, Value, make_measurement
from tests.proofs.bench.production import converge_with_actors
from tests.proofs.bench.repairs import (
    ProfileLine,
    measure_repairs_under_load,
    measure_single_repairs,
    profile_node_losses,
)
from tests.proofs.bench.tracing import measure_trace_overhead

NODES = (1_000, 10_000, 100_000)
TRACED_MAX = 1_000
"""The maximum number of nodes in the benchmark of tracing overhead.  One cluster size is enough,
because the overhead per message does not depend on the number of nodes.
"""
GROWTH_FROM = 1_000

Progress = Callable[[str], None]
Figures = Iterator[tuple[str, float]]


class BenchmarkSelection(Struct, frozen=True):
    """The user's choice of which benchmarks to run, and at which cluster sizes."""

    nodes: tuple[int, ...] = NODES
    measures: frozenset[Measure] = frozenset(Measure) - {Measure.LOCAL}
    quick: bool = False
    """Whether to repeat each benchmark fewer times, which is faster but less precise."""
    profile: bool = False
    """Whether to also profile the handling of a node failure, at the largest cluster size."""


def run_benchmarks(wanted: BenchmarkSelection, progress: Progress) -> Iterator[Value | ProfileLine]:
    """Run the requested benchmarks, and yield each result as soon as it is measured.

    The order is: simulated clusters from smallest to largest, the CPU profile, tracing overhead,
    and real local nodes.
    """
    sizes = sorted(set(wanted.nodes))
    plan_with_few: float | None = None
    for nodes in sizes:
        size = _BenchmarksAtOneSize(nodes, wanted, progress)
        for name, measured in size.measure_metrics():
            value = make_measurement(name, nodes, measured)
            if value.figure.measure not in wanted.measures:
                continue
            yield value
            if name == "plan" and nodes == GROWTH_FROM:
                plan_with_few = measured
            elif name == "plan" and plan_with_few is not None:
                yield make_measurement("plan_growth", nodes, measured / plan_with_few)
        if wanted.profile and nodes == sizes[-1]:
            ready = size.begin_benchmark("the profile of one event")
            yield from profile_node_losses(ready, events=size.repeats.lost)
    if Measure.TRACE in wanted.measures:
        nodes = min(TRACED_MAX, sizes[0])
        progress(f"{nodes} nodes: a message with and without a trace")
        repeats = repeat_counts(nodes, quick=wanted.quick)
        cost = measure_trace_overhead(
            nodes, pairs=repeats.traced_pairs, repairs=repeats.traced_repairs
        )
        yield from _make_measurements(nodes, cost)
    if Measure.LOCAL in wanted.measures:
        # Ignore `--nodes` here, because thousands of real processes would overload this machine.
        nodes = local.NODES // 10 if wanted.quick else local.NODES
        progress(f"{nodes} nodes: real ones, from nothing to ready")
        yield from _make_measurements(nodes, local.measure_node_startup(nodes))
        progress("1 node: prints as fast as it can")
        yield from _make_measurements(1, local.measure_output_flood())


def _make_measurements(nodes: int, figures: dict[str, float]) -> list[Value]:
    """Convert {metric name: value}, measured with `nodes` nodes, into results for the report."""
    return [make_measurement(name, nodes, measured) for name, measured in figures.items()]


class _BenchmarksAtOneSize:
    """Runs the benchmarks for one cluster size, reusing one simulated cluster between them."""

    def __init__(self, nodes: int, wanted: BenchmarkSelection, progress: Progress) -> None:
        self._nodes = nodes
        self._measures = wanted.measures
        self._progress = progress
        self.repeats = repeat_counts(nodes, quick=wanted.quick)
        self._unlimited = shape_of(nodes, in_flight=nodes)

    def measure_metrics(self) -> Figures:
        """Run the requested benchmarks, and yield the name and value of each metric."""
        wanted, repeats = self._measures, self.repeats
        # Run both the `pass` and the `plan` benchmark if either is wanted, because the report
        # includes the ratio of their times.
        if wanted & {Measure.PASS, Measure.PLAN}:
            ready = self.begin_benchmark("full pass, planning after one event")
            yield from cycle_cost(ready, turns=repeats.turns, planned=repeats.planned).items()
        if Measure.EVENT in wanted:
            ready = self.begin_benchmark("one event through the mailbox")
            yield from measure_single_repairs(ready, events=repeats.lost).items()
        if Measure.CONVERGE in wanted:
            yield from self._measure_startup_variants()
        if Measure.ACTORS in wanted:
            yield from self._measure_actor_overhead()
        if Measure.REPAIRS in wanted:
            ready = self.begin_benchmark("1000 repairs a second")
            yield from measure_repairs_under_load(ready, seconds=repeats.repair_seconds).items()
        if Measure.MEMORY in wanted:
            yield from measure_memory_per_node(self.begin_benchmark("memory of a node")).items()

    def begin_benchmark(self, measurement: str) -> ReadyCluster:
        """Report that the benchmark `measurement` starts, and return a running cluster for it."""
        ready = self._batched_startup_result[0]
        self._report_progress(measurement)
        return ready

    def _report_progress(self, measurement: str) -> None:
        self._progress(f"{self._nodes} nodes: {measurement}")

    @cached_property
    def _batched_startup_result(self) -> tuple[ReadyCluster, StartupCost]:
        """Start all nodes of a simulated cluster, and return its final state and the time taken.

        Pending provider calls are answered together rather than one at a time.  The result is
        cached, so that several benchmarks can share the cluster.
        """
        self._report_progress("converges in batches, no limit")
        return self._measure_fastest_startup(self._unlimited, one_at_a_time=False)

    def _measure_fastest_startup(
        self, shape: ClusterShape, *, one_at_a_time: bool
    ) -> tuple[ReadyCluster, StartupCost]:
        """Start a simulated cluster several times, and return the result of the fastest startup."""
        fastest = None
        for _ in range(self.repeats.converged):
            with gc_disabled():
                ready, work = converge(shape, one_at_a_time=one_at_a_time)
            if fastest is None or work.driver_seconds < fastest[1].driver_seconds:
                fastest = ready, work
        assert fastest is not None, "nothing was repeated"
        return fastest

    def _measure_startup_variants(self) -> Figures:
        """Time a simulated cluster's startup in four ways, and yield each metric's name and value.

        The provider answers either in batches or one call at a time, and either with or without a
        limit on simultaneous calls.
        """
        work = self._batched_startup_result[1]
        yield "converge_batches", work.driver_seconds
        yield "message_batches", work.driver_seconds / work.messages * 1e6
        yield "messages_batches", work.messages / self._nodes
        limited = shape_of(self._nodes)
        self._report_progress("converges in batches, 64 in flight")
        work = self._measure_fastest_startup(limited, one_at_a_time=False)[1]
        yield "converge_batches_limited", work.driver_seconds
        self._report_progress("converges reply by reply, no limit")
        work = self._measure_fastest_startup(self._unlimited, one_at_a_time=True)[1]
        yield "converge_single", work.driver_seconds
        yield "message_single", work.driver_seconds / work.messages * 1e6
        yield "messages_single", work.messages / self._nodes
        self._report_progress("converges reply by reply, 64 in flight")
        yield (
            "converge_single_limited",
            self._measure_fastest_startup(limited, one_at_a_time=True)[1].driver_seconds,
        )

    def _measure_actor_overhead(self) -> Figures:
        """Time a cluster's startup with and without actor threads, and yield the metrics."""
        alone, with_actors = [self._batched_startup_result[1].wall_seconds], []
        self._report_progress("converges with real actors")
        # Alternate the runs with and without actors, so that other programs slow down both equally.
        for turn in range(self.repeats.converged):
            if turn:
                with gc_disabled():
                    alone.append(converge(self._unlimited, one_at_a_time=False)[1].wall_seconds)
            with gc_disabled():
                with_actors.append(converge_with_actors(self._unlimited))
        yield "actors", min(with_actors)
        yield "actors_to_loop", min(with_actors) / min(alone)


LARGE_FROM = 10_001
"""The cluster size, in nodes, at or above which slow benchmarks are repeated fewer times."""


class RepeatCounts(Struct, frozen=True):
    """The settings for how many times each benchmark is repeated at one cluster size."""

    converged: int
    """How many times each variant of the cluster startup benchmark is repeated."""
    turns: int
    """How many times the benchmarks of a planning cycle and of replanning are repeated."""
    planned: int
    """How many node failures are timed in each repetition of the replanning benchmark."""
    lost: int
    """How many node failures are simulated to time or profile the driver's reaction to a failure.
    """
    repair_seconds: float
    """The duration of the repair benchmark, which simulates node failures at a constant rate."""
    traced_pairs: int
    """How many times the tracing benchmark compares a traced run with an untraced run."""
    traced_repairs: int
    """How many node failures are simulated in each run of the tracing benchmark."""


THOROUGH = RepeatCounts(3, 101, 27, 300, 3.0, 5, 60)
LARGE = replace(THOROUGH, converged=1, turns=11)
QUICK = RepeatCounts(1, 11, 27, 100, 1.0, 2, 10)


def repeat_counts(nodes: int, *, quick: bool) -> RepeatCounts:
    """Return how many times to repeat each benchmark for a cluster of `nodes` nodes."""
    if quick:
        return QUICK
    return LARGE if nodes >= LARGE_FROM else THOROUGH
