"""Runs one conformance test on rented machines.  Each rental must fit the spending limit, and the
test can be interrupted.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import cast
from unittest import SkipTest

from msgspec.structs import replace

from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.conformance.calls import TimedCall
from cluster_reconciler.executors.conformance.cleanup import clean_up
from cluster_reconciler.executors.conformance.meter import BILLED_MIN_S, CostMeter
from cluster_reconciler.executors.conformance.subject import Subject
from cluster_reconciler.executors.conformance.trial import Trial
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.provider import Provider, ProviderError, Wait
from cluster_reconciler.executors.renting import Rents
from cluster_reconciler.messages import (
    AttemptIdentity,
    DestroyHandle,
    Disposition,
    LeaseCreated,
    LogicalNodeSpec,
)
from cluster_reconciler.messages.money import dollars

WIND_DOWN_S = 60.0
"""The seconds of rental cost kept in reserve to destroy the machines of an aborted conformance
check.  The provider's `settle_time` is added to it.
"""
CLEANUP_S = 120.0
"""The time limit, in seconds, of each step in destroying a conformance check's machines.  It is
shorter than the check's own limit, which must allow for booting.
"""
POLL_INTERVAL_S = 0.1
USED_UP = "the amount is nearly used up"


class CollectedNotices:
    """Collects a provider's warnings and its reports of what nodes wait for, to help explain a
    failed conformance check.
    """

    def __init__(self) -> None:
        self._texts: dict[object, str | None] = {}

    def warn(self, topic: str, text: str | None) -> None:
        """Store the warning for this topic, or clear it if `text` is None."""
        self._texts[topic] = text and f"Warning: {text}"

    def progress(self, text: str) -> None:
        """Ignore a progress line, because it would not explain a failure."""

    def waits(self, identity: AttemptIdentity, wait: Wait | None) -> None:
        """Store what the node waits for, or clear that if `wait` is None."""
        self._texts[identity] = f"It was waiting for {wait.what}" if wait else None

    def lines(self) -> list[str]:
        """Return the provider's current warnings, and what its nodes wait for, as lines of text."""
        return [text for text in self._texts.copy().values() if text]


class Stopped(Exception):
    """Raised to abort all remaining conformance checks.  The message gives the reason."""


def min_rental_seconds(settle: float) -> float:
    """Return how many seconds of rent the budget must still cover to rent another machine.

    This is the sum of `settle` (how long a check may wait for the provider), the time to clean up,
    and the shortest period that is billed.
    """
    return settle + WIND_DOWN_S + BILLED_MIN_S


class PaidTrial(Trial):
    """Runs one conformance check on rented machines, and aborts it before the money runs out.

    The provider must implement `Rents`.
    """

    def __init__(
        self,
        subject: Subject,
        meter: CostMeter,
        per_hour: float,
        why_stop: Callable[[], str | None],
    ) -> None:
        """Prepare a conformance check whose machines together may cost at most `per_hour`.

        The check is aborted as soon as `why_stop` returns a reason.
        """
        self.meter, self._per_hour, self._why_stop = meter, per_hour, why_stop
        self._is_over, self.heard = False, CollectedNotices()
        self.halt: Stopped | SkipTest | None = None
        """The reason why the conformance check was aborted, if it was.  It is reported instead of
        any error that the check itself raises.
        """

        def make_metered_provider() -> Provider:
            """Create the provider under test, connected to this check's cost meter and notices."""
            made = subject.make()
            cast("Rents", made).watch_spending(meter)
            if notices := Capabilities.of(cast("Provider", made)).notices:
                notices.send_notices_to(self.heard)
            return cast("Provider", made)

        super().__init__(
            replace(subject, make=make_metered_provider, sleep=self._sleep_unless_halted)
        )

    def _raise_if_halted(self) -> None:
        """Abort the conformance check if a stop was requested or the budget is nearly spent."""
        if self._is_over:
            return
        if reason := self._why_stop():
            self.halt = Stopped(reason)
        elif self.meter.machines() and self.meter.affordable_seconds() < self.settle + WIND_DOWN_S:
            self.halt = Stopped(USED_UP)
        if self.halt is not None:
            raise self.halt

    def _sleep_unless_halted(self, seconds: float) -> None:
        """Sleep, but abort the check if a stop is requested or the budget is nearly spent."""
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self._raise_if_halted()
            time.sleep(min(left, POLL_INTERVAL_S))

    def start_call(self, method: str, *arguments: object) -> TimedCall:
        """Start a call of the provider's `method` without waiting for it.  Calls that create or
        destroy a machine also update the cost estimate.
        """
        self._raise_if_halted()
        metered: dict[str, Callable[..., object]] = {
            "create_lease": partial(self._rent_and_start_billing, self.provider),
            "destroy_lease": partial(self._destroy_and_stop_billing, self.provider),
        }
        call = metered.get(method) or getattr(self.provider, method)
        return TimedCall(self.subject, method, partial(call, *arguments), self._raise_if_halted)

    def _rent_and_start_billing(
        self, provider: Provider, identity: AttemptIdentity, spec: LogicalNodeSpec
    ) -> LeaseCreated:
        """Rent a machine and add it to the cost estimate, retrying after rate limits."""
        while True:
            try:
                self._wait_until_rentable(cast("Rents", provider), identity, spec)
                created = provider.create_lease(identity, spec)
            except Throttled:
                self.meter.cancel_billing(identity)
                time.sleep(POLL_INTERVAL_S)
            except ProviderError as error:
                if error.error.disposition is Disposition.DEFINITE:
                    self.meter.cancel_billing(identity)
                if error.error.needs_user:
                    self.halt = Stopped(str(error))
                raise
            else:
                self.meter.set_machine_id(identity, created.lease.lease_id)
                return created

    def _wait_until_rentable(
        self, provider: Rents, identity: AttemptIdentity, spec: LogicalNodeSpec
    ) -> None:
        """Block until the provider is ready to rent a machine for `spec`, then start counting its
        cost.

        Raises ProviderError if the conformance check ends first.  This method itself ends the check
        if the budget cannot pay for the machine.
        """
        meter, price = self.meter, 0.0
        while not (self.halt or self._is_over):
            if meter.affordable_seconds() < min_rental_seconds(self.settle):
                self.halt = Stopped(USED_UP)
            elif (deferred := provider.prepare_lease(identity, spec, price)) is None:
                if not (self.halt or self._is_over):
                    if meter.start_billing(identity, price, self._per_hour):
                        return
                    self.halt = SkipTest(
                        "the machines for this check together cost more than budget.per_hour"
                    )
            elif (price := deferred.price) > meter.ceiling:
                self.halt = Stopped(f"the price has risen to {dollars(price)} an hour")
            else:
                time.sleep(min(max(deferred.wait.total_seconds(), 0.01), 1.0))
        raise ProviderError(
            "the conformance check has already ended, so no further machine is rented for it"
        )

    def _destroy_and_stop_billing(
        self, provider: Provider, identity: AttemptIdentity, handle: DestroyHandle
    ) -> bool:
        """Destroy a machine, and return whether it is gone.  If so, stop counting its cost."""
        is_gone = provider.destroy_lease(identity, handle)
        if is_gone is True and self.meter.machines().get(identity) == handle.lease_id:
            self.meter.stop_billing(identity)
        return is_gone

    def destroy_all_machines(self) -> str:
        """Destroy all machines.  Return a description of any failures, or ""."""
        self._is_over = True
        limit = min(self.subject.time_limit, CLEANUP_S)
        self.subject = replace(self.subject, time_limit=limit)
        # Skip stopping the nodes: they end with their machines, and a stop on an unresponsive
        # machine takes paid minutes.
        self.lives.clear()
        while self.nodes:
            self.nodes.pop().close()
        if not (left := clean_up(self, has_passed=True)):
            for identity in self.identities:
                self.meter.stop_billing(identity)
        return left
