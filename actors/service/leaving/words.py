"""Builds the sentences that tell the user what happens if they leave now."""

from collections.abc import Iterator, Sequence

from msgspec import Struct

from cluster_reconciler.actors.control.api.costs import disks_text
from cluster_reconciler.actors.control.api.reports import SpendView
from cluster_reconciler.decider.leaving import MachineEnd, Outlook, Prospect, Safe, Terms
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.money import dollars

NAMED_MAX = 3
CONTROLLER = 'set controller = "HOST"'
ON_TRIAL = "too early to leave until Slurm has run the reconciler's trial job"
AT_WALL_TIME = "a job that reaches its wall time or is preempted goes on only when you are back"
SHARE_DISK = "to leave sooner, set state_dir to a folder that the compute nodes share"
NO_CONTROLLER = "the controller cannot keep the run going"
NO_PRUNING = "`prune` needs a running reconciler; while you are away, no trial is stopped early"
VERDICTS = {
    Safe.NOW: "you can leave now",
    Safe.SOON: "too early to leave while nodes are starting, stopping or being collected",
    Safe.LATER: "too early to leave until the last job has had its turn",
    Safe.AT_END: "this computer must stay on until the jobs have ended",
    Safe.NEVER: "this computer must stay on while the run is up",
}
_BILLED_UNTIL = {
    MachineEnd.BILLS: "until `down`, and never end by themselves",
    MachineEnd.VANISHES: "until they destroy themselves",
    MachineEnd.STOPS: "until their timers stop them",
}


class Case(Struct, frozen=True):
    """Some nodes or groups that have the same terms and outlook."""

    names: Sequence[str]
    terms: Terms
    outlook: Outlook


def fates(cases: Sequence[Case]) -> Iterator[str]:
    """Yield a clause for each fate, with the names of the nodes that would meet it."""
    named: dict[str, list[str]] = {}
    for case in cases:
        named.setdefault(_fate(case.terms, case.outlook), []).extend(case.names)
    return (f"{some(names, NAMED_MAX)} would {fate}" for fate, names in named.items())


def _fate(terms: Terms, outlook: Outlook) -> str:
    if outlook.fate is Prospect.WAITS:
        return "not start until you are back"
    loss = " and lose all unfetched outputs" * outlook.loses_outputs
    if outlook.fate is Prospect.KEEPS_MACHINE:
        return f"not be shut down{loss}"
    if outlook.fate is Prospect.FINISHES:
        return f"finish{loss or ' (without retries)'}"
    if terms.is_here or not terms.stops_after:
        return f"be stopped{loss}"
    return f"be stopped after {format_duration(terms.stops_after)}{loss}"


def bills(ends: Sequence[MachineEnd], spend: SpendView | None = None) -> Iterator[str]:
    """Yield clauses on what machines with these `ends` cost, at the rates in `spend` if known."""
    if until := next((text for end, text in _BILLED_UNTIL.items() if end in ends), None):
        rate = f" {dollars(spend.per_hour)} per hour" if spend and spend.per_hour else ""
        yield f"machines bill{rate} {until}"
    if spend and spend.keep_disks:
        yield disks_text(spend.keep_disks, spend.disks_per_day)


def remedy(cases: Sequence[Case], *, finishes: bool, other_host: str) -> str:
    """Return what to set in order to leave sooner, or "" if waiting a little is all that helps.

    `finishes` says that "finish" is set, or would not help.  `other_host` says how to move the
    reconciler.
    """
    late = [case for case in cases if case.outlook.safe > Safe.SOON and not case.terms.is_here]
    if not late:
        return ""
    if any(case.terms.machine_end is MachineEnd.BILLS for case in late):
        return f"to leave sooner, {other_host}"
    if not any(case.terms.is_job for case in late):
        return f"to be away for longer, {other_host} or raise `unattended` at the top of the file"
    finish = "" if finishes else 'set unattended = "finish" at the top of the file, or '
    return f"to leave sooner, {finish}{other_host}"
