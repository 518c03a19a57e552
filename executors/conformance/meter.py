"""Counts what the machines of the laws cost, and keeps them within an amount."""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from msgspec import Struct

from cluster_reconciler.messages import AttemptIdentity

AT_ONCE = 3
"""The largest number of machines that any law uses at the same time."""
BILLED_MIN_S = 60.0
"""The fewest seconds counted for a machine, because some services bill a minute at least."""


class _Bill(Struct):
    price: float
    since: float
    machine: str | None = None

    def cost(self, now: float) -> float:
        return self.price * max(now - self.since, BILLED_MIN_S) / 3600


class Meter:
    """Tracks the cost of a paid conformance run.  It implements `Spending`, and is thread-safe.

    A machine counts at its full price from its order until its end is confirmed.
    """

    def __init__(self, amount: float, ceiling: float, now: Callable[[], float] = time.time) -> None:
        """Create a meter with `amount` dollars to spend, and at most `ceiling` per machine-hour.

        The clock `now` must keep running while a laptop sleeps.
        """
        self.amount, self.ceiling, self.rented = amount, ceiling, 0
        self._now, self._lock = now, threading.Lock()
        self._bills: dict[AttemptIdentity, _Bill] = {}
        self._settled, self._timers_end_at, self._per_hour = 0.0, math.inf, math.inf

    def open(self, identity: AttemptIdentity, price: float, per_hour: float) -> bool:
        """Start billing a machine, or return False if the sum of prices would exceed `per_hour`."""
        with self._lock:
            self._per_hour = per_hour
            if identity not in self._bills:
                if not self.affords(identity, price):
                    return False
                self._bills[identity] = _Bill(price, self._now())
                self.rented += 1
            return True

    def name(self, identity: AttemptIdentity, machine: str) -> None:
        """Record the machine's id once its order has been answered."""
        if bill := self._bills.get(identity):
            bill.machine = machine

    def cancel(self, identity: AttemptIdentity) -> None:
        """Drop the bill of an order that has certainly created no machine."""
        with self._lock:
            if (bill := self._bills.get(identity)) and bill.machine is None:
                del self._bills[identity]
                self.rented -= 1

    def close(self, identity: AttemptIdentity) -> None:
        """Stop billing a machine that is gone, and keep its cost in the total."""
        with self._lock:
            if bill := self._bills.pop(identity, None):
                self._settled += bill.cost(self._now())

    def machines(self) -> dict[AttemptIdentity, str | None]:
        """Return the id of each machine that may exist, or None where the order has no answer."""
        return {identity: bill.machine for identity, bill in self._bills.copy().items()}

    def spent(self) -> float:
        """Return the estimated cost so far, in US dollars."""
        with self._lock:
            return self._settled + sum(bill.cost(self._now()) for bill in self._bills.values())

    def is_limited(self) -> bool:
        """Return True, because a paid conformance run always has a budget."""
        return True

    def affords(self, identity: AttemptIdentity, per_hour: float) -> bool:
        """Return whether a machine at this price fits the hourly limit of the latest `open`."""
        others = (bill.price for other, bill in self._bills.copy().items() if other != identity)
        return per_hour + sum(others) <= self._per_hour

    def has_total(self) -> bool:
        """Return True, because a paid conformance run always has a total limit."""
        return True

    def share(self, spec: object) -> float:  # noqa: ARG002
        """Return 0, which leaves no room for a rising price: a test ends before prices drift."""
        return 0.0

    def corrects(self, identity: AttemptIdentity, observed: object) -> None:
        """Ignore a machine's correction of its cost, so that the estimate stays on the
        high side."""

    def doubts(self, identity: AttemptIdentity) -> bool:  # noqa: ARG002
        """Return False, because the meter never waits for a machine to confirm its cost."""
        return False

    def seconds_left(self) -> float:
        """Return the seconds after which the machines' timers should end them."""
        return min(self.seconds_paid(), max(0.0, self._timers_end_at - self._now()))

    @contextmanager
    def ending_timers(self, seconds: float) -> Iterator[None]:
        """Make providers believe, within this context, that the money runs out in `seconds`."""
        self._timers_end_at = self._now() + seconds
        try:
            yield
        finally:
            self._timers_end_at = math.inf

    def seconds_paid(self) -> float:
        """Return how many seconds the remaining money lasts in the worst case.

        That assumes the most machines at the highest price.  Many laws never log in, so a machine's
        timer cannot be shortened when the next machine comes.
        """
        highest = max([self.ceiling, *(bill.price for bill in self._bills.copy().values())])
        return max(0.0, self.amount - self.spent()) / (AT_ONCE * highest) * 3600

    def costs(self, identity: AttemptIdentity, per_hour: float) -> None:
        """Record a machine's new hourly rate.

        A lower one is ignored, to keep the estimate high.
        """
        if bill := self._bills.get(identity):
            bill.price = max(bill.price, per_hour)
