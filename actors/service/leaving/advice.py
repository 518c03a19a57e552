"""Chooses what to advise a user who asks whether they can leave a run now."""

from collections.abc import Sequence
from enum import Enum, auto
from itertools import chain

from msgspec import Struct

from cluster_reconciler.actors.service.leaving.words import Case
from cluster_reconciler.decider.leaving import MachineEnd, Prospect, Safe


class LeavingFacts(Struct, frozen=True, kw_only=True):
    """Holds what is known about a run that neither Slurm nor a controller is sure to keep going."""

    cases: Sequence[Case]
    safe: Safe
    """From when on the nodes can do without a reconciler."""
    machine_ends: Sequence[MachineEnd]
    """What becomes of the machines that may cost money."""
    is_all_here: bool
    """Whether all commands run on the reconciler's computer."""
    has_work_on_slurm: bool
    lacks_shared_disk: bool
    """Whether the compute nodes of some provider cannot read its `state_dir`."""
    awaits_passes: bool
    """Whether Slurm will run the reconciler once its trial job has succeeded."""
    is_on_controller: bool
    is_finish_useless: bool
    """Whether `unattended = "finish"` is set already, or would not help."""
    other_host: str
    """How to move the reconciler off the user's computer."""
    logout_remedy: str
    """How to make the reconciler outlast a logout, or "" if it does."""
    prunes: bool = False
    """Whether trials that `prune` may stop have yet to end."""

    def nodes_with(self, fate: Prospect) -> tuple[str, ...]:
        """Return the names of the nodes that meet this fate if the user leaves now."""
        return tuple(chain(*(case.names for case in self.cases if case.outlook.fate is fate)))

    def nodes_losing_outputs(self) -> tuple[str, ...]:
        """Return the names of the nodes whose outputs vanish if the user leaves now."""
        return tuple(chain(*(case.names for case in self.cases if case.outlook.loses_outputs)))


class LeavingAdvice(Enum):
    """Says whether the user can leave, and what they can do about it if not."""

    LEAVE = auto()
    LEAVE_DESPITE_WALL_TIME = auto()
    """Leaving is safe, but nothing would continue a job that Slurm interrupts."""
    LEAVE_OR_MOVE_RECONCILER = auto()
    """The same, but a reconciler on another host would continue that job."""
    WAIT_FOR_TRIAL = auto()
    WAIT_FOR_NODES = auto()
    DISTRUST_CONTROLLER = auto()
    """The run needs its reconciler to the end, and a logout from the controller kills that."""
    SHARE_DISK = auto()
    STAY_OR_CHANGE_SETTINGS = auto()


def advice_for(facts: LeavingFacts) -> LeavingAdvice:
    """Return the advice of the first case that applies."""
    if facts.safe is Safe.NOW:
        if not facts.has_work_on_slurm:
            return LeavingAdvice.LEAVE
        if facts.is_on_controller or facts.awaits_passes:  # The user has moved it already.
            return LeavingAdvice.LEAVE_DESPITE_WALL_TIME
        return LeavingAdvice.LEAVE_OR_MOVE_RECONCILER
    if facts.awaits_passes:
        return LeavingAdvice.WAIT_FOR_TRIAL
    if facts.is_on_controller:
        if facts.safe < Safe.AT_END:
            return LeavingAdvice.WAIT_FOR_NODES
        return LeavingAdvice.DISTRUST_CONTROLLER
    if facts.lacks_shared_disk and facts.safe is Safe.AT_END:
        return LeavingAdvice.SHARE_DISK
    return LeavingAdvice.STAY_OR_CHANGE_SETTINGS


def when_safe(advice: LeavingAdvice, facts: LeavingFacts) -> Safe:
    """Return from when on the user can leave."""
    if advice is LeavingAdvice.WAIT_FOR_TRIAL:
        return Safe.SOON  # Slurm then keeps the run going, however long the nodes need that.
    return facts.safe
