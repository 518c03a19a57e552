"""Tracks what each machine costs, and the sums for the whole run.  Amounts are US dollars.

See "Money" in docs/design.md.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages import LogicalNodeSpec, NodeGroupId

HOUR = timedelta(hours=1)
MICRO = 1_000_000
"""Millionths per dollar.  Prices are summed as whole millionths to avoid rounding errors."""


def to_microdollars(price: float) -> int:
    """Convert a price in dollars to millionths of a dollar."""
    return round(price * MICRO)


def hours_between(start: datetime, end: datetime) -> float:
    """Return the hours from `start` to `end`, or 0 if the end is not after the start."""
    return max(0.0, (end - start) / HOUR)


def totals_with_added_costs(
    totals: Mapping[str, float], costs: Iterable[tuple[str, float]]
) -> dict[str, float]:
    """Return each provider's total after adding `costs`, which pairs providers with dollars."""
    added = dict(totals)
    for provider, cost in costs:
        added[provider] = round(added.get(provider, 0.0) + cost, 6)
    return added


class NextPrice(Struct, frozen=True, gc=False):
    """A provider's hourly price for the machine that a node would rent next."""

    price: float
    until: datetime
    """When the quote expires and the provider is asked again, as the price may have fallen."""


class Bill(Struct, frozen=True, gc=False, omit_defaults=True):
    """The running cost of one rented machine, in US dollars.  A machine whose creation is not
    confirmed yet has a bill too.
    """

    price: float
    """The hourly price of the running machine, which counts against the budget's `per_hour`."""
    rate: float
    """The machine's current hourly cost, which is lower than `price` while it is stopped."""
    since: datetime
    before: float = 0.0
    """What the machine had cost in total, in dollars, at the time stored in `since`."""
    is_certain: bool = False
    """Whether the billed machine is known to exist.

    This is False while the request to create it is running or has an unknown outcome.  If that
    request turns out to have created nothing, the bill is dropped.
    """
    fetch_s: int = 0
    """The estimated number of seconds needed to fetch the machine's outputs."""
    doubt: float = 0.0
    """The dollars by which this bill may be too high, because the machine may have been switched
    off for some of the billed time.

    This is cleared when the machine reports how long it has run.
    """

    def with_possible_overcharge(self, amount: float) -> Bill:
        """Return the bill with a note that it may be too high by a further `amount` dollars.

        This is for a period in which the machine may have been switched off.  The total does not
        change.
        """
        return replace(self, doubt=self.doubt + amount) if amount else self

    def cost(self, now: datetime) -> float:
        """Return what the machine has cost up to `now`."""
        return self.before + self.rate * hours_between(self.since, now)

    def with_hourly_rate(
        self, rate: float, now: datetime, unseen: timedelta = timedelta(0)
    ) -> Bill:
        """Return this machine's bill, changed to charge `rate` dollars per hour from `now` on.

        `unseen` is additional time for which the machine ran without being counted.  That time is
        charged at `self.price`, the machine's full hourly price.
        """
        before = self.cost(now) + self.price * (unseen / HOUR)
        return replace(self, price=max(self.price, rate), rate=rate, since=now, before=before)

    def with_unattended_cost(
        self, now: datetime, lasts: timedelta | None, then: float = 0.0, *, keeps_rate: bool = False
    ) -> Bill:
        """Return the bill plus the machine's estimated cost while no reconciler was running.

        Args:
            lasts: how long the machine runs before it shuts itself down.  None means for ever.
            then: its hourly cost after that shutdown.
            keeps_rate: charge the last known hourly cost instead of a running machine's full price.
        """
        away = hours_between(self.since, now)
        hours = away if lasts is None else min(away, lasts / HOUR)
        rate = self.rate if keeps_rate else self.price
        return replace(
            self, rate=rate, since=now, before=self.before + rate * hours + then * (away - hours)
        )


class GroupPrices(Struct, frozen=True, gc=False):
    """The number of billed machines in one group, and the sum of their prices."""

    machines: int = 0
    prices: int = 0
    """The sum of the machines' hourly prices, in millionths of a dollar."""


class BudgetStop(Struct, frozen=True, gc=False):
    """Records when a run began to stop because it had nearly spent the budget's `total`."""

    at: datetime
    margin: timedelta
    """The time that the run has from `at` on to stop its commands and fetch their outputs."""


class Account(Struct, frozen=True, gc=False):
    """The running totals of all machines' bills, updated whenever a bill changes."""

    closed: float = 0.0
    """The costs of the machines that are gone."""
    open: float = 0.0
    """The costs of the machines that still exist, as of the time `at`."""
    at: datetime | None = None
    rate: int = 0
    """What all machines together cost per hour now, in millionths of a dollar."""
    prices: int = 0
    groups: dict[NodeGroupId, GroupPrices] = {}
    stop: BudgetStop | None = None
    used_up: float = 0.0
    """The value that the budget's `total` had when the run was stopped for lack of money, or 0 if
    that has not happened.

    The run can continue only with a higher limit, even under a new reconciler.
    """
    fetch_s: int = 0
    """The estimated seconds needed to download the outputs of all machines.  Their times are added
    up, because the downloads share one network link.
    """
    doubt: float = 0.0
    """The unconfirmed part of the spend, in dollars.  It was charged for time in which machines may
    have been switched off.

    It is computed only when the budget is about to stop the run, and is 0 otherwise.
    """
    closed_by_provider: dict[str, float] = {}
    """Each provider's part of `closed`.  Costs that an older release has counted are missing."""
    rented_up_to: float = 0.0
    """The value that the budget's `total` had when it ended the rentals and let free work go on, or
    0 if that has not happened.  Nothing is rented again until the total is higher.
    """

    def spent(self, now: datetime) -> float:
        """Return the estimated cost of the run up to `now`."""
        return self.closed + self.open + self.rate / MICRO * hours_between(self.at or now, now)

    def with_bill_change(
        self, spec: LogicalNodeSpec, old: Bill | None, new: Bill | None, now: datetime
    ) -> Account:
        """Return the cost totals after one node's bill has changed from `old` to `new`.  None
        stands for a node without a bill.
        """
        group = spec.group_id
        share = self.groups.get(group, GroupPrices())
        closed = self.closed
        by_provider = self.closed_by_provider
        running = self.spent(now) - closed
        rate, prices = self.rate, self.prices
        for sign, bill in (-1, old), (1, new):
            if bill is not None:
                running += sign * bill.cost(now)
                rate += sign * to_microdollars(bill.rate)
                price = sign * to_microdollars(bill.price)
                prices += price
                share = GroupPrices(share.machines + sign, share.prices + price)
        if new is None and old is not None and old.is_certain:
            closed += old.cost(now)
            by_provider = totals_with_added_costs(by_provider, [(spec.provider, old.cost(now))])
        groups = {
            name: totals
            for name, totals in (self.groups | {group: share}).items()
            if totals.machines
        }
        running = running if groups else 0.0
        fetch_s = self.fetch_s - (old.fetch_s if old else 0) + (new.fetch_s if new else 0)
        return replace(
            self,
            fetch_s=fetch_s,
            closed=closed,
            closed_by_provider=by_provider,
            open=running,
            at=now,
            rate=rate,
            prices=prices,
            groups=groups,
        )
