"""Run the requested measurements for each number of nodes, and calculate the figures."""

from collections.abc import Callable, Iterator
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.bench import local
from cluster_reconciler.actors.bench.cycles import cycle_cost, memory_cost
from cluster_reconciler.actors.bench.figures import Measure, Value, value_of
from cluster_reconciler.actors.bench.loop import ReadyCluster, Work, converge
from cluster_reconciler.actors.bench.production import converge_with_actors
from cluster_reconciler.actors.bench.repairs import event_cost, event_profile, repair_cost
from cluster_reconciler.actors.bench.replies import shape_of
from cluster_reconciler.actors.bench.report import ProfileLine
from cluster_reconciler.actors.bench.stopwatch import quiet
from cluster_reconciler.actors.bench.tracing import trace_cost
from cluster_reconciler.messages import ClusterShape

NODES = (1_000, 10_000, 100_000)
TRACED_MAX = 1_000
"""The maximum number of nodes in the benchmark of tracing overhead.  One cluster size is enough,
because the overhead per message does not depend on the number of nodes.
"""
GROWTH_FROM = 1_000

Progress = Callable[[str], None]
Figures = Iterator[tuple[str, float]]


class BenchChoice(Struct, frozen=True):
    """The user's choice of which benchmarks to run, and at which cluster sizes."""

    nodes: tuple[int, ...] = NODES
    measures: frozenset[Measure] = frozenset(Measure) - {Measure.LOCAL}
    quick: bool = False
    """Whether to repeat each benchmark fewer times, which is faster but less precise."""
    profile: bool = False
    """Whether to also profile the handling of a node failure, at the largest cluster size."""


def measure(wanted: BenchChoice, progress: Progress) -> Iterator[Value | ProfileLine]:
    """Run the requested benchmarks, and yield each result as soon as it is measured.

    The order is: simulated clusters from smallest to largest, the CPU profile, tracing overhead,
    and real local nodes.
    """
    sizes = sorted(set(wanted.nodes))
    plan_with_few: float | None = None
    for nodes in sizes:
        size = _Size(nodes, wanted, progress)
        for name, measured in size.figures():
            if (value := value_of(name, nodes, measured)).measure not in wanted.measures:
                continue
            yield value
            if name == "plan" and nodes == GROWTH_FROM:
                plan_with_few = measured
            elif name == "plan" and plan_with_few is not None:
                yield value_of("plan_growth", nodes, measured / plan_with_few)
        if wanted.profile and nodes == sizes[-1]:
            ready = size.ready_for("the profile of one event")
            yield from event_profile(ready, events=size.repeats.lost)
    if Measure.TRACE in wanted.measures:
        nodes = min(TRACED_MAX, sizes[0])
        progress(f"{nodes} nodes: a message with and without a trace")
        repeats = repeats_with(nodes, quick=wanted.quick)
        cost = trace_cost(nodes, pairs=repeats.traced_pairs, repairs=repeats.traced_repairs)
        yield from _values(nodes, cost)
    if Measure.LOCAL in wanted.measures:
        # `--nodes` does not count here: its usual numbers would bring the machine down.
        nodes = local.NODES // 10 if wanted.quick else local.NODES
        progress(f"{nodes} nodes: real ones, from nothing to ready")
        yield from _values(nodes, local.start_cost(nodes))
        progress("1 node: prints as fast as it can")
        yield from _values(1, local.flood_cost())


def _values(nodes: int, figures: dict[str, float]) -> list[Value]:
    return [value_of(name, nodes, measured) for name, measured in figures.items()]


class _Size:
    """Runs the benchmarks for one cluster size, reusing one simulated cluster between them."""

    def __init__(self, nodes: int, wanted: BenchChoice, progress: Progress) -> None:
        self._nodes = nodes
        self._measures = wanted.measures
        self._progress = progress
        self.repeats = repeats_with(nodes, quick=wanted.quick)
        self._unlimited = shape_of(nodes, in_flight=nodes)

    def figures(self) -> Figures:
        """Run the requested benchmarks, and yield the name and value of each metric."""
        wanted, repeats = self._measures, self.repeats
        if wanted & {Measure.PASS, Measure.PLAN}:  # Together, because their ratio is a figure too.
            ready = self.ready_for("full pass, planning after one event")
            yield from cycle_cost(ready, turns=repeats.turns, planned=repeats.planned).items()
        if Measure.EVENT in wanted:
            ready = self.ready_for("one event through the mailbox")
            yield from event_cost(ready, events=repeats.lost).items()
        if Measure.CONVERGE in wanted:
            yield from self._converging()
        if Measure.ACTORS in wanted:
            yield from self._actors()
        if Measure.REPAIRS in wanted:
            ready = self.ready_for("1000 repairs a second")
            yield from repair_cost(ready, seconds=repeats.repair_seconds).items()
        if Measure.MEMORY in wanted:
            yield from memory_cost(self.ready_for("memory of a node")).items()

    def ready_for(self, measurement: str) -> ReadyCluster:
        """Return a simulated cluster with all nodes running, for a benchmark to use.

        `measurement` is the benchmark's name, which is shown as a progress message.
        """
        ready = self._in_batches[0]
        self._report(measurement)
        return ready

    def _report(self, measurement: str) -> None:
        self._progress(f"{self._nodes} nodes: {measurement}")

    @cached_property
    def _in_batches(self) -> tuple[ReadyCluster, Work]:
        """Start all nodes of a simulated cluster, and return its final state and the time taken.

        Pending provider calls are answered together rather than one at a time.  The result is
        cached, so that several benchmarks can share the cluster.
        """
        self._report("converges in batches, no limit")
        return self._least(self._unlimited, one_at_a_time=False)

    def _least(self, shape: ClusterShape, *, one_at_a_time: bool) -> tuple[ReadyCluster, Work]:
        fastest = None
        for _ in range(self.repeats.converged):
            with quiet():
                ready, work = converge(shape, one_at_a_time=one_at_a_time)
            if fastest is None or work.driver_seconds < fastest[1].driver_seconds:
                fastest = ready, work
        assert fastest is not None, "nothing was repeated"
        return fastest

    def _converging(self) -> Figures:
        work = self._in_batches[1]
        yield "converge_batches", work.driver_seconds
        yield "message_batches", work.driver_seconds / work.messages * 1e6
        yield "messages_batches", work.messages / self._nodes
        limited = shape_of(self._nodes)
        self._report("converges in batches, 64 in flight")
        work = self._least(limited, one_at_a_time=False)[1]
        yield "converge_batches_limited", work.driver_seconds
        self._report("converges reply by reply, no limit")
        work = self._least(self._unlimited, one_at_a_time=True)[1]
        yield "converge_single", work.driver_seconds
        yield "message_single", work.driver_seconds / work.messages * 1e6
        yield "messages_single", work.messages / self._nodes
        self._report("converges reply by reply, 64 in flight")
        yield "converge_single_limited", self._least(limited, one_at_a_time=True)[1].driver_seconds

    def _actors(self) -> Figures:
        alone, with_actors = [self._in_batches[1].wall_seconds], []
        self._report("converges with real actors")
        # Alternate, so that other programs on the machine slow down both equally.
        for turn in range(self.repeats.converged):
            if turn:
                with quiet():
                    alone.append(converge(self._unlimited, one_at_a_time=False)[1].wall_seconds)
            with quiet():
                with_actors.append(converge_with_actors(self._unlimited))
        yield "actors", min(with_actors)
        yield "actors_to_loop", min(with_actors) / min(alone)


LARGE_FROM = 10_001
"""The cluster size, in nodes, at or above which slow benchmarks are repeated fewer times."""


class Repeats(Struct, frozen=True):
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


THOROUGH = Repeats(3, 101, 27, 300, 3.0, 5, 60)
LARGE = replace(THOROUGH, converged=1, turns=11)
QUICK = Repeats(1, 11, 27, 100, 1.0, 2, 10)


def repeats_with(nodes: int, *, quick: bool) -> Repeats:
    """Return how many times to repeat each benchmark for a cluster of `nodes` nodes."""
    if quick:
        return QUICK
    return LARGE if nodes >= LARGE_FROM else THOROUGH
