"""The JSON document that `bench --json` prints.

Programs depend on it: fields may be added, but not renamed or removed.
"""

import os
import platform
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.bench.figures import Value


class Machine(Struct, frozen=True):
    """The machine on which the figures were measured."""

    processor: str
    """The model name; empty if unknown."""
    cores: int
    """The number of cores that this process may use."""
    python: str
    """Implementation and version, such as `CPython 3.11.9`."""
    load: float | None
    """The load average of the last minute; None if unknown."""


def this_machine() -> Machine:
    """Return a description of this machine with its current load."""
    try:
        load = os.getloadavg()[0]
    except OSError:
        load = None
    python = f"{platform.python_implementation()} {platform.python_version()}"
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return Machine(_processor(), cores or 1, python, load)


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return ""
    named = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(named, "")


class Compared(Struct, frozen=True):
    """The benchmark comparison with one other tool, called the peer.

    Times are medians in seconds of CPU time.  Ratios are the peer's time divided by ours.
    """

    peer: str
    """The name of the other tool's Python package."""
    version: str
    nodes: int
    converge_seconds: float
    """The peer's time until all nodes of a new cluster run."""
    ours_converge_seconds: float
    """Our time until all nodes of a new cluster are ready."""
    converge_ratio: float
    steady_seconds: float
    """The peer's time for one pass that finds nothing to do."""
    ours_steady_seconds: float
    """Our time for one pass after a trigger, which checks only nodes that have changed."""
    steady_ratio: float
    ours_full_pass_seconds: float
    """Our time for one pass after a safety tick, which checks every node.

    Comparing this with `steady_seconds` is fairer, because the peer's pass also covers all nodes.
    """
    full_pass_ratio: float
    aim: float | None = None
    met: bool | None = None
    """Always None, like `aim`.  Both remain because they are released JSON keys."""


class Missing(Struct, frozen=True):
    """A peer that could not be measured here."""

    peer: str
    """The name of the other tool's Python package."""
    install: str
    """The requirement to install with pip."""
    reason: str
    """Why it was not measured: it is not installed, or it failed."""


class ProfileLine(Struct, frozen=True):
    """The cost of one function in one event, from reporting a loss to requesting the destroy."""

    function: str
    place: str
    """File within the package and line number; empty for functions written in C."""
    calls: float
    own_microseconds: float
    """Time in the function itself."""
    total_microseconds: float
    """Time including the functions that it calls."""


class BenchReport(Struct, frozen=True, tag_field="type", tag="bench"):
    """All results of one run of `bench`."""

    machine: Machine
    quick: bool
    """True if measured with few repeats (`--quick`)."""
    values: tuple[Value, ...]
    """The measured figures, smallest cluster first.  Those of tracing and `local` come last."""
    peers: tuple[Compared, ...] = ()
    """The comparisons with other tools, which are made only with `--peers`."""
    missing_peers: tuple[Missing, ...] = ()
    """Peers that `--peers` could not measure."""
    profile: tuple[ProfileLine, ...] = ()
    """The profile of one event in the largest cluster; empty without `--profile`."""
    exit_code: int = 0
