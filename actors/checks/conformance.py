"""Prepares the conformance tests, using the provider and machine type of a shape file's group."""

import math
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta
from functools import partial
from typing import cast

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import Quote
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.prices.offers import GroupOffers, offers_for
from cluster_reconciler.actors.shapes.faults import Fault
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.conformance.meter import AT_ONCE, Meter
from cluster_reconciler.executors.conformance.paid_run import STOPS_A_MACHINE, PaidRun, Verdict
from cluster_reconciler.executors.conformance.paid_trial import least_seconds
from cluster_reconciler.executors.conformance.subject import Subject
from cluster_reconciler.executors.conformance.trial import BOOT
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.renting import Rents
from cluster_reconciler.messages import LogicalNodeId, LogicalNodeSpec
from cluster_reconciler.messages.money import MAX_PRICE, as_price, dollars

TIME_LIMIT = timedelta(minutes=25)
"""The default time limit in the conformance checks.  A large image may take 20 minutes to load."""
UNATTENDED_MIN, UNATTENDED_MAX = timedelta(minutes=5), timedelta(minutes=30)
"""The bounds on how long a machine outlives the reconciler during provider conformance checks.

The checks that restart the reconciler need a few minutes, but a leftover machine must not be billed
for hours.
"""
HEADROOM = 1.25
"""The factor by which the conformance checks' maximum machine price exceeds current prices, so that
they still find machines if prices rise.
"""
_NOT_OF_THE_MACHINE = {"copy", "join_after"}


class ConformanceReport(Struct, frozen=True, tag_field="type", tag="conformance"):
    """The report of `doctor --conformance --json`.  Its fields are a stable interface for
    scripts.
    """

    file: str
    laws: tuple[Verdict, ...] = ()
    machines: int = 0
    spent: float = 0.0
    stopped: str | None = None
    """The reason why the checks stopped early, if they did."""
    left: tuple[str, ...] = ()
    """The machines that were rented for the conformance checks and may not have been destroyed."""
    error: str | None = None
    faults: tuple[Fault, ...] = ()
    exit_code: int = 0
    report_file: str | None = None
    """The path of a text version of this report, without secrets and addresses."""


class Prepared(Struct, frozen=True):
    """Everything needed to run the conformance checks against a paid provider, and their estimated
    cost.  No machine has been rented yet.
    """

    run: PaidRun
    meter: Meter
    quote: Quote
    kind: str

    def report(
        self, file: str, laws: Sequence[str], verdicts: Sequence[Verdict]
    ) -> ConformanceReport:
        """Report how the provider has done so far in the checks of `doctor --conformance`.

        `laws` names all planned checks.  Those with no result in `verdicts` are marked "not run".
        """
        spent = self.meter.spent()
        stopped = self.run.stopped
        rest = [Verdict(law, "not run", stopped or "", 0, spent) for law in laws[len(verdicts) :]]
        machines = self.meter.machines().items()
        return ConformanceReport(
            file,
            laws=(*verdicts, *rest),
            machines=self.meter.rented,
            spent=spent,
            stopped=stopped if rest else None,
            left=tuple(
                f"{name or 'a machine'} of run {identity.run_id}" for identity, name in machines
            ),
            error=self.run.cleanup_fault or None,
        )


def prepare(
    loaded: LoadedShape, name: str | None, amount: float, laws: Sequence[str], time_limit: timedelta
) -> Prepared:
    """Prepare to test a provider on real rented machines, without renting any yet.

    `laws` names the conformance checks to run.  The machines will be like those of the group
    `name`, and may cost `amount` dollars in total.  Raises RequestRefused, ShapeError or
    ProviderError.
    """
    row = _row(loaded, name)
    [group] = [group for group in loaded.shape.groups if group.group_id == row.group]
    offers = sorted(row.offers, key=lambda offer: offer.rank)[:AT_ONCE]
    prices = [offer.price for offer in offers if offer.price is not None]
    if row.prices == "unknown" or not prices or len(prices) < len(offers):
        raise RequestRefused(
            f"provider {row.provider} does not tell what the machines of {row.group} cost, so "
            "--spend cannot be kept; run `doctor` to see why"
        )
    options = {k: v for k, v in group.shape.options.items() if k not in _NOT_OF_THE_MACHINE}
    ceiling = math.ceil(max(*prices, 0.001) * HEADROOM * 1000) / 1000
    ceiling = min(ceiling, as_price(options.get(MAX_PRICE)) or math.inf)
    shape = replace(group.shape, options=options)

    unattended = min(max(loaded.unattended or UNATTENDED_MIN, UNATTENDED_MIN), UNATTENDED_MAX)
    make = partial(
        replace(loaded, unattended=unattended, finishes_jobs=False).make_provider, row.provider
    )
    node = LogicalNodeId(f"{group.group_id}-0")
    spec = LogicalNodeSpec(
        loaded.shape.run_id, node, group.group_id, group.role, group.provider, shape, BOOT
    )
    with closing(make()) as provider:
        lasts = cast("Rents", provider).ends_after(spec)
        needed = least_seconds(provider.settle_time.total_seconds())
    meter = Meter(amount, ceiling)
    if meter.seconds_paid() < needed:
        least = math.ceil(AT_ONCE * ceiling * needed / 36) / 100
        raise RequestRefused(
            f"{dollars(amount)} is too little for machines of {dollars(prices[0])} an hour; "
            f"give --spend {least:.2f} or more, or a group with cheaper machines"
        )
    per_hour = (loaded.shape.budget and loaded.shape.budget.per_hour) or math.inf
    if prices[0] > per_hour:
        raise RequestRefused(
            f"a machine costs {dollars(prices[0])} an hour, which is more than budget.per_hour; "
            "raise that, or take a group with cheaper machines"
        )
    machines = f"machines like those of {row.group} from {row.provider}"
    price = f"{dollars(prices[0])} an hour now and {dollars(ceiling)} at most"
    lines = [
        f"{counted(len(laws), 'law')} will rent {machines}, up to {AT_ONCE} at a time",
        f"each: {offers[0].machine or offers[0].id}, for {price}",
        f"it stops before {dollars(amount)}, which leaves out traffic and taxes",
    ]
    warnings = []
    if lasts is None:
        warnings.append("these machines have no timer: if this program is killed, they stay")
    else:
        timer = f"its machines end within {format_duration(lasts)} and within that amount"
        lines.append(f"if this program is killed, {timer}")
        if STOPS_A_MACHINE in laws:
            lines.append("one of them may stop instead; its disk is then billed until you run `gc`")
    if offers[0].is_spot:
        warnings.append("a spot machine that is taken back breaks its law")
    run = PaidRun(Subject(make, shape, time_limit.total_seconds()), meter, per_hour)
    quote = Quote(AT_ONCE, AT_ONCE * ceiling, tuple(lines), tuple(warnings))
    return Prepared(run, meter, quote, loaded.providers[group.provider].kind)


def _row(loaded: LoadedShape, name: str | None) -> GroupOffers:
    rows = [
        row for row in offers_for(loaded, [name] if name else ()).groups if row.prices != "free"
    ]
    if not rows:
        raise RequestRefused(
            f"{f'group {name}' if name else loaded.file} rents no machines; "
            "for other providers, run the conformance kit with pytest"
        )
    if len(rows) > 1:
        names = ", ".join(row.group for row in rows)
        raise RequestRefused(f"several groups rent machines; choose one with --group: {names}")
    if rows[0].error:
        raise RequestRefused(f"{rows[0].group}: {rows[0].error}")
    return rows[0]
