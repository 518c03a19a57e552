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
    """Raise LawBroken unless the condition holds.  Unlike `assert`, it works under `python -O`."""
    if not holds:
        raise LawBroken(otherwise)


def runs_here(text: str) -> bool:
    """Return whether a process of this machine, or of its containers, has the text in its command
    line.
    """
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if text.encode() in (process / "cmdline").read_bytes():
                return True
    return False


class Subject(Struct, frozen=True):
    """The provider to test.  Times are seconds."""

    make: Maker
    """A factory for new provider objects.  All must use one service, with room for 3 machines."""
    shape: DesiredNodeShape = DesiredNodeShape()
    time_limit: float = 60
    """The seconds allowed for each provider call, and for each wait beyond `settle_time`."""
    quiet_time: float = 2
    """How many seconds a law waits to confirm that something does not happen."""
    runs_commands: bool = True
    """Whether the provider's nodes run shell commands.  If not, laws that need one are skipped."""
    skip: Mapping[str, str] = {}
    """Names of laws that do not apply, each with the reason."""
    has_process: Callable[[str], bool] = runs_here
    """Whether a process with this text in its command line runs on any of the machines."""
    swarm_host: str = "127.0.0.1"
    """The address of this machine for nodes that join with their ticket."""
    now: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep
    """The function that waits.  Replace it together with `now` for a simulated service."""
