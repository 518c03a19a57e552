"""What the author of a provider tells the conformance kit."""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.executors.machines import Machines
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import DesiredNodeShape

Maker = Callable[[], Provider | Machines]


class LawBroken(AssertionError):
    """A provider has broken a law.  The text says how."""


def require(holds: object, otherwise: str) -> None:
    """Raises LawBroken.  Unlike `assert`, it also works under `python -O`."""
    if not holds:
        raise LawBroken(otherwise)


def runs_here(text: str) -> bool:
    """Whether a process of this machine, or of its containers, has the text in its command line."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if text.encode() in (process / "cmdline").read_bytes():
                return True
    return False


class Subject(Struct, frozen=True):
    """The provider to test.  Times are seconds."""

    make: Maker
    """Makes a new object at each call.  All use the same service, with room for three machines."""
    shape: DesiredNodeShape = DesiredNodeShape()
    time_limit: float = 60
    """For each call, and beyond `settle_time` for each wait."""
    quiet_time: float = 2
    """For how long the kit watches that something does not happen."""
    runs_commands: bool = True
    """False: its nodes are no shell commands.  The laws that need one are skipped."""
    skip: Mapping[str, str] = {}
    """Names of laws that do not apply, each with the reason."""
    has_process: Callable[[str], bool] = runs_here
    """Whether a process with this text in its command line runs on any of the machines."""
    swarm_host: str = "127.0.0.1"
    """The address of this machine for nodes that join with their ticket."""
    now: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep
    """Replace both for a simulated service."""
