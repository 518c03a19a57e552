"""What each machine costs, and the sums for the whole run.  Amounts are US dollars.

See "Money" in docs/design.md.
"""

from datetime import datetime, timedelta

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages import NodeGroupId

HOUR = timedelta(hours=1)
MICRO = 1_000_000
"""Sums of prices are whole millionths, so that adding and subtracting leaves no rest."""


def micros(price: float) -> int:
    """A price in millionths of a dollar."""
    return round(price * MICRO)


def hours_between(start: datetime, end: datetime) -> float:
    """0 if the end is not after the start."""
    return max(0.0, (end - start) / HOUR)


class Quote(Struct, frozen=True, gc=False):
    """The hourly price of the machine that an attempt would get."""

    price: float
    until: datetime
    """Then the provider is asked again, because the price may have fallen."""


class Bill(Struct, frozen=True, gc=False, omit_defaults=True):
    """The costs of a machine that exists or may exist."""

    price: float
    """Per hour while it runs.  This counts against `per_hour`."""
    rate: float
    """Per hour at present."""
    since: datetime
    before: float = 0.0
    """What it had cost at `since`."""
    is_certain: bool = False
    """False while its create is in flight or in doubt.  If that made nothing, it costs nothing."""
    fetch_s: int = 0
    """See `RateObserved`."""
    doubt: float = 0.0
    """The part of its cost for time in which it may have been stopped, until it has told."""

    def doubted(self, amount: float) -> "Bill":
        """With so much more `doubt`."""
        return replace(self, doubt=self.doubt + amount) if amount else self

    def cost(self, now: datetime) -> float:
        """So far."""
        return self.before + self.rate * hours_between(self.since, now)

    def at_rate(self, rate: float, now: datetime, unseen: timedelta = timedelta(0)) -> "Bill":
        """With another rate from now on.  Time that nobody has watched costs the full price."""
        before = self.cost(now) + self.price * (unseen / HOUR)
        return replace(self, price=max(self.price, rate), rate=rate, since=now, before=before)

    def after_absence(
        self, now: datetime, lasts: timedelta | None, then: float = 0.0, *, keeps_rate: bool = False
    ) -> "Bill":
        """Nobody has watched the machine since `since`.  `lasts`: it has ended within this time, or
        has stopped, and costs `then` per hour."""
        away = hours_between(self.since, now)
        hours = away if lasts is None else min(away, lasts / HOUR)
        rate = self.rate if keeps_rate else self.price
        return replace(
            self, rate=rate, since=now, before=self.before + rate * hours + then * (away - hours)
        )


class Share(Struct, frozen=True, gc=False):
    """The bills of one group."""

    machines: int = 0
    prices: int = 0
    """In millionths."""


class Stop(Struct, frozen=True, gc=False):
    """The budget's `total` was nearly reached."""

    at: datetime
    margin: timedelta
    """The time that it has left for stopping and fetching."""


class Account(Struct, frozen=True, gc=False):
    """The sums of all bills.  Each change of a bill updates them, so a pass need not add."""

    closed: float = 0.0
    """The costs of the machines that are gone."""
    open: float = 0.0
    """The costs of the others, at the moment `at`."""
    at: datetime | None = None
    rate: int = 0
    """This and `prices` are in millionths."""
    prices: int = 0
    groups: dict[NodeGroupId, Share] = {}
    stop: Stop | None = None
    used_up: float = 0.0
    """The `total` that has ended the run, also under an earlier process.  Only a higher one lets it
    go on."""
    fetch_s: int = 0
    """Of all bills, because their fetches share this computer's link."""
    doubt: float = 0.0
    """That of all bills, while it decides whether `total` is reached; see `with_doubt`."""

    def spent(self, now: datetime) -> float:
        """The estimate."""
        return self.closed + self.open + self.rate / MICRO * hours_between(self.at or now, now)

    def changed(
        self, group: NodeGroupId, old: Bill | None, new: Bill | None, now: datetime
    ) -> "Account":
        """After a node of this group has got, changed or lost its bill."""
        share, closed = self.groups.get(group, Share()), self.closed
        running, rate, prices = self.spent(now) - closed, self.rate, self.prices
        for sign, bill in (-1, old), (1, new):
            if bill is not None:
                running += sign * bill.cost(now)
                rate, price = rate + sign * micros(bill.rate), sign * micros(bill.price)
                prices, share = prices + price, Share(share.machines + sign, share.prices + price)
        if new is None and old is not None and old.is_certain:
            closed += old.cost(now)
        groups = {name: one for name, one in (self.groups | {group: share}).items() if one.machines}
        running = running if groups else 0.0
        fetch_s = self.fetch_s - (old.fetch_s if old else 0) + (new.fetch_s if new else 0)
        return replace(
            self,
            fetch_s=fetch_s,
            closed=closed,
            open=running,
            at=now,
            rate=rate,
            prices=prices,
            groups=groups,
        )
