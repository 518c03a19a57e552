"""Run the requested measurements for each number of nodes, and calculate the figures."""

from collections.abc import Callable, Iterator
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.bench import local
from cluster_reconciler.actors.bench.figures import Measure, Value, value_of
from cluster_reconciler.actors.bench.loop import Ready, Work, converge
from cluster_reconciler.actors.bench.passes import memory_cost, pass_cost
from cluster_reconciler.actors.bench.production import converge_with_actors
from cluster_reconciler.actors.bench.repairs import event_cost, event_profile, repair_cost
from cluster_reconciler.actors.bench.replies import shape_of
from cluster_reconciler.actors.bench.report import ProfileLine
from cluster_reconciler.actors.bench.stopwatch import quiet
from cluster_reconciler.actors.bench.tracing import trace_cost
from cluster_reconciler.messages import ClusterShape

NODES = (1_000, 10_000, 100_000)
TRACED_MAX = 1_000
"""The largest cluster for the trace measurement.  The cost of tracing a message does not depend on
the number of nodes, so it is measured with one size only."""
GROWTH_FROM = 1_000

Progress = Callable[[str], None]
Figures = Iterator[tuple[str, float]]


class Wanted(Struct, frozen=True):
    """The requested measurements."""

    nodes: tuple[int, ...] = NODES
    measures: frozenset[Measure] = frozenset(Measure) - {Measure.LOCAL}
    quick: bool = False
    """Use fewer repeats, for rough figures."""
    profile: bool = False
    """Whether to profile one event in the largest cluster."""


def measure(wanted: Wanted, progress: Progress) -> Iterator[Value | ProfileLine]:
    """Yield each result as soon as it is measured.

    Figures come first, smallest cluster first, then the profile, tracing, and real nodes last.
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
    """Runs the measurements for one number of nodes, which share a ready cluster."""

    def __init__(self, nodes: int, wanted: Wanted, progress: Progress) -> None:
        self._nodes = nodes
        self._measures = wanted.measures
        self._progress = progress
        self.repeats = repeats_with(nodes, quick=wanted.quick)
        self._unlimited = shape_of(nodes, in_flight=nodes)

    def figures(self) -> Figures:
        """Run the requested measurements and yield their figures."""
        wanted, repeats = self._measures, self.repeats
        if wanted & {Measure.PASS, Measure.PLAN}:  # Together, because their ratio is a figure too.
            ready = self.ready_for("full pass, planning after one event")
            yield from pass_cost(ready, turns=repeats.turns, planned=repeats.planned).items()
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

    def ready_for(self, measurement: str) -> Ready:
        """Return the ready cluster, and announce what is measured with it."""
        ready = self._in_batches[0]
        self._report(measurement)
        return ready

    def _report(self, measurement: str) -> None:
        self._progress(f"{self._nodes} nodes: {measurement}")

    @cached_property
    def _in_batches(self) -> tuple[Ready, Work]:
        """Return a converged cluster for the other measurements, and the cost of converging it."""
        self._report("converges in batches, no limit")
        return self._least(self._unlimited, one_at_a_time=False)

    def _least(self, shape: ClusterShape, *, one_at_a_time: bool) -> tuple[Ready, Work]:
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
"""From this number of nodes on, slow measurements are repeated less."""


class Repeats(Struct, frozen=True):
    """The numbers of repeats for one cluster size."""

    converged: int
    """How often a new cluster is brought to ready, for each way to do it."""
    turns: int
    """How often a full pass, a bare walk and planning after one event are measured."""
    planned: int
    """Number of nodes for which planning is measured in each turn."""
    lost: int
    """Number of nodes that are lost to measure or profile one event."""
    repair_seconds: float
    """How long nodes are lost at a constant rate."""
    traced_pairs: int
    """Number of pairs of a run with a trace and a run without."""
    traced_repairs: int
    """Number of nodes that are lost in each of these runs."""


THOROUGH = Repeats(3, 101, 27, 300, 3.0, 5, 60)
LARGE = replace(THOROUGH, converged=1, turns=11)
QUICK = Repeats(1, 11, 27, 100, 1.0, 2, 10)


def repeats_with(nodes: int, *, quick: bool) -> Repeats:
    """Return the numbers of repeats for a cluster of `nodes` nodes."""
    if quick:
        return QUICK
    return LARGE if nodes >= LARGE_FROM else THOROUGH
