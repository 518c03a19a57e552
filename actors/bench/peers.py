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

from cluster_reconciler.actors.bench.loop import DriverLoop
from cluster_reconciler.actors.bench.peers_dask import DaskCluster
from cluster_reconciler.actors.bench.peers_ray import RayCluster
from cluster_reconciler.actors.bench.replies import shape_of
from cluster_reconciler.actors.bench.report import Compared, Missing
from cluster_reconciler.actors.bench.stopwatch import quiet
from cluster_reconciler.messages import SafetyTick, Trigger

TURNS = 3
"""How many times each tool in the benchmark comparison is measured, each time on a new cluster."""
STEADY_CYCLES = 5
"""How many idle planning cycles are timed on each benchmark cluster once all its nodes run."""
TRIAL_NODES = 3


class OurCluster:
    """This project's side of a benchmark against other tools: the real driver, managing simulated
    nodes.

    No startup step is skipped, from requesting a node's machine until the node has joined the
    cluster and is ready.  Time spent in the simulated provider is not counted.
    """

    def __init__(self, nodes: int) -> None:
        self.loop = DriverLoop(shape_of(nodes, in_flight=nodes))

    def converge(self) -> float:
        """Start all nodes and return seconds of CPU time; call this only once."""
        return self.loop.converge_in_batches(Trigger())

    def steady(self) -> float:
        """Return the CPU seconds of one planning cycle with nothing to do.  Call
        `converge` first.
        """
        return self.loop.timed(Trigger())

    def full_pass(self) -> float:
        """Return the CPU seconds of one periodic planning cycle, which checks every node."""
        return self.loop.timed(SafetyTick())

    def close(self) -> None:
        """Do nothing: there are no resources to release."""


class Side(Protocol):
    """A cluster of one tool in the benchmark, such as Ray or Dask.

    The benchmark calls these methods to start the nodes and to measure the tool's CPU time.
    """

    def converge(self) -> float:
        """Start all nodes and return seconds of CPU time; call this only once."""

    def steady(self) -> float:
        """Return the CPU seconds of one planning cycle with nothing to do.  Call
        `converge` first.
        """

    def close(self) -> None:
        """Release all resources."""


class Peer(Struct, frozen=True):
    """Another tool, such as Ray or Dask, that the benchmark compares this project with."""

    name: str
    """The Python package name of the tool to compare with, such as `ray`."""
    install: str
    """The pip requirement that installs the tool to compare with, such as `ray>=2.60`."""
    begin: Callable[[int], Side]
    """A function that creates the compared tool's benchmark cluster, given the number of nodes."""


PEERS = (
    Peer("ray", "ray>=2.60", RayCluster),
    Peer("distributed", "distributed>=2026.8", DaskCluster),
)


class Times(Struct):
    """The CPU times, in seconds, collected for one tool over all repetitions of the benchmark."""

    converge: list[float] = []
    steady: list[float] = []
    full_pass: list[float] = []
    """The CPU seconds of each planning cycle that checked every node.  These are measured only for
    this project, not for the tools that it is compared with.
    """

    def add(self, cluster: Side) -> None:
        """Record how long `cluster` takes to start its nodes, and then to check them when nothing
        has changed.
        """
        self.converge.append(cluster.converge())
        self.steady += [cluster.steady() for _ in range(STEADY_CYCLES)]


def measure_peer(
    peer: Peer, nodes: int, progress: Callable[[str], None], ours: type[OurCluster] = OurCluster
) -> Compared | Missing:
    """Benchmark another tool against this project, calling `progress` before each repetition.

    Return `Missing` if the tool is not installed or does not work.
    """
    try:
        version = metadata.version(peer.name)
    except metadata.PackageNotFoundError:
        return Missing(peer.name, peer.install, "not installed")
    try:
        with closing(peer.begin(TRIAL_NODES)) as trial:
            trial.converge()
            trial.steady()
    except Exception as error:  # noqa: BLE001 - private code can fail in any way
        return Missing(peer.name, peer.install, f"{version} is unusable: {error!r}")
    theirs, our_times = Times(), Times()
    for turn in range(TURNS):
        progress(f"{peer.name} {version}: turn {turn + 1} of {TURNS}, {nodes} nodes")
        for is_peer in (True, False) if turn % 2 == 0 else (False, True):
            if is_peer:
                with quiet(), closing(peer.begin(nodes)) as cluster:
                    theirs.add(cluster)
            else:
                with quiet(), closing(ours(nodes)) as our_cluster:
                    our_times.add(our_cluster)
                    our_times.full_pass += [our_cluster.full_pass() for _ in range(STEADY_CYCLES)]
    return compared(peer.name, version, nodes, theirs, our_times)


def compared(peer: str, version: str, nodes: int, theirs: Times, ours: Times) -> Compared:
    """Summarize the benchmark times of another tool and of this project as medians and ratios."""
    converge, steady = median(theirs.converge), median(theirs.steady)
    ours_converge, ours_steady = median(ours.converge), median(ours.steady)
    full_pass = median(ours.full_pass)
    return Compared(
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
