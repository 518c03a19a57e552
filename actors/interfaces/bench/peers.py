"""Measure the reconcilers of other tools (peers) and ours with the same work, in one process.

Code for a single peer is in its own module, which imports the peer only when it is measured.  No
process is started and no connection is opened.

The speed of a machine changes over time, so the peer and ours alternate, and the median counts.
Times are CPU time of one thread, so other programs do not affect them.  Garbage is not collected
during a measurement.  Before the first measurement the peer starts a few nodes without being timed.
This shows whether the installed version works, and keeps the time for imports out of the results.

What is comparable: both start without nodes and request all nodes at once, without a limit on
simultaneous operations.  Every request is fulfilled before the next cycle, and no log is written.
Only the reconciler is timed, not the code that fulfils its requests.  `peers_ray` and `peers_dask`
describe the differences.
"""

from collections.abc import Callable
from contextlib import closing
from importlib import metadata
from statistics import median
from typing import Protocol

from msgspec import Struct

from cluster_reconciler.actors.interfaces.bench.loop import DriverLoop
from cluster_reconciler.actors.interfaces.bench.peers_dask import DaskCluster
from cluster_reconciler.actors.interfaces.bench.peers_ray import RayCluster
from cluster_reconciler.actors.interfaces.bench.replies import shape_of
from cluster_reconciler.actors.interfaces.bench.report import SkippedTool, ToolComparison
from cluster_reconciler.actors.interfaces.bench.stopwatch import gc_disabled
from cluster_reconciler.messages import SafetyTick, Trigger

TURNS = 3
"""How many times each tool in the benchmark comparison is measured, each time on a new cluster."""
STEADY_CYCLES = 5
"""How many idle planning cycles are timed on each benchmark cluster once all its nodes run."""
TRIAL_NODES = 3


class ReconcilerBenchCluster:
    """This project's side of a benchmark against other tools: the real driver, managing simulated
    nodes.

    No startup step is skipped, from requesting a node's machine until the node has joined the
    cluster and is ready.  Time spent in the simulated provider is not counted.
    """

    def __init__(self, nodes: int) -> None:
        self.loop = DriverLoop(shape_of(nodes, in_flight=nodes))

    def converge(self) -> float:
        """Start all simulated nodes, and return the driver's CPU seconds.  Call this only once."""
        return self.loop.converge_in_batches(Trigger())

    def time_idle_cycle(self) -> float:
        """Return the CPU seconds of one planning cycle with nothing to do.  Call
        `converge` first.
        """
        return self.loop.time_messages(Trigger())

    def time_full_cycle(self) -> float:
        """Return the CPU seconds of one periodic planning cycle, which checks every node."""
        return self.loop.time_messages(SafetyTick())

    def close(self) -> None:
        """Do nothing: there are no resources to release."""


class BenchCluster(Protocol):
    """A cluster of one tool in the benchmark, such as Ray or Dask.

    The benchmark calls these methods to start the nodes and to measure the tool's CPU time.
    """

    def converge(self) -> float:
        """Start all nodes, and return the CPU seconds that the tool used.  Call this only once."""

    def time_idle_cycle(self) -> float:
        """Return the CPU seconds of one planning cycle with nothing to do.  Call
        `converge` first.
        """

    def close(self) -> None:
        """Release all resources."""


class ComparedTool(Struct, frozen=True):
    """Another tool, such as Ray or Dask, that the benchmark compares this project with."""

    name: str
    """The Python package name of the tool to compare with, such as `ray`."""
    install: str
    """The pip requirement that installs the tool to compare with, such as `ray>=2.60`."""
    begin: Callable[[int], BenchCluster]
    """A function that creates the compared tool's benchmark cluster, given the number of nodes."""


PEERS = (
    ComparedTool("ray", "ray>=2.60", RayCluster),
    ComparedTool("distributed", "distributed>=2026.8", DaskCluster),
)


class ToolTimings(Struct):
    """The CPU times, in seconds, collected for one tool over all repetitions of the benchmark."""

    converge: list[float] = []
    steady: list[float] = []
    full_pass: list[float] = []
    """The CPU seconds of each planning cycle that checked every node.  These are measured only for
    this project, not for the tools that it is compared with.
    """

    def measure_cluster(self, cluster: BenchCluster) -> None:
        """Record how long `cluster` takes to start its nodes, and then to check them when nothing
        has changed.
        """
        self.converge.append(cluster.converge())
        self.steady += [cluster.time_idle_cycle() for _ in range(STEADY_CYCLES)]


def benchmark_against_tool(
    peer: ComparedTool,
    nodes: int,
    progress: Callable[[str], None],
    ours: type[ReconcilerBenchCluster] = ReconcilerBenchCluster,
) -> ToolComparison | SkippedTool:
    """Benchmark another tool against this project, calling `progress` before each repetition.

    Return `SkippedTool` if the tool is not installed or does not work.
    """
    try:
        version = metadata.version(peer.name)
    except metadata.PackageNotFoundError:
        return SkippedTool(peer.name, peer.install, "not installed")
    try:
        with closing(peer.begin(TRIAL_NODES)) as trial:
            trial.converge()
            trial.time_idle_cycle()
    except Exception as error:  # noqa: BLE001 - private code can fail in any way
        return SkippedTool(peer.name, peer.install, f"{version} is unusable: {error!r}")
    theirs, our_times = ToolTimings(), ToolTimings()
    for turn in range(TURNS):
        progress(f"{peer.name} {version}: turn {turn + 1} of {TURNS}, {nodes} nodes")
        for is_peer in (True, False) if turn % 2 == 0 else (False, True):
            if is_peer:
                with gc_disabled(), closing(peer.begin(nodes)) as cluster:
                    theirs.measure_cluster(cluster)
            else:
                with gc_disabled(), closing(ours(nodes)) as our_cluster:
                    our_times.measure_cluster(our_cluster)
                    our_times.full_pass += [
                        our_cluster.time_full_cycle() for _ in range(STEADY_CYCLES)
                    ]
    return compare_times(peer.name, version, nodes, theirs, our_times)


def compare_times(
    peer: str, version: str, nodes: int, theirs: ToolTimings, ours: ToolTimings
) -> ToolComparison:
    """Summarize the benchmark times of another tool and of this project as medians and ratios."""
    converge, steady = median(theirs.converge), median(theirs.steady)
    ours_converge, ours_steady = median(ours.converge), median(ours.steady)
    full_pass = median(ours.full_pass)
    return ToolComparison(
        peer=peer,
        version=version,
        nodes=nodes,
        converge_seconds=converge,
        ours_converge_seconds=ours_converge,
        converge_ratio=converge / ours_converge,
        steady_seconds=steady,
        ours_steady_seconds=ours_steady,
        steady_ratio=steady / ours_steady,
        ours_full_pass_seconds=full_pass,
        full_pass_ratio=steady / full_pass,
    )
