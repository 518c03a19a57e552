"""Describes the provider under test to the conformance kit."""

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
    """Raised when a provider fails a conformance check.  The message says how."""


def require(holds: object, otherwise: str) -> None:
    """Raise LawBroken unless the condition holds.  Unlike `assert`, it works under `python -O`."""
    if not holds:
        raise LawBroken(otherwise)


def has_local_process(text: str) -> bool:
    """Return whether a process of this machine, or of its containers, has the text in its command
    line.
    """
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if text.encode() in (process / "cmdline").read_bytes():
                return True
    return False


class Subject(Struct, frozen=True):
    """The provider to run conformance checks on, and their settings.  Durations are in seconds."""

    make: Maker
    """A function that creates a new provider object.  All these objects must use the same backend,
    which needs capacity for 3 machines.
    """
    shape: DesiredNodeShape = DesiredNodeShape()
    time_limit: float = 60
    """The timeout, in seconds, for each provider call.  A check that waits for a condition allows
    this time plus the provider's `settle_time`.
    """
    quiet_time: float = 2
    """How many seconds a conformance check waits to confirm that something does not happen."""
    runs_commands: bool = True
    """Whether the provider's nodes run shell commands.  If not, checks that need one are skipped.
    """
    skip: Mapping[str, str] = {}
    """The names of the conformance checks to skip, each with the reason."""
    has_process: Callable[[str], bool] = has_local_process
    """A function that returns whether any of the provider's machines has a process with the given
    text in its command line.
    """
    swarm_host: str = "127.0.0.1"
    """The address of this machine to which test nodes connect to report that they have started."""
    now: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep
    """The sleep function of the checks.  Replace it, and `now`, to test with a simulated clock."""
