"""Describe the machine that runs the bench, and its load."""

import os
import platform
from pathlib import Path

from msgspec import Struct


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
