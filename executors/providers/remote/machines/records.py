"""The state that both clouds and schedulers track for each machine."""

import math
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import TypeVar

from msgspec import Struct, field

from cluster_reconciler.executors.machines import Machine
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.executors.providers.common.ownership import STARTER
from cluster_reconciler.executors.providers.remote.agent.node import Node
from cluster_reconciler.executors.providers.remote.agent.runner import Runner
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.machines.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.machines.listing import Listed
from cluster_reconciler.executors.renting import NoSpending, Offer, Spending
from cluster_reconciler.messages import (
    AttemptIdentity,
    LeaseFacts,
    Lifecycle,
    LogicalNodeSpec,
    RateObserved,
    RunId,
)
from cluster_reconciler.messages.money import IS_FREE, KEEPS_DISK, PRICE, RENTED_AT, STARTS_ALONE


class Bill(Struct):
    """The cost of one machine, from its offer and its latest listing."""

    offer: Offer | None = None
    rented_at: datetime | None = None
    rate: float | None = None
    """The hourly rate that was last reported to `Spending`."""

    def _price(self, listed: Machine | None) -> float | None:
        """Return the full hourly price of the running machine, or None if it is unknown."""
        if listed is not None and listed.price is not None:
            return listed.price
        return self.offer.price if self.offer else None

    def stopped_price(self, listed: Machine | None) -> float | None:
        """Return the hourly price of the machine while it is stopped, or None if it is unknown."""
        if listed is not None and listed.price_stopped is not None:
            return listed.price_stopped
        return self.offer.price_stopped if self.offer else None

    def after_stops(self, listed: Machine | None, seconds_off: float) -> RateObserved | None:
        """Return the rate and total cost of a machine that was stopped for `seconds_off` and runs
        again, or None if they cannot be computed.
        """
        price = self._price(listed)
        disk = self.stopped_price(listed)
        if price is None or disk is None or self.rented_at is None:
            return None
        seconds_on = (datetime.now(UTC) - self.rented_at).total_seconds() - seconds_off
        if seconds_on < 0:  # Its clock has jumped.
            return None
        return RateObserved(price, so_far=(price * seconds_on + disk * seconds_off) / 3600)

    def metadata(self, listed: Machine | None) -> dict[str, str]:
        """Return the price and rental time to store in the lease.  An unknown rental time is taken
        to be the time of the first call.
        """
        self.rented_at = self.rented_at or (listed and listed.rented_at) or datetime.now(UTC)
        price = (listed and listed.price_limit) or self._price(listed)
        priced = {} if price is None else {PRICE: repr(float(price))}
        return {RENTED_AT: self.rented_at.astimezone(UTC).isoformat(), **priced}

    def rate_now(self, listed: Machine | None, *, answers: bool) -> float | None:
        """Return the current hourly rate.  A machine that answers always costs its full price."""
        if listed is not None and listed.price_now is not None and not answers:
            return listed.price_now
        return self._price(listed)


class LeaseRecord(Struct):
    """The tracked state of one attempt's machine, kept until the machine's end is confirmed.

    Each source adds its own fields in a subclass.
    """

    identity: AttemptIdentity
    runner: Runner
    spec: LogicalNodeSpec | None = None
    machine: str | None = None
    """The machine's id, which is also the lease id.  None until the attempt has a machine."""
    lock: "threading.RLock" = field(default_factory=threading.RLock)
    """The lock that is held while the machine's node is created or removed."""
    bill: Bill = field(default_factory=Bill)

    is_new: bool = False
    """Whether this provider instance ordered the machine, and so knows all that runs on it."""
    is_unconfirmed: bool = False
    """Whether the order's answer was lost, and no listing has yet shown if a machine exists."""
    settled_at: float = -math.inf
    """The time from which listings must include the new machine.  Earlier ones may lack it."""

    listed: Machine | None = None
    """The machine as it last appeared in a listing."""
    was_seen: bool = False
    """Whether the service has ever listed the machine or returned its address."""
    offline_since: float | None = None
    """The time since which the machine has been listed as offline and has not answered."""
    kept_for: float = 0.0
    """The seconds for which the machine is kept while offline, because it holds a job's work."""
    can_resume: bool = False
    """Whether the machine was stopped with its disk intact, and has not answered since."""
    keeps_disk: bool = False
    """Whether the machine stops and keeps its disk when its job ends without a reconciler."""
    was_resumed: bool = False
    """Whether this provider instance has requested a start of the stopped machine."""

    starter_tag: str = ""
    """The tag of the `Starter` with which this provider instance ordered the machine, if any."""
    has_stored_start: bool = False
    """Whether the shared disk may hold a start request, so that a command may run before a login.
    """

    was_looked_up: bool = False
    has_had_login: bool = False
    has_died: bool = False
    is_ending: bool = False
    """Whether the node has been removed, so that only the machine is left to destroy."""

    @property
    def node(self) -> Node | None:
        """Return the node on this machine, or None if the machine has no address."""
        return self.runner.nodes.get(self.identity)

    @property
    def answers(self) -> bool:
        """Return whether the link to the machine is up.  This overrides what a listing says."""
        node = self.node
        return node is not None and node.link.up.is_set()

    @property
    def is_cut_off(self) -> bool:
        """Return whether the link to the machine was up earlier and is down now."""
        node = self.node
        return node is not None and bool(node.link.machine) and not node.link.up.is_set()

    @property
    def lifecycle(self) -> Lifecycle:
        """Return the node's most recent lifecycle settings, or the defaults if none are known."""
        session = self.runner.session(self.identity)
        boot = session.asked.boot if session else self.spec and self.spec.boot
        return self.runner.amended.get(self.identity) or (boot and boot.lifecycle) or Lifecycle()

    @property
    def host(self) -> str:
        """Return the id of the machine's physical host, or an empty string if it is unknown."""
        offer = self.bill.offer
        return str((self.listed and self.listed.host) or (offer and offer.host) or "")

    @property
    def is_unused(self) -> bool:
        """Return whether the machine is newly ordered, and has had no login and no stored start."""
        return self.is_new and not (self.has_had_login or self.has_stored_start)

    @property
    def starts_alone(self) -> str:
        """Return the tag of the machine's `Starter`, or an empty string if it has none."""
        return self.starter_tag or (self.listed.tags.get(STARTER, "") if self.listed else "")

    def is_due(self, began: float) -> bool:
        """Return whether a listing that began at this time should include the machine."""
        return self.listed is not None or began >= self.settled_at

    def offline_timeout(self) -> float:
        """Return the seconds that an offline machine has left to answer, or 0.

        A network failure may hide the machine from both its service and us while its work
        continues.
        """
        if self.offline_since is None or self.is_unused:
            return 0.0
        offline_since, node = self.offline_since, self.node
        since = max(offline_since, node.link.down_since if node else 0.0)
        seconds = max(self.runner.links.settings.lost_after, self.kept_for)
        return max(0.0, since + seconds - monotonic())

    def waits(self, wait: Wait | None) -> None:
        """Show this wait in the node's status.  None clears it."""
        self.runner.links.notices.waits(self.identity, wait)


R = TypeVar("R", bound=LeaseRecord)


class LeaseRecords(dict[AttemptIdentity, R]):
    """The machine records by attempt.  Several threads use them, so iterate over a copy."""

    def __init__(self, new: type[R], machines: CheckedMachines, runner: Runner) -> None:
        self.machines, self.runner = machines, runner
        self.new: Callable[..., R] = partial(new, runner=runner)
        self._spending: Spending = NoSpending()
        self._lock = threading.Lock()

    def of(self, identity: AttemptIdentity) -> R:
        """Return the attempt's record, or else a new empty record that is not stored."""
        return self.get(identity) or self.new(identity)

    def of_run(self, run_id: RunId) -> list[R]:
        """Return the records of one run."""
        return [record for record in self.copy().values() if record.identity.run_id == run_id]

    def held(self) -> list[R]:
        """Return the records that have a machine which is not being destroyed."""
        return [
            record for record in self.copy().values() if record.machine and not record.is_ending
        ]

    def lease(self, machine: str, record: R) -> LeaseFacts:
        """Build the lease for a machine, with its cost in the metadata."""
        is_free = self.machines.traits.is_free
        metadata = {IS_FREE: "true"} if is_free else record.bill.metadata(record.listed)
        if record.starts_alone:
            metadata[STARTS_ALONE] = "true"
        if record.keeps_disk:
            metadata[KEEPS_DISK] = str(record.bill.stopped_price(record.listed) or "")
        return LeaseFacts(self.runner.kind, machine, provider_metadata=metadata)

    def name_of(self, machine: str | None) -> str:
        """Return the machine's name for messages, such as "job 48"."""
        return f"{self.machines.traits.noun} {machine}"

    def why_stopped(self, machine: Machine) -> str:
        """Return the failure reason for a node whose machine has stopped."""
        stopped = f"{self.name_of(machine.id)} has stopped"
        return f"{stopped}: {machine.cause}" if machine.cause else stopped

    def is_refuted(self, listed: Listed) -> bool:
        """Return whether the listing is empty although a machine of the run answers."""
        return not listed.machines and any(
            record.answers and record.is_due(listed.began) for record in self.held()
        )

    def note(self, record: R, entry: Machine) -> None:
        """Update a record from the machine's entry in a listing."""
        is_silent = not record.answers
        record.listed, record.was_seen = entry, True
        # A disk with a result stays even if its machine cannot start: its user may copy from it.
        has_disk = record.keeps_disk and not (entry.alive or entry.is_offline or entry.is_over)
        record.can_resume = is_silent and (record.can_resume or entry.can_resume or has_disk)
        is_offline = is_silent and entry.is_offline and not entry.alive
        record.offline_since = (record.offline_since or monotonic()) if is_offline else None
        self.report_rate(record)

    def report_rates_to(self, spending: Spending) -> None:
        """Report every machine's hourly rate to `spending`, now and after each change."""
        self._spending = spending
        for record in self.copy().values():
            record.bill.rate = None
            self.report_rate(record)

    def report_rate(self, record: R, rate: float | None = None) -> None:
        """Report the machine's hourly rate if it has changed.  The default comes from the
        listing."""
        with self._lock:
            if rate is None:
                rate = record.bill.rate_now(record.listed, answers=record.answers)
            if rate is not None and rate != record.bill.rate and record.machine is not None:
                record.bill.rate = rate
                self._spending.costs(record.identity, rate)
