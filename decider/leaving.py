"""Decides what happens to a run if its user leaves now, and from when on leaving is safe.

To leave is to switch off the user's computer for a long time.  That is safe if every job still
runs to its end and keeps its outputs for at least a weekend, and every rented machine stops or ends
by itself.
"""

from collections.abc import Iterable
from datetime import timedelta
from enum import Enum, IntEnum, auto

from msgspec import Struct
from msgspec.structs import replace


class UnattendedMachineFate(Enum):
    """What happens to a machine if its command ends while no reconciler is running."""

    KEEPS_FILES = auto()
    STOPS = auto()
    """The rented machine powers off, and its disk is billed."""
    WAITS = auto()
    """The machine cannot stop, so it stays on with its result for `ALONE_MAX`, and then ends."""
    VANISHES = auto()
    """The machine or pod ends with its files."""
    BILLS = auto()
    """The rented machine has no timer, so it stays on."""


class UnattendedBehaviour(Struct, frozen=True, gc=False):
    """How a node and its machine behave without a reconciler."""

    is_job: bool
    stops_after: timedelta | None
    """The time after which the command is stopped, or None if it may run to its end."""
    machine_end: UnattendedMachineFate = UnattendedMachineFate.KEEPS_FILES
    has_outputs: bool = False
    is_here: bool = False
    """Whether the command runs on the reconciler's computer."""
    is_rented: bool = False
    """Whether the machine costs money."""
    may_end_sooner: bool = False
    """Whether `budget.total` or a wall time ends the machine, even while it waits with a result."""


def on_machine(terms: UnattendedBehaviour, *, can_stop: bool) -> UnattendedBehaviour:
    """Return how a job behaves on a machine that is rented already.

    Whether a machine can stop is fixed when it is rented, so it may differ from a new machine.
    """
    if terms.machine_end not in {UnattendedMachineFate.STOPS, UnattendedMachineFate.WAITS}:
        return terms
    ends = UnattendedMachineFate.WAITS if terms.has_outputs else UnattendedMachineFate.VANISHES
    return replace(terms, machine_end=UnattendedMachineFate.STOPS if can_stop else ends)


class NodeProgress(Enum):
    """The stage of an unfinished node, which decides whether it still needs a reconciler."""

    IN_LINE = auto()
    """The node waits for other work to end."""
    STARTING = auto()
    BEGUN = auto()
    """The command runs, or a scheduler will start it."""
    ENDED = auto()
    """The job's command has ended, and its result is being collected."""
    UNWANTED = auto()
    """The node has no work left, but the reconciler has yet to stop it or remove its machine."""


class UnattendedFate(Enum):
    """What happens to a node if the user switches off the computer that manages the run."""

    FINISHES = auto()
    WAITS = auto()
    STOPPED = auto()
    KEEPS_MACHINE = auto()


class SafeToLeave(IntEnum):
    """How soon the user can switch off their computer without losing work or wasting money.

    The members are ordered from earliest to latest.
    """

    NOW = auto()
    SOON = auto()
    """The starts, stops and fetches that are under way must end first."""
    LATER = auto()
    """The jobs that wait for their turn must begin first."""
    AT_END = auto()
    NEVER = auto()


class UnattendedOutlook(Struct, frozen=True, gc=False):
    """What switching off the user's computer now would do to a node, and when it will be safe."""

    fate: UnattendedFate
    safe: SafeToLeave
    loses_outputs: bool = False


def outlook_if_user_leaves(terms: UnattendedBehaviour, progress: NodeProgress) -> UnattendedOutlook:
    """Return what happens to a node if the reconciler's computer is switched off now."""
    end = terms.machine_end
    may_vanish = end is UnattendedMachineFate.VANISHES or (
        end is UnattendedMachineFate.WAITS and terms.may_end_sooner
    )
    loses = terms.has_outputs and may_vanish
    needs_collecting = may_vanish or end is UnattendedMachineFate.BILLS
    if progress is NodeProgress.UNWANTED:
        return UnattendedOutlook(UnattendedFate.KEEPS_MACHINE, SafeToLeave.SOON, loses)
    if progress is NodeProgress.ENDED:
        return UnattendedOutlook(
            UnattendedFate.FINISHES,
            SafeToLeave.SOON if needs_collecting else SafeToLeave.NOW,
            loses,
        )
    is_cut = terms.is_here or terms.stops_after is not None
    once_begun = SafeToLeave.AT_END if is_cut or needs_collecting else SafeToLeave.NOW
    once_begun = once_begun if terms.is_job else SafeToLeave.NEVER
    if progress is NodeProgress.BEGUN:
        return UnattendedOutlook(
            UnattendedFate.STOPPED if is_cut else UnattendedFate.FINISHES, once_begun, loses
        )
    begins = SafeToLeave.LATER if progress is NodeProgress.IN_LINE else SafeToLeave.SOON
    return UnattendedOutlook(UnattendedFate.WAITS, max(begins, once_begun))


def fates_of_rented_machines(terms: Iterable[UnattendedBehaviour]) -> list[UnattendedMachineFate]:
    """Return what happens to the machines that cost money, which decides how long they are billed.

    A free machine is left out even if it vanishes as a rented one does, as a Kubernetes pod may.
    """
    return [one.machine_end for one in terms if one.is_rented]


def when_safe_to_leave(
    outlooks: Iterable[UnattendedOutlook], *, ends_with_jobs: bool
) -> SafeToLeave:
    """Return how soon the user can safely switch off their computer, considering all nodes.

    `ends_with_jobs` says that the run's services are shut down after its last job.
    """
    latest = max((outlook.safe for outlook in outlooks), default=SafeToLeave.NOW)
    return min(latest, SafeToLeave.AT_END) if ends_with_jobs else latest


def must_stay_awake(safe: SafeToLeave, *, has_open_jobs: bool, is_controller: bool) -> bool:
    """Return whether the reconciler's computer must be kept from sleeping for the run's jobs.

    Services alone keep no computer awake, since they never end.  A controller stays awake for any
    unfinished job, because `safe` describes only the user's own computer.
    """
    if has_open_jobs:
        return is_controller or safe is not SafeToLeave.NOW
    return safe is SafeToLeave.SOON
