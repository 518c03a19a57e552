"""Prepares the conformance tests, using the provider and machine type of a shape file's group."""

import math
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta
from functools import partial
from typing import cast

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import Quote
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.prices.offers import GroupOffers, offers_for
from cluster_reconciler.actors.runs.shape_files.faults import Fault
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.conformance.meter import MACHINES_AT_ONCE, CostMeter
from cluster_reconciler.executors.conformance.paid_run import STOPS_A_MACHINE, LawResult, PaidRun
from cluster_reconciler.executors.conformance.paid_trial import min_rental_seconds
from cluster_reconciler.executors.conformance.subject import Subject
from cluster_reconciler.executors.conformance.trial import BOOT
from cluster_reconciler.executors.renting import Offer, Rents
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages import (
    DesiredNodeShape,
    LogicalNodeId,
    LogicalNodeSpec,
    RunNodeGroupSpec,
)
from cluster_reconciler.messages.money import MAX_PRICE, dollars, parse_price_or_zero

TIME_LIMIT = timedelta(minutes=25)
"""The default time limit in the conformance checks.  A large image may take 20 minutes to load."""
UNATTENDED_MIN = timedelta(minutes=5)
UNATTENDED_MAX = timedelta(minutes=30)
"""The bounds on how long a machine outlives the reconciler during provider conformance checks.

The checks that restart the reconciler need a few minutes, but a leftover machine must not be billed
for hours.
"""
HEADROOM = 1.25
"""The factor by which the conformance checks' maximum machine price exceeds current prices, so that
they still find machines if prices rise.
"""
_NON_MACHINE_OPTIONS = {"copy", "join_after"}


class ConformanceReport(Struct, frozen=True, tag_field="type", tag="conformance"):
    """The report of `doctor --conformance --json`.  Its fields are a stable interface for
    scripts.
    """

    file: str
    laws: tuple[LawResult, ...] = ()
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


class PreparedConformanceChecks(Struct, frozen=True):
    """The setup and estimated cost of a provider's tests, before any machine is rented for them.

    `doctor --conformance` runs these tests.
    """

    run: PaidRun
    meter: CostMeter
    quote: Quote
    kind: str

    def build_report(
        self, file: str, laws: Sequence[str], verdicts: Sequence[LawResult]
    ) -> ConformanceReport:
        """Report how the provider has done so far in the checks of `doctor --conformance`.

        `laws` names all planned checks.  Those with no result in `verdicts` are marked "not run".
        """
        spent = self.meter.spent()
        stopped = self.run.stopped
        rest = [LawResult(law, "not run", stopped or "", 0, spent) for law in laws[len(verdicts) :]]
        left = tuple(
            f"{name or 'a machine'} of run {identity.run_id}"
            for identity, name in self.meter.machines().items()
        )
        return ConformanceReport(
            file,
            laws=(*verdicts, *rest),
            machines=self.meter.rented,
            spent=spent,
            stopped=stopped if rest else None,
            left=left,
            error=self.run.cleanup_fault or None,
        )


class _PricedOffer(Struct, frozen=True):
    """The offer that will be rented first to test a provider, with its price and a price limit."""

    offer: Offer
    price: float
    ceiling: float
    """The highest hourly price that the checks accept."""


def prepare_checks(
    loaded: LoadedShape,
    name: str | None,
    amount: float,
    laws: Sequence[str],
    time_limit: timedelta,
    *,
    entry: str | None = None,
) -> PreparedConformanceChecks:
    """Prepare to test a provider on real rented machines, without renting any yet.

    `laws` names the conformance checks to run.  The machines will be like those of the group
    `name`, and may cost `amount` dollars in total.  If that group lists providers, `entry` names
    the one to test.  Raises RequestRefused, ShapeError or ProviderError.
    """
    row = _offers_of_tested_group(loaded, name, entry)
    [group] = [
        group.on(row.provider) for group in loaded.shape.groups if group.group_id == row.group
    ]
    options = {
        key: value for key, value in group.shape.options.items() if key not in _NON_MACHINE_OPTIONS
    }
    shape = replace(group.shape, options=options)
    machine = _choose_offer(row, shape)

    unattended = loaded.unattended or UNATTENDED_MIN
    unattended = min(max(unattended, UNATTENDED_MIN), UNATTENDED_MAX)
    with_timer = replace(loaded, unattended=unattended, finishes_jobs=False)
    make = partial(with_timer.make_provider, row.provider)
    with closing(make()) as provider:
        timer = cast("Rents", provider).ends_after(_conformance_node_spec(group, shape, loaded))
        needed_s = min_rental_seconds(provider.settle_time.total_seconds())

    meter = CostMeter(amount, machine.ceiling)
    if meter.affordable_seconds() < needed_s:
        least_cents = math.ceil(MACHINES_AT_ONCE * machine.ceiling * needed_s / 36)
        raise RequestRefused(
            f"{dollars(amount)} is too little to run the tests on machines that cost "
            f"{dollars(machine.price)} an hour; give --spend {least_cents / 100:.2f} or more, "
            "or choose a group with cheaper machines"
        )
    budget = loaded.shape.budget
    per_hour = budget.per_hour if budget and budget.per_hour else math.inf
    if machine.price > per_hour:
        raise RequestRefused(
            f"a machine costs {dollars(machine.price)} an hour, which is more than "
            "`budget.per_hour`; raise that limit, or choose a group with cheaper machines"
        )

    run = PaidRun(Subject(make, shape, time_limit.total_seconds()), meter, per_hour)
    quote = _quote_for_checks(row, machine, amount, laws, timer)
    return PreparedConformanceChecks(run, meter, quote, loaded.providers[group.provider].kind)


def _offers_of_tested_group(
    loaded: LoadedShape, name: str | None, entry: str | None
) -> GroupOffers:
    """Return the offers for the group whose provider `doctor --conformance` will test.

    That is the group `name`, or else the only group that rents machines.  If the group lists
    several providers, `entry` selects one.  Raises RequestRefused.
    """
    report = offers_for(loaded, [name] if name else ())
    rows = [row for row in report.groups if row.prices != "free"]
    subject = f"group {name}" if name else loaded.file
    if entry and report.has_provider_lists:
        rows = [row for row in rows if row.provider == entry]
        subject += f" on {entry}"
    if not rows:
        raise RequestRefused(
            f"{subject} rents no machines, and this command tests only rented machines; test "
            "other providers with pytest (see docs/extending/conformance.md)"
        )
    groups = dict.fromkeys(row.group for row in rows)
    if len(groups) > 1:
        names = ", ".join(groups)
        raise RequestRefused(f"several groups rent machines; choose one with --group: {names}")
    if len(rows) > 1:
        names = ", ".join(row.provider for row in rows)
        cause = f"group {rows[0].group} rents from several providers"
        raise RequestRefused(f"{cause}; choose one with --provider: {names}")
    [row] = rows
    if row.error:
        raise RequestRefused(f"{row.name}: {row.error}")
    return row


def _choose_offer(row: GroupOffers, shape: DesiredNodeShape) -> _PricedOffer:
    """Choose the best-ranked offer on which to test a provider, and set an hourly price limit.

    Raises RequestRefused if a price is unknown.
    """
    offers = sorted(row.offers, key=lambda offer: offer.rank)[:MACHINES_AT_ONCE]
    prices = [offer.price for offer in offers if offer.price is not None]
    has_all_prices = 0 < len(prices) == len(offers)
    if row.prices == "unknown" or not has_all_prices:
        raise RequestRefused(
            f"provider {row.provider} does not report what the machines of {row.group} cost, "
            "so --spend cannot be enforced; run `doctor` to see why"
        )
    with_headroom = math.ceil(max(*prices, 0.001) * HEADROOM * 1000) / 1000
    own_limit = parse_price_or_zero(shape.options.get(MAX_PRICE)) or math.inf
    return _PricedOffer(offers[0], prices[0], min(with_headroom, own_limit))


def _conformance_node_spec(
    group: RunNodeGroupSpec, shape: DesiredNodeShape, loaded: LoadedShape
) -> LogicalNodeSpec:
    """Describe a test node for `doctor --conformance`, on the type of machine that `group` uses."""
    name = LogicalNodeId(f"{group.group_id}-0")
    return LogicalNodeSpec(
        loaded.shape.run_id, name, group.group_id, group.role, group.provider, shape, BOOT
    )


def _quote_for_checks(
    row: GroupOffers,
    machine: _PricedOffer,
    amount: float,
    laws: Sequence[str],
    timer: timedelta | None,
) -> Quote:
    """Build the cost estimate that the user must confirm before the conformance checks run.

    `timer` is how long a rented machine keeps running if this program is killed.
    """
    machines = f"machines like those of {row.group} from {row.provider}"
    price = f"{dollars(machine.price)} an hour now and {dollars(machine.ceiling)} at most"
    lines = [
        f"{counted(len(laws), 'law')} will rent {machines}, up to {MACHINES_AT_ONCE} at a time",
        f"each: {machine.offer.machine or machine.offer.id}, for {price}",
        f"the test stops before it costs {dollars(amount)}, excluding traffic and taxes",
    ]
    warnings = []
    if timer is None:
        warnings.append("these machines have no timer: if this program is killed, they stay")
    else:
        ending = f"its machines end within {format_duration(timer)} and within that amount"
        lines.append(f"if this program is killed, {ending}")
        if STOPS_A_MACHINE in laws:
            lines.append("one of them may stop instead; its disk is then billed until you run `gc`")
    if machine.offer.is_spot:
        warnings.append("a test fails if its spot machine is preempted")
    return Quote(
        MACHINES_AT_ONCE, MACHINES_AT_ONCE * machine.ceiling, tuple(lines), tuple(warnings)
    )
