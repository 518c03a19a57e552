"""Measure the reconcilers of other tools (peers) and ours with the same work.

Dask runs in this process.  Ray has no build for our Python, so each of its turns is a process of
its own on Python 3.14, which times itself.

The speed of a machine changes over time, so the peer and ours alternate, and the median counts.
Times are CPU time of one thread, so other programs do not affect them.  Garbage is not collected
during a measurement.  Before each measurement the peer starts a few nodes without being timed,
which keeps the time for imports out of the results.

What is comparable: both start without nodes and request all nodes at once, without a limit on
simultaneous operations.  Every request is fulfilled before the next cycle, and no log is written.
Only the reconciler is timed, not the code that fulfils its requests.  `peers_ray` and `peers_dask`
describe the differences.
"""

import json
import subprocess
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from statistics import median

from msgspec import Struct

from cluster_reconciler.messages import SafetyTick, Trigger
from tests.kits.driver.loop import DriverLoop
from tests.kits.driver.replies import shape_of
from tests.kits.stopwatch import gc_disabled
from tests.proofs.ray_environment import WITHOUT_NETWORK
lazy from tests.proofs.bench import peers_dask

TURNS = 3
"""How many times each tool is measured, each time on a new cluster."""
STEADY_CYCLES = 5
"""How many idle planning cycles are timed on each cluster once all its nodes run."""
WARM_UP_NODES = 3


class Turn(Struct, frozen=True):
    """The CPU seconds that one tool took for one new cluster."""

    tool: str
    converge: float
    steady: list[float]
    full_pass: list[float] = []


class Comparison(Struct, frozen=True):
    """The median CPU seconds of a peer and of our driver."""

    peer: str
    nodes: int
    converge: float
    """The time to start all nodes of a new cluster."""
    ours_converge: float
    steady: float
    """The time of a planning cycle that finds nothing to do."""
    ours_steady: float
    """Our usual cycle checks only the nodes that have changed."""
    ours_full_pass: float
    """Our periodic cycle checks every node, as each cycle of a peer does."""


def time_ours(nodes):
    """Time the real driver, from requesting each node's machine until the node is ready."""
    with gc_disabled():
        loop = DriverLoop(shape_of(nodes, in_flight=nodes))
        return Turn(
            "ours",
            loop.converge_in_batches(Trigger()),
            [loop.time_messages(Trigger()) for _ in range(STEADY_CYCLES)],
            [loop.time_messages(SafetyTick()) for _ in range(STEADY_CYCLES)],
        )


def time_dask(nodes):
    if not find_spec("distributed"):
        raise SystemExit("Dask is not installed; run `pip install --group peers`")
    peers_dask.time_cluster(WARM_UP_NODES, STEADY_CYCLES)
    with gc_disabled():
        times = peers_dask.time_cluster(nodes, STEADY_CYCLES)
    return Turn(f"distributed {metadata.version('distributed')}", *times)


def time_ray(venv, nodes):
    program = venv / "bin" / "python", "-I", Path(__file__).with_name("peers_ray.py")
    arguments = map(str, (WARM_UP_NODES, nodes, STEADY_CYCLES))
    return Turn(**json.loads(subprocess.check_output([*WITHOUT_NETWORK, *program, *arguments])))


def compare(time_peer, nodes, progress):
    """Time a peer and our driver in turns.  They also take turns at going first."""
    theirs, ours = [], []
    sides = (time_peer, theirs), (time_ours, ours)
    for number in range(TURNS):
        for time_side, turns in reversed(sides) if number % 2 else sides:
            turns.append(time_side(nodes))
        progress(f"{nodes} nodes: {theirs[0].tool}, turn {number + 1} of {TURNS} is done")
    return Comparison(
        theirs[0].tool,
        nodes,
        converge=median(turn.converge for turn in theirs),
        ours_converge=median(turn.converge for turn in ours),
        steady=median([*turn.steady for turn in theirs]),
        ours_steady=median([*turn.steady for turn in ours]),
        ours_full_pass=median([*turn.full_pass for turn in ours]),
    )
