"""Presents a run's costs, as report data and as text."""

import os
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.jobs import (
    is_budget_spent,
    job_nodes,
    machines_kept_for_reuse,
)
from cluster_reconciler.actors.runs.control.api.reports import RunStatus, SpendView
from cluster_reconciler.actors.store.version import change_log_path
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.support.durations import format_duration, in_seconds
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.money import ALONE_MAX, Budget, KeptDisk, Spend, dollars
lazy from cluster_reconciler.actors.store import file

DISKS_NAMED_MAX = 20


def spend_view(spend: Spend | None) -> SpendView | None:
    """Convert the internal spend estimate to the form that subcommands report."""
    if spend is None:
        return None
    budget = spend.budget or Budget()
    return SpendView(
        spend.total,
        spend.per_hour,
        spend.machines,
        spend.unpriced,
        budget.per_hour,
        budget.total,
        in_seconds(spend.stops_in),
        is_spent=spend.is_spent,
        keep_disks=spend.keep_disks,
        disks_per_day=spend.disks_per_day,
        by_provider={**spend.by_provider},
        rentals_ended=spend.rentals_ended,
        disks=spend.disks,
    )


def estimate_spend_from_state_file(
    store: Path, lasts: float | None, alone: float
) -> SpendView | None:
    """Estimate the total spending of a run whose reconciler is down, from the state file `store`.

    The reconciler has been down for `alone` seconds.  The machines stop after `lasts` seconds
    without a reconciler, or never if `lasts` is None.

    Return None if the file is unreadable or records no costs.
    """
    if not (os.path.lexists(store) or os.path.lexists(change_log_path(store))):
        return None
    try:
        stored = file.RunStore(store).read()
    except file.StoreRefused:
        return None
    span = None if lasts is None else timedelta(seconds=lasts)
    if stored is None:
        return None
    spend = spend_view(stored.spend(datetime.now(UTC), span))
    if spend is None:
        return None
    if not (spend.machines or spend.unpriced):
        have_ended = any(attempt.bill for attempt in stored.attempts)
        return with_spend_end_time(spend, 0.0 if have_ended else None)
    return with_spend_end_time(spend, None if lasts is None else lasts - alone)


def with_spend_end_time(spend: SpendView, left: float | None) -> SpendView:
    """Return `spend` with the time at which charges end, for a run without a reconciler.

    The machines shut themselves down in `left` seconds, or never if `left` is None.  The copy's
    `ends_in` is `left`, shortened if the budget runs out sooner.
    """
    if left is not None and spend.budget_total is not None and spend.per_hour:
        left = min(left, (spend.budget_total - spend.total) / spend.per_hour * 3600)
    return replace(spend, stops_in=None, ends_in=None if left is None else max(0.0, left))


def format_approximate_duration(seconds: float) -> str:
    """Format an estimated duration, rounding longer ones to minutes or hours."""
    if seconds >= 36_000:
        step = 3600
    elif seconds >= 600:
        step = 60
    else:
        step = 1
    most = timedelta(days=3650).total_seconds()
    return format_duration(timedelta(seconds=max(1, round(min(seconds, most) / step)) * step))


def is_upper_bound(spend: SpendView) -> bool:
    """Return whether the spend counts machines until their latest shutdown, since no reconciler
    sees when they end.
    """
    return spend.ends_in is not None


def spent_text(spend: SpendView) -> str:
    """Describe the spend so far, such as `about $1.20 of $25.00 spent`."""
    limit = "" if spend.budget_total is None else f" of {dollars(spend.budget_total)}"
    about = "up to" if is_upper_bound(spend) else "about"
    return f"{about} {dollars(spend.total)}{limit} spent"


def has_cost_or_budget(spend: SpendView) -> bool:
    """Return whether the run has any cost or budget to display.

    It may have neither, because not every provider reports prices.
    """
    return bool(spend.total or spend.machines or spend.budget_per_hour or spend.budget_total)


def spend_by_provider_text(by_provider: Mapping[str, float]) -> str:
    """Describe the spend of each provider, such as `$1.20 on spot, $0.30 on demand`."""
    return ", ".join(f"{dollars(spent)} on {name}" for name, spent in by_provider.items())


def cost_line(spend: SpendView, *, has_list: bool = False) -> str:
    """Return a line with the hourly rate, the spend, and when the budget will stop the run.

    Set `has_list` if a job has a list of providers.  A spent budget then ends only the rentals, and
    the run may continue on free providers.
    """
    parts = []
    if spend.machines:
        most = spend.budget_per_hour
        limit = "" if most is None else f" (at most {dollars(most)})"
        machines = counted(spend.machines, "machine")
        parts.append(f"{dollars(spend.per_hour)} per hour{limit} for {machines}")
    if spend.unpriced:
        parts.append(f"{counted(spend.unpriced, 'machine')} of unknown price")
    if spend.total or not spend.unpriced:
        shares = (
            f" ({spend_by_provider_text(spend.by_provider)})"
            if has_list and spend.by_provider
            else ""
        )
        parts.append(spent_text(spend) + shares)
    if spend.rentals_ended and not spend.is_spent:
        parts.append("the budget has ended the rentals")
    elif spend.stops_in is not None:
        effect = "ends the rentals" if has_list else "stops the run"
        parts.append(f"the budget {effect} in {format_approximate_duration(spend.stops_in)}")
    if spend.keep_disks:
        parts.append(stopped_disk_cost_text(spend.keep_disks, spend.disks_per_day))
    return "cost: " + "; ".join(parts)


def idle_machines_text(status: RunStatus, down: str) -> str:
    """Describe how long the run's idle machines are kept, and what they cost.

    Return "" if there are no idle machines.  `down` is the command to suggest for removing them.
    """
    if not (machines := machines_kept_for_reuse(status)):
        return ""
    seconds = max((node.until - status.at).total_seconds() for node in machines if node.until)
    stay, them = ("stays", "it") if len(machines) == 1 else ("stay", "them")
    text = (
        f"{counted(len(machines), 'machine')} {stay} for "
        f"{format_approximate_duration(seconds)} for the next `up`"
    )
    spend = status.run.spend
    if spend and spend.per_hour:
        most = dollars(spend.per_hour * seconds / 3600)
        text += f", at {dollars(spend.per_hour)} per hour ({most} in all)"
    return f"{text}; {down} ends {them}"


def stopped_disk_cost_text(machines: int, per_day: float, *, have_stopped: bool = False) -> str:
    """Describe the daily cost of the disks of stopped machines.  `per_day` is 0 if unknown.

    Set `have_stopped` only if the machines are known to be stopped now.
    """
    price = f"{dollars(per_day)} a day" if per_day else "what the provider asks"
    once, cost = "once it has stopped", "its disk costs"
    if machines != 1:
        once, cost = "once they have stopped", "their disks cost"
    return f"{cost} {price}" if have_stopped else f"{once}, {cost} {price}"


def kept_disks_text(disks: Sequence[KeptDisk]) -> str:
    """Name the machines that are billed even while stopped, with their price.  May return ""."""
    if not disks:
        return ""
    names = [f"{disk.node} (machine {disk.machine})" for disk in disks]
    stay = "stays rented until its result is"
    if len(disks) > 1:
        stay = "stay rented until their results are"
    price = stopped_disk_cost_text(
        len(disks),
        sum(disk.per_day for disk in disks),
        have_stopped=all(disk.is_stranded for disk in disks),
    )
    return f"{join_first_few(names, DISKS_NAMED_MAX)} {stay} fetched; {price}"


def unattended_charges_text(spend: SpendView | None, *, finishes_jobs: bool = False) -> str:
    """Describe the charges that continue for the run's machines while no reconciler runs.

    Return "" if no machine is rented.  With `finishes_jobs`, also say how long results are kept.
    """
    if spend is None:
        return ""
    loss = _result_loss_text(spend) if finishes_jobs else ""
    parts = _running_charges_text(spend), loss, kept_disks_text(spend.disks)
    return "; ".join(filter(None, parts))


def _result_loss_text(spend: SpendView) -> str:
    """Say when the machines that cannot stop destroy their results.  Return "" if none does."""
    if not spend.ends_in or spend.machines + spend.unpriced <= spend.keep_disks:
        return ""
    where = "on a machine that cannot stop, " * bool(spend.keep_disks)
    sooner = ", or when budget.total is spent" * (spend.budget_total is not None)
    wait = format_duration(ALONE_MAX)
    return f"{where}a result that is not fetched is lost at most {wait} after its job{sooner}"


def _running_charges_text(spend: SpendView) -> str:
    """Describe for how long the machines bill at their full price without a reconciler."""
    if spend.ends_in == 0:
        ended = "stopped" if spend.keep_disks else "destroyed themselves"
        return f"its machines should have {ended} by now, and are still billed if they have not"
    if not spend.machines + spend.unpriced:
        return ""
    rate = f" {dollars(spend.per_hour)} per hour" if spend.machines else ""
    if spend.ends_in is None:
        return f"its machines bill{rate} until they are removed, and never end by themselves"
    end = "stop, minutes after their jobs end" if spend.keep_disks else "destroy themselves"
    when = format_approximate_duration(spend.ends_in)
    return f"its machines bill{rate} until they {end}, in {when} at the latest"


def why_out_of_budget(status: RunStatus) -> str | None:
    """Return a message if the budget stopped this ended run with work left, or else None."""
    jobs = job_nodes(status)
    is_done = bool(jobs) and status.ends_with_jobs and all(j.state == j.result for j in jobs)
    if is_done or not is_budget_spent(status):
        return None
    assert status.run.spend is not None, "it is spent"
    text = f"the budget has stopped the run: {spent_text(status.run.spend)}"
    if stopped := [job.node for job in jobs if not job.result]:
        text += f"; {counted(len(stopped), 'job')} had not finished: {join_first_few(stopped)}"
    return text


def budget_advice(rerun: str | None) -> str:
    """Return advice on how to continue a run that the budget has stopped.

    `rerun` is the command that runs the unfinished jobs, or None if the run has no jobs.
    """
    if rerun is None:
        return "to go on, raise budget.total and start the run again, which counts from $0"
    return (
        f"to go on, raise budget.total; {rerun} then keeps the jobs that have succeeded, and gives "
        "the others their fetched outputs back"
    )
