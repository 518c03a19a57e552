"""The JSON document that `bench --json` prints.

Programs depend on it: fields may be added, but not renamed or removed.
"""

import os
import platform
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.interfaces.bench.figures import Value


class BenchMachine(Struct, frozen=True):
    """A description of the machine on which the benchmark ran."""

    processor: str
    """The CPU's model name, or an empty string if it is unknown."""
    cores: int
    """The number of cores that this process may use."""
    python: str
    """Implementation and version, such as `CPython 3.11.9`."""
    load: float | None
    """The load average of the last minute; None if unknown."""


def this_machine() -> BenchMachine:
    """Return a description of this machine with its current load."""
    try:
        load = os.getloadavg()[0]
    except OSError:
        load = None
    python = f"{platform.python_implementation()} {platform.python_version()}"
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return BenchMachine(_processor_name(), cores or 1, python, load)


def _processor_name() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return ""
    named = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(named, "")


class ToolComparison(Struct, frozen=True):
    """The result of benchmarking this project against one other tool, such as Ray.

    Times are median CPU seconds.  Each ratio is the other tool's time divided by this project's.
    """

    peer: str
    """The Python package name of the tool that this project was compared with, such as `ray`."""
    version: str
    nodes: int
    converge_seconds: float
    """The CPU time that the compared tool, such as Ray, takes to start all nodes of a new cluster.
    """
    ours_converge_seconds: float
    """The CPU time that this project takes to start all nodes of a new cluster."""
    converge_ratio: float
    steady_seconds: float
    """The CPU time that the compared tool takes for a planning cycle that finds nothing to do."""
    ours_steady_seconds: float
    """The CPU time that this project takes for an idle planning cycle of the incremental kind,
    which checks only changed nodes.
    """
    steady_ratio: float
    ours_full_pass_seconds: float
    """The CPU time that this project takes for a planning cycle that checks every node.

    This is the fair counterpart of `steady_seconds`, because the compared tool also checks every
    node.
    """
    full_pass_ratio: float
    aim: float | None = None
    met: bool | None = None
    """An obsolete field that is always None, as is `aim`.  Both stay in the JSON output for
    backward compatibility.
    """


class SkippedTool(Struct, frozen=True):
    """A tool that was left out of the benchmark comparison, because it is not installed
    or failed.
    """

    peer: str
    """The Python package name of the tool that could not be benchmarked."""
    install: str
    """The pip requirement that installs the missing tool, such as `ray>=2.60`."""
    reason: str
    """The reason why the tool could not be benchmarked: it is not installed, or it failed."""


class ProfileLine(Struct, frozen=True):
    """One function's row in a CPU profile of how the driver handles node failures.

    The call count and times are averages per failure.  Each failure is profiled from when it is
    reported until the driver asks to destroy the machine.
    """

    function: str
    place: str
    """The function's source location as `file:line`, or empty for a function written in C."""
    calls: float
    own_microseconds: float
    """Time in the function itself."""
    total_microseconds: float
    """Time including the functions that it calls."""


class BenchReport(Struct, frozen=True, tag_field="type", tag="bench"):
    """All results of one run of `bench`."""

    machine: BenchMachine
    quick: bool
    """True if measured with few repeats (`--quick`)."""
    values: tuple[Value, ...]
    """The benchmark's measurements, smallest cluster first, followed by the measurements of tracing
    and of real local nodes.
    """
    peers: tuple[ToolComparison, ...] = ()
    """The comparisons with other tools, which are made only with `--peers`."""
    missing_peers: tuple[SkippedTool, ...] = ()
    """The tools that `--peers` could not compare with, because they are not installed or failed."""
    profile: tuple[ProfileLine, ...] = ()
    """The CPU profile of handling a node failure in the largest cluster.  It is empty without
    `--profile`.
    """
    exit_code: int = 0
