"""Chooses what to advise a user who asks whether they can leave a run now."""

from collections.abc import Sequence
from enum import Enum, auto
from itertools import chain

from msgspec import Struct

from cluster_reconciler.actors.runs.manager.leaving.words import UnattendedCase
from cluster_reconciler.decider.leaving import SafeToLeave, UnattendedFate, UnattendedMachineFate


class SwitchOffFacts(Struct, frozen=True, kw_only=True):
    """The facts that decide whether the user can switch their computer off during a run."""

    cases: Sequence[UnattendedCase]
    safe: SafeToLeave
    """From when on the nodes can do without a reconciler."""
    machine_ends: Sequence[UnattendedMachineFate]
    """What becomes of the machines that may cost money."""
    is_all_here: bool
    """Whether all commands run on the reconciler's computer."""
    has_work_on_slurm: bool
    lacks_shared_disk: bool
    """Whether the compute nodes of some provider cannot read its `state_dir`."""
    awaits_passes: bool
    """Whether Slurm will run the reconciler once its trial job has succeeded."""
    is_on_controller: bool
    finishes_jobs: bool
    """Whether started jobs run to their end, as they do unless `unattended` is a time."""
    other_host: str
    """How to move the reconciler off the user's computer."""
    logout_remedy: str
    """How to make the reconciler outlast a logout, or "" if it does."""
    prunes: bool = False
    """Whether trials that `prune` may stop have yet to end."""

    def nodes_with_fate(self, fate: UnattendedFate) -> tuple[str, ...]:
        """Return the nodes that have the outcome `fate` if this computer is switched off now."""
        return tuple(chain(*(case.names for case in self.cases if case.outlook.fate is fate)))

    def nodes_losing_outputs(self) -> tuple[str, ...]:
        """Return the nodes whose outputs are lost if this computer is switched off now."""
        return tuple(chain(*(case.names for case in self.cases if case.outlook.loses_outputs)))


class SwitchOffAdvice(Enum):
    """Says whether the user can switch their computer off during a run, and what to do if not."""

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


def choose_switch_off_advice(facts: SwitchOffFacts) -> SwitchOffAdvice:
    """Choose the advice on whether the user can switch their computer off now."""
    if facts.safe is SafeToLeave.NOW:
        if not facts.has_work_on_slurm:
            return SwitchOffAdvice.LEAVE
        # Do not suggest moving the reconciler if it is on a controller, or about to run in Slurm.
        if facts.is_on_controller or facts.awaits_passes:
            return SwitchOffAdvice.LEAVE_DESPITE_WALL_TIME
        return SwitchOffAdvice.LEAVE_OR_MOVE_RECONCILER
    if facts.awaits_passes:
        return SwitchOffAdvice.WAIT_FOR_TRIAL
    if facts.is_on_controller:
        if facts.safe < SafeToLeave.AT_END:
            return SwitchOffAdvice.WAIT_FOR_NODES
        return SwitchOffAdvice.DISTRUST_CONTROLLER
    if facts.lacks_shared_disk and facts.safe is SafeToLeave.AT_END:
        return SwitchOffAdvice.SHARE_DISK
    return SwitchOffAdvice.STAY_OR_CHANGE_SETTINGS


def when_safe_to_switch_off(advice: SwitchOffAdvice, facts: SwitchOffFacts) -> SafeToLeave:
    """Return how soon the user can switch their computer off without harming the run."""
    if advice is SwitchOffAdvice.WAIT_FOR_TRIAL:
        # WAIT_FOR_TRIAL means that a test job is checking whether Slurm can run the reconciler.
        # Once that test passes, the run no longer needs this computer.
        return SafeToLeave.SOON
    return facts.safe
