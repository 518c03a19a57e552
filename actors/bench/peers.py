"""Measure the reconcilers of other tools (peers) and ours with the same work, in one process.

Code for a single peer is in its own module, which imports the peer only when it is measured.  No
process is started and no connection is opened.

The speed of a machine changes over time, so the peer and ours alternate, and the median counts.
Times are CPU time of one thread, so other programs do not affect them.  Garbage is not collected
during a turn.  Before the first turn the peer starts a few nodes without being timed.  This shows
whether the installed version works, and keeps the time for imports out of the results.

What is comparable: both start without nodes and request all nodes at once, without a limit on
simultaneous operations.  Every request is fulfilled before the next pass, and no log is written.
Only the reconciler is timed, not the code that fulfils its requests.  `peers_ray` and `peers_dask`
describe the differences.
"""

from collections.abc import Callable
from contextlib import closing
from importlib import metadata
from statistics import median
from typing import Protocol

from msgspec import Struct

from cluster_reconciler.actors.bench.loop import Loop
from cluster_reconciler.actors.bench.peers_dask import DaskCluster
from cluster_reconciler.actors.bench.peers_ray import RayCluster
from cluster_reconciler.actors.bench.replies import shape_of
from cluster_reconciler.actors.bench.report import Compared, Missing
from cluster_reconciler.actors.bench.stopwatch import quiet
from cluster_reconciler.messages import SafetyTick, Trigger

TURNS = 3
"""Number of turns for the peer and for ours.  Each turn starts a new cluster."""
STEADY_PASSES = 5
"""Number of passes to time in each turn after the cluster has converged."""
TRIAL_NODES = 3


class OurCluster:
    """Our driver on a plain queue.  Only it is timed, not the making of replies; each node takes
    all steps: lease, bootstrap, swarm join and hand-over."""

    def __init__(self, nodes: int) -> None:
        self.loop = Loop(shape_of(nodes, in_flight=nodes))

    def converge(self) -> float:
        """Start all nodes and return seconds of CPU time; call this only once."""
        return self.loop.converge_in_batches(Trigger())

    def steady(self) -> float:
        """Return seconds of CPU time for a trigger and its pass; call `converge` first."""
        return self.loop.timed(Trigger())

    def full_pass(self) -> float:
        """Return seconds of CPU time for a safety tick and its pass over every node."""
        return self.loop.timed(SafetyTick())

    def close(self) -> None:
        """Do nothing: there are no resources to release."""


class Side(Protocol):
    """A cluster of another tool that the benchmark measures.  It starts without nodes."""

    def converge(self) -> float:
        """Start all nodes and return seconds of CPU time; call this only once."""

    def steady(self) -> float:
        """Return seconds of CPU time for one pass with nothing to do; call `converge` first."""

    def close(self) -> None:
        """Release all resources."""


class Peer(Struct, frozen=True):
    """The reconciler of another tool."""

    name: str
    """The name of the other tool's Python package."""
    install: str
    """The requirement to install with pip."""
    begin: Callable[[int], Side]
    """Create a cluster for a number of nodes."""


PEERS = (
    Peer("ray", "ray>=2.60", RayCluster),
    Peer("distributed", "distributed>=2026.8", DaskCluster),
)


class Times(Struct):
    """The times of all turns of the peer or of ours, in seconds of CPU time."""

    converge: list[float] = []
    steady: list[float] = []
    full_pass: list[float] = []
    """The times of our passes over every node.  The list is empty for another tool."""

    def add(self, cluster: Side) -> None:
        """Measure one turn of a new cluster."""
        self.converge.append(cluster.converge())
        self.steady += [cluster.steady() for _ in range(STEADY_PASSES)]


def measure_peer(
    peer: Peer, nodes: int, progress: Callable[[str], None], ours: type[OurCluster] = OurCluster
) -> Compared | Missing:
    """Benchmark another tool against ours, calling `progress` before each turn.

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
                    our_times.full_pass += [our_cluster.full_pass() for _ in range(STEADY_PASSES)]
    return compared(peer.name, version, nodes, theirs, our_times)


def compared(peer: str, version: str, nodes: int, theirs: Times, ours: Times) -> Compared:
    """Return the medians and ratios of the peer's times and ours."""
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
