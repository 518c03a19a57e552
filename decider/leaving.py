"""Decides what happens to a run if its user leaves now, and from when on leaving is safe.

To leave is to switch off the user's computer for a long time.  That is safe if every job still
runs to its end and keeps its outputs, and no machine goes on billing at its full price.
"""

from collections.abc import Iterable
from datetime import timedelta
from enum import Enum, IntEnum, auto

from msgspec import Struct


class MachineEnd(Enum):
    """What becomes of a machine whose command has ended without a reconciler."""

    KEEPS_FILES = auto()
    STOPS = auto()
    """The rented machine powers off, and its disk is billed."""
    VANISHES = auto()
    """The machine or pod ends with its files."""
    BILLS = auto()
    """The rented machine has no timer, so it stays on."""


class Terms(Struct, frozen=True, gc=False):
    """How a node and its machine behave without a reconciler."""

    is_job: bool
    stops_after: timedelta | None
    """The time after which the command is stopped, or None if it may run to its end."""
    machine_end: MachineEnd = MachineEnd.KEEPS_FILES
    has_outputs: bool = False
    is_here: bool = False
    """Whether the command runs on the reconciler's computer."""


class NodeProgress(Enum):
    """How far a node without a result has come."""

    IN_LINE = auto()
    """The node waits for other work to end."""
    STARTING = auto()
    BEGUN = auto()
    """The command runs, or a scheduler will start it."""
    ENDED = auto()
    """The job's command has ended, and its result is being collected."""
    UNWANTED = auto()
    """The node has no work left, but the reconciler has yet to stop it or remove its machine."""


class Prospect(Enum):
    """What happens to a node after the user has left."""

    FINISHES = auto()
    WAITS = auto()
    STOPPED = auto()
    KEEPS_MACHINE = auto()


class Safe(IntEnum):
    """Names the moment at which leaving becomes safe.  The earliest moment comes first."""

    NOW = auto()
    SOON = auto()
    """The starts, stops and fetches that are under way must end first."""
    LATER = auto()
    """The jobs that wait for their turn must begin first."""
    AT_END = auto()
    NEVER = auto()


class Outlook(Struct, frozen=True, gc=False):
    """Says what happens to one node if the user leaves now, and when leaving becomes safe."""

    fate: Prospect
    safe: Safe
    loses_outputs: bool = False


def if_left(terms: Terms, progress: NodeProgress) -> Outlook:
    """Return what happens to a node if the reconciler's computer is switched off now."""
    loses = terms.has_outputs and terms.machine_end is MachineEnd.VANISHES
    needs_collecting = terms.machine_end in {MachineEnd.VANISHES, MachineEnd.BILLS}
    if progress is NodeProgress.UNWANTED:
        return Outlook(Prospect.KEEPS_MACHINE, Safe.SOON, loses)
    if progress is NodeProgress.ENDED:
        return Outlook(Prospect.FINISHES, Safe.SOON if needs_collecting else Safe.NOW, loses)
    is_cut = terms.is_here or terms.stops_after is not None
    once_begun = Safe.AT_END if is_cut or needs_collecting else Safe.NOW
    once_begun = once_begun if terms.is_job else Safe.NEVER
    if progress is NodeProgress.BEGUN:
        return Outlook(Prospect.STOPPED if is_cut else Prospect.FINISHES, once_begun, loses)
    begins = Safe.LATER if progress is NodeProgress.IN_LINE else Safe.SOON
    return Outlook(Prospect.WAITS, max(begins, once_begun))


def safe_from(outlooks: Iterable[Outlook], *, ends_with_jobs: bool) -> Safe:
    """Return from when on a whole run can be left, given the outlook of each node.

    `ends_with_jobs` says that the run's services are shut down after its last job.
    """
    latest = max((outlook.safe for outlook in outlooks), default=Safe.NOW)
    return min(latest, Safe.AT_END) if ends_with_jobs else latest


def must_stay_awake(safe: Safe, *, has_open_jobs: bool, is_controller: bool) -> bool:
    """Return whether a run with jobs needs the reconciler's computer now.

    Services alone keep no computer awake, since they never end.  On a controller, `safe` is about
    the user's computer.
    """
    if has_open_jobs:
        return is_controller or safe is not Safe.NOW
    return safe is Safe.SOON
