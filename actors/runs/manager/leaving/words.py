"""Builds the sentences that tell the user what happens if they leave now."""

from collections.abc import Iterator, Sequence

from msgspec import Struct

from cluster_reconciler.actors.runs.control.api.costs import stopped_disk_cost_text
from cluster_reconciler.actors.runs.control.api.reports import SpendView
from cluster_reconciler.decider.leaving import (
    SafeToLeave,
    UnattendedBehaviour,
    UnattendedFate,
    UnattendedMachineFate,
    UnattendedOutlook,
)
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.money import ALONE_MAX, dollars

NAMED_MAX = 3
CONTROLLER = 'set controller = "HOST"'
ON_TRIAL = "too early to leave until Slurm has run the reconciler's trial job"
AT_WALL_TIME = "a job that reaches its wall time or is preempted goes on only when you are back"
SHARE_DISK = "to leave sooner, set state_dir to a folder that the compute nodes share"
NO_CONTROLLER = "the controller cannot keep the run going"
NO_PRUNING = "`prune` needs a running reconciler; while you are away, no trial is stopped early"
VERDICTS = {
    SafeToLeave.NOW: "you can leave now",
    SafeToLeave.SOON: "too early to leave while nodes are starting, stopping or being collected",
    SafeToLeave.LATER: "too early to leave until the last job has had its turn",
    SafeToLeave.AT_END: "this computer must stay on until the jobs have ended",
    SafeToLeave.NEVER: "this computer must stay on while the run is up",
}
_ALONE_MAX = format_duration(ALONE_MAX)
_BILLED_UNTIL = {
    UnattendedMachineFate.BILLS: "until `down`, and never end by themselves",
    UnattendedMachineFate.WAITS: "until they destroy themselves, also after their jobs",
    UnattendedMachineFate.VANISHES: "until they destroy themselves",
    UnattendedMachineFate.STOPS: "until their timers stop them",
}


class UnattendedCase(Struct, frozen=True):
    """A set of nodes or groups that all have the same outcome if the user switches their computer
    off.
    """

    names: Sequence[str]
    terms: UnattendedBehaviour
    outlook: UnattendedOutlook


def unattended_outcome_clauses(cases: Sequence[UnattendedCase]) -> Iterator[str]:
    """Yield clauses such as "train-0 would be stopped", which say what happens without a
    reconciler.
    """
    named: dict[str, list[str]] = {}
    for case in cases:
        named.setdefault(_unattended_outcome_text(case.terms, case.outlook), []).extend(case.names)
    return (f"{join_first_few(names, NAMED_MAX)} would {fate}" for fate, names in named.items())


def _unattended_outcome_text(terms: UnattendedBehaviour, outlook: UnattendedOutlook) -> str:
    """Return what nodes would do without a reconciler, as words that follow "would".

    Examples are "be stopped" and "finish (without retries)".
    """
    if outlook.fate is UnattendedFate.WAITS:
        return "not start until you are back"
    loss = " and lose all unfetched outputs" * outlook.loses_outputs
    if outlook.fate is UnattendedFate.KEEPS_MACHINE:
        return f"not be shut down{loss}"
    if outlook.fate is UnattendedFate.FINISHES and terms.machine_end is UnattendedMachineFate.WAITS:
        limit = "budget.total is spent" if terms.is_rented else "the wall time ends"
        sooner = f" and before {limit}" * terms.may_end_sooner
        return f"finish, but lose the result unless it is fetched within {_ALONE_MAX}{sooner}"
    if outlook.fate is UnattendedFate.FINISHES:
        return f"finish{loss or ' (without retries)'}"
    if terms.is_here or not terms.stops_after:
        return f"be stopped{loss}"
    return f"be stopped after {format_duration(terms.stops_after)}{loss}"


def billing_clauses(
    ends: Sequence[UnattendedMachineFate], spend: SpendView | None = None
) -> Iterator[str]:
    """Yield phrases that tell the user how long machines and disks are billed without a reconciler.

    `ends` says what happens to the machines after their commands end.  `spend` supplies the prices.
    """
    if until := next((text for end, text in _BILLED_UNTIL.items() if end in ends), None):
        rate = f" {dollars(spend.per_hour)} per hour" if spend and spend.per_hour else ""
        yield f"machines bill{rate} {until}"
    if spend and spend.keep_disks:
        yield stopped_disk_cost_text(spend.keep_disks, spend.disks_per_day)


def how_to_switch_off_sooner(
    cases: Sequence[UnattendedCase], *, finishes: bool, other_host: str
) -> str:
    """Return advice on which setting lets the user switch their computer off sooner, or "" if none
    would help.

    `finishes` is false if the user has given `unattended` a time, which also stops jobs.
    `other_host` is the advice on how to move the reconciler to another host.
    """
    late = [
        case for case in cases if case.outlook.safe > SafeToLeave.SOON and not case.terms.is_here
    ]
    if not late:
        return ""
    if any(case.terms.machine_end is UnattendedMachineFate.BILLS for case in late):
        return f"to leave sooner, {other_host}"
    if not any(case.terms.is_job for case in late):
        return f"to be away for longer, {other_host} or raise `unattended` at the top of the file"
    finish = "" if finishes else "leave `unattended` unset, or "
    return f"to leave sooner, {finish}{other_host}"
