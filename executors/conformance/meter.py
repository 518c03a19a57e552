"""Tracks the cost of the machines that conformance tests rent, and enforces a spending limit."""

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from msgspec import Struct

from cluster_reconciler.messages import AttemptIdentity

MACHINES_AT_ONCE = 3
"""The largest number of machines that any conformance check uses at the same time."""
BILLED_MIN_S = 60.0
"""The minimum billed time assumed for a machine, in seconds, as some clouds charge a minute."""


class _MachineBill(Struct):
    """The hourly price of one rented machine, and the time at which its billing began."""

    price: float
    since: float
    machine: str | None = None

    def cost(self, now: float) -> float:
        """Return the dollars owed up to `now`, counting at least the shortest billed period."""
        return self.price * max(now - self.since, BILLED_MIN_S) / 3600


class CostMeter:
    """Tracks the dollars spent on machines that are rented for conformance checks.  It implements
    `Spending`, and is thread-safe.

    A machine counts at its full price from when it is requested until it is confirmed destroyed.
    """

    def __init__(self, amount: float, ceiling: float, now: Callable[[], float] = time.time) -> None:
        """Start tracking costs against a budget of `amount` dollars.

        `ceiling` is the highest hourly price to accept for one machine.  `now` must be a clock that
        keeps counting while this computer sleeps, because rented machines keep costing money.
        """
        self.amount, self.ceiling, self.rented = amount, ceiling, 0
        self._now, self._lock = now, threading.Lock()
        self._bills: dict[AttemptIdentity, _MachineBill] = {}
        self._settled, self._timers_end_at, self._per_hour = 0.0, math.inf, math.inf

    def start_billing(self, identity: AttemptIdentity, price: float, per_hour: float) -> bool:
        """Start counting the cost of a machine at this hourly `price`.  Return False instead if all
        machines together would then cost more than `per_hour`.
        """
        with self._lock:
            self._per_hour = per_hour
            if identity not in self._bills:
                if not self.affords(identity, price):
                    return False
                self._bills[identity] = _MachineBill(price, self._now())
                self.rented += 1
            return True

    def set_machine_id(self, identity: AttemptIdentity, machine: str) -> None:
        """Record the id that the provider has returned for a newly rented machine."""
        if bill := self._bills.get(identity):
            bill.machine = machine

    def cancel_billing(self, identity: AttemptIdentity) -> None:
        """Stop counting the cost of a requested machine that was certainly never created."""
        with self._lock:
            if (bill := self._bills.get(identity)) and bill.machine is None:
                del self._bills[identity]
                self.rented -= 1

    def stop_billing(self, identity: AttemptIdentity) -> None:
        """Stop billing a machine that is gone, and keep its cost in the total."""
        with self._lock:
            if bill := self._bills.pop(identity, None):
                self._settled += bill.cost(self._now())

    def machines(self) -> dict[AttemptIdentity, str | None]:
        """Return the id of each rented machine that may still exist.  The id is None if the
        provider has not returned one.
        """
        return {identity: bill.machine for identity, bill in self._bills.copy().items()}

    def spent(self) -> float:
        """Return the estimated cost so far, in US dollars."""
        with self._lock:
            return self._settled + sum(bill.cost(self._now()) for bill in self._bills.values())

    def is_limited(self) -> bool:
        """Return True, because a paid conformance run always has a budget."""
        return True

    def affords(self, identity: AttemptIdentity, per_hour: float) -> bool:
        """Return whether all machines together stay within the hourly spending limit if the machine
        of `identity` costs `per_hour`.
        """
        others = (bill.price for other, bill in self._bills.copy().items() if other != identity)
        return per_hour + sum(others) <= self._per_hour

    def has_total(self) -> bool:
        """Return True, because conformance checks always have a limit on their total cost."""
        return True

    def share(self, spec: object) -> float:  # noqa: ARG002
        """Return 0 as the part of the budget that a provider may use to bid above the current
        price.

        A higher bid protects against rising prices, which do not matter in a short conformance
        check.
        """
        return 0.0

    def corrects(self, identity: AttemptIdentity, observed: object) -> None:
        """Ignore a correction of a machine's cost, because the worst-case estimate is safer."""

    def doubts(self, identity: AttemptIdentity) -> bool:  # noqa: ARG002
        """Return whether a machine's estimated cost still needs confirming.  This is always False
        in conformance checks.
        """
        return False

    def seconds_left(self) -> float:
        """Return in how many seconds the rented machines must shut themselves down to stay in
        budget.
        """
        return min(self.affordable_seconds(), max(0.0, self._timers_end_at - self._now()))

    @contextmanager
    def expire_timers_after(self, seconds: float) -> Iterator[None]:
        """Make rented machines' shutdown timers expire within `seconds`, to test those timers.

        Inside this context, providers are told that the money runs out by then.
        """
        self._timers_end_at = self._now() + seconds
        try:
            yield
        finally:
            self._timers_end_at = math.inf

    def affordable_seconds(self) -> float:
        """Return how many seconds the remaining budget lasts with `MACHINES_AT_ONCE` machines at
        the highest price.

        Shutdown timers are set from this worst case, because many conformance checks never log in
        to a machine to adjust its timer.
        """
        highest = max([self.ceiling, *(bill.price for bill in self._bills.copy().values())])
        return max(0.0, self.amount - self.spent()) / (MACHINES_AT_ONCE * highest) * 3600

    def costs(self, identity: AttemptIdentity, per_hour: float) -> None:
        """Record that a machine now costs `per_hour` dollars an hour.

        A lower rate than before is ignored, to keep the estimate high.
        """
        if bill := self._bills.get(identity):
            bill.price = max(bill.price, per_hour)
