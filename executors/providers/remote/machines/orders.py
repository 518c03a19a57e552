"""Orders machines within the rate and price limits, at most one for each attempt."""

import math
import threading
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta

from msgspec import Struct

from cluster_reconciler.executors.fleet import Avoided
from cluster_reconciler.executors.machines import NoQuota, OfferGone, Order, Starter, Throttled
from cluster_reconciler.executors.provider import ProviderError, Wait, scheduler_wait
from cluster_reconciler.executors.providers.common.options import RemoteOptions
from cluster_reconciler.executors.providers.common.ownership import STARTER
from cluster_reconciler.executors.providers.remote.clock import monotonic, wait_for_event
from cluster_reconciler.executors.providers.remote.machines.checked_machines import TIMEOUT_S
from cluster_reconciler.executors.providers.remote.machines.market import (
    RETRY_S,
    Market,
    max_price_of,
)
from cluster_reconciler.executors.providers.remote.machines.records import (
    LeaseRecord,
    LeaseRecords,
    MachinePrice,
    R,
)
from cluster_reconciler.executors.providers.remote.machines.timers import (
    SelfDestructTimers,
    job_time,
)
from cluster_reconciler.executors.providers.remote.machines.unfit_hosts import UnfitHosts
from cluster_reconciler.executors.providers.remote.pacing import CLOSED, NoTurn, Pacer
from cluster_reconciler.executors.renting import Offer, ShapeToRent, without_limit
from cluster_reconciler.messages import (
    AttemptIdentity,
    CreateDeferred,
    DesiredNodeShape,
    Disposition,
    LogicalNodeSpec,
    Room,
    RunId,
    WaitKind,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.money import MAX_PRICE, dollars

SEARCH = timedelta(seconds=0.25)
STANDING_BY = 3
"""How many waiting nodes compete each time that the rate limit allows one new machine.  With only
one, the chance would be wasted if that node had been deleted.
"""
TURNS_MAX = 4
"""The most rate-limit intervals that a node waits before it asks again to create its machine.  Its
wait is capped because the nodes ahead of it may be deleted.
"""
LATE_S = 2.0
"""A node loses its position in the queue for creating machines if it retries more than this many
seconds later than it was told to.
"""
STEP_MIN_S = 0.1
_SPREAD = 0.618
ROUNDING = 0.0005
"""The tolerated difference between the prices of a machine and its offer, due to rounding."""

PAUSE_S, PAUSE_MAX_S = 1.0, 30.0
"""The minimum and maximum seconds that a group of nodes backs off after the scheduler has refused
to create a machine.
"""
ASK_S, ASK_MIN_S, ASK_MAX_S = 0.025, 0.2, 5.0
"""The polling interval of nodes that wait because the scheduler has refused to create machines.  It
is ASK_S seconds times the group's waiting nodes, kept between ASK_MIN_S and ASK_MAX_S.
"""
TRY_S = 120.0
"""The timeout, in seconds, for one node's turn to retry a request for a machine that the scheduler
refused.  Without it, a node that is deleted during its turn would block its group.
"""
FORGET_S = 3 * ASK_MAX_S


class Throttle:
    """Limits how fast machines are created.  A node that asks is told either to go ahead, or when
    to ask again.

    A turn is not reserved for one node, because that node might be deleted and never return.
    Instead, several nodes are told to return at about the same moment, and the first gets the turn.

    Not thread-safe: the caller must hold a lock.
    """

    def __init__(self, pacer: Pacer) -> None:
        self._pacer = pacer
        self._given_at = -math.inf
        self._due: dict[AttemptIdentity, float] = {}
        """The time at which each waiting attempt should ask again to create its machine.  The
        entries are in order of arrival.
        """

    def ask(self, identity: AttemptIdentity) -> tuple[float, int] | None:
        """Return None if the node's machine may be created now.  Otherwise return the seconds to
        wait, and the number of nodes ahead in the queue.
        """
        now = monotonic()
        pace = self._pacer.seconds
        free_at = max(self._pacer.free_at, self._given_at + pace)
        if now >= free_at:
            self._given_at = now
            self._due.pop(identity, None)
            return None
        self._due[identity] = now
        self._due = {attempt: due for attempt, due in self._due.items() if now < due + LATE_S}
        ahead = [*self._due].index(identity)
        step = max(pace, STEP_MIN_S)
        turns, position = divmod(ahead, STANDING_BY)
        if turns < TURNS_MAX:
            after = turns + position / 20
        else:
            jitter = ahead * _SPREAD % 1
            after = TURNS_MAX - jitter
        self._due[identity] = free_at + after * step
        return self._due[identity] - now, ahead


class _RefusedLine(Struct):
    """The back-off state of a group of nodes whose request for a machine the scheduler has
    refused.
    """

    reason: str = ""
    needs_user: bool = False
    free_at: float = 0.0
    pause: float = 0.0
    served_at: float = 0.0
    trying: AttemptIdentity | None = None
    tried_at: float = 0.0
    asked_at: dict[AttemptIdentity, float] = {}
    vacancies: int = 0
    """How many machines the group may request right now, though the scheduler refused its last
    request.  The count rises when another machine ends, which may have freed quota.
    """

    @property
    def wait(self) -> Wait:
        return scheduler_wait(self.reason, WaitKind.QUEUE, needs_user=self.needs_user)


class Refusals:
    """Makes a group of nodes back off after a scheduler has refused to create a machine, as at a
    submit limit or quota.

    One node of the group retries at a time, with growing delays.  Other groups are not held up,
    because they may need fewer resources or count against another limit.  Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lines: dict[tuple[RunId, str], _RefusedLine] = {}

    def ask(self, identity: AttemptIdentity) -> tuple[timedelta, Wait] | None:
        """Return None if the node may request a machine now.  Otherwise return the delay before it
        should ask again, and the status to show meanwhile.
        """
        with self._lock:
            now = monotonic()
            for key, known in [*self._lines.items()]:
                known.asked_at = {
                    attempt: at for attempt, at in known.asked_at.items() if now < at + FORGET_S
                }
                if not known.asked_at:
                    del self._lines[key]
            if (line := self._lines.get(_key(identity))) is None:
                return None
            line.asked_at[identity] = now
            is_busy = line.trying not in {None, identity} and now < line.tried_at + TRY_S
            if (line.vacancies or now >= line.free_at) and not is_busy:
                return None
            seconds = min(max(ASK_S * len(line.asked_at), ASK_MIN_S), ASK_MAX_S)
            seconds *= 1 - identity.attempt * _SPREAD % 1 / 2
            return timedelta(seconds=seconds), line.wait

    def wait_reason(self, identity: AttemptIdentity) -> str | None:
        """Return why the scheduler refuses machines to this node's group, or None if it does
        not.
        """
        line = self._lines.get(_key(identity))
        return None if line is None else line.wait.what

    def tries(self, identity: AttemptIdentity) -> None:
        """Record that this node is requesting a machine, so that the rest of its group waits for
        the outcome.
        """
        with self._lock:
            if line := self._lines.get(_key(identity)):
                line.trying, line.tried_at = identity, monotonic()

    def note(self, identity: AttemptIdentity, refusal: ProviderError) -> Wait:
        """Record that the scheduler refused to create the node's machine, and return the status to
        show while the node waits.
        """
        with self._lock:
            line = self._lines.setdefault(_key(identity), _RefusedLine())
            now = monotonic()
            if now >= line.free_at:  # Of concurrent refusals, only the first extends the pause.
                line.pause = min(max(2 * line.pause, PAUSE_S), PAUSE_MAX_S)
            least = (refusal.error.retry_after or timedelta(0)).total_seconds()
            line.reason, line.free_at = str(refusal), now + max(line.pause, least)
            line.asked_at[identity], line.vacancies = now, 0
            line.needs_user = isinstance(refusal, NoQuota)
            return line.wait

    def has_tried(self, identity: AttemptIdentity, *, has_machine: bool) -> None:
        """Record that this node's request for a machine has finished, so that the group's next node
        may try.
        """
        with self._lock:
            line = self._lines.get(_key(identity))
            if line is not None and line.trying == identity:
                line.trying = None
                if has_machine:
                    line.pause, line.served_at = 0.0, monotonic()
                    line.needs_user = False
                    line.vacancies = max(0, line.vacancies - 1)
                    line.asked_at.pop(identity, None)

    def retry_longest_waiting(self) -> None:
        """Let the group that has waited longest for quota ask for one machine right away.  Call
        this when a machine has ended and so freed some quota.

        Only one request is allowed, because the scheduler would probably refuse a second.
        """
        with self._lock:
            if line := min(self._lines.values(), key=lambda line: line.served_at, default=None):
                line.vacancies, line.served_at = line.vacancies + 1, monotonic()


def _key(identity: AttemptIdentity) -> tuple[RunId, str]:
    return identity.run_id, group_of(identity.node)


class MachineOrders:
    """Gets machines for nodes: it picks a rental offer, then asks the provider to create the
    machine.

    Any thread may call the methods, but calls with the same `identity` must not overlap.  They
    raise ProviderError on failure.
    """

    def __init__(self, records: LeaseRecords[R], timers: SelfDestructTimers) -> None:
        machines, links, self._held = records.machines, records.runner.links, records.held
        self.shape_to_rent: ShapeToRent = lambda shape, _: shape
        self.avoided: Avoided = lambda _node: frozenset()
        self.unfit = UnfitHosts()
        self.starter: Callable[[AttemptIdentity, LogicalNodeSpec], Starter | None] | None = None
        """A callback that returns the script with which a queued job starts its command without a
        reconciler.

        This class does not call it for nodes that start together as a gang, because each of those
        needs the hosts of all the others.
        """
        self.market = Market(machines)
        self._machines, self._links, self._timers = machines, links, timers
        self._lock = threading.Lock()
        self._throttle = Throttle(machines.pacers["create"])
        self.refusals = Refusals()
        self._granted: dict[AttemptIdentity, Offer | None] = {}

    def prepare(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, price_max: float
    ) -> CreateDeferred | None:
        """Get ready to create a node's machine: reserve a rental offer, and a turn under the
        provider's rate limit.

        Return None if the machine may be created now, or `CreateDeferred` if the node must wait.
        If the offer costs more than `price_max` per hour, the node waits without using up a turn.
        See `Rents.prepare_lease`.
        """
        if unused := self._granted.pop(identity, None):
            self.market.give_back(unused)
        wait = None
        try:
            deferred, wait = self._prepare(identity, spec, price_max)
        finally:
            self._links.notices.waits(identity, wait)
        return deferred

    def _prepare(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, price_max: float
    ) -> tuple[CreateDeferred | None, Wait | None]:
        traits = self._machines.traits
        is_limited = self._timers.spending.is_limited()
        if is_limited and not (traits.sells or traits.is_free):
            reason = f"{self._machines.name} tells no prices, so `budget` cannot be kept; remove it"
            raise ProviderError(reason, needs_user=True)
        has_limit = not self._timers.finishes(spec) or job_time(spec)
        if not (has_limit or self._timers.spending.has_total()):
            raise ProviderError(without_limit(spec.group_id), needs_user=True)
        avoided = self.avoided(identity.node)
        shape = self.shape_to_rent(spec.shape, spec.boot)
        offer = None
        admitted = price_max if price_max < math.inf else 0.0
        while True:
            try:
                if traits.sells:
                    offer = self.market.best(shape, avoided, price_max, needs_price=is_limited)
            except Throttled as error:
                pause = min(error.error.retry_after or SEARCH, timedelta(seconds=RETRY_S))
                return CreateDeferred(pause, admitted), Wait(f"the search for offers: {error}")
            if traits.sells and offer is None:
                return CreateDeferred(SEARCH, admitted), Wait("the search for offers")
            if offer and offer.host in avoided and self._holds_better_host(identity, avoided):
                wait = Wait(f"an offer on another host than {offer.host}, which is avoided")
                return CreateDeferred(timedelta(seconds=RETRY_S), is_full=True), wait
            offer = offer and offer.with_limit(self._timers.spending.share(spec))
            price = (offer and offer.price) or 0.0
            if price > price_max:
                return CreateDeferred(price=price), None
            with self._lock:
                if offer is not None and offer.id in self.market.taken:  # Another was faster.
                    continue
                if (refusal := self.refusals.ask(identity)) is not None:
                    return CreateDeferred(refusal[0], price, is_full=True), refusal[1]
                if (later := self._throttle.ask(identity)) is not None:
                    seconds, ahead = later
                    what = "its turn under the provider's rate limit"
                    wait = Wait(f"{what} ({ahead} ahead)" if ahead else what)
                    return CreateDeferred(timedelta(seconds=seconds), price), wait
                if offer is not None:
                    self.market.take(offer, shape)
                self._granted[identity] = offer
                self.refusals.tries(identity)
                return None, None

    def room_for(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> Room:
        """Return whether `prepare` would find an offer for the task, without reserving it.

        Looks and orders share their searches, and the pauses between them.
        """
        if not self._machines.traits.sells:
            return Room.UNKNOWN
        avoided = self.avoided(identity.node)
        shape = self.shape_to_rent(spec.shape, spec.boot)

        def is_affordable(offer: Offer) -> bool:
            return self._timers.spending.affords(identity, offer.price or 0.0)

        # An old search suffices to show that all is too expensive.  Room needs a fresh one.
        offer = self._await_offer(shape, avoided, price_max=0.0)
        if offer is not None and is_affordable(offer):
            offer = self._await_offer(shape, avoided, price_max=math.inf)
        if offer is None or not is_affordable(offer):
            return Room.FULL
        if offer.host in avoided and self._holds_better_host(identity, avoided):
            return Room.FULL
        return Room.FREE if offer.is_single else Room.UNKNOWN  # A price list shows no stock.

    def _await_offer(
        self, shape: DesiredNodeShape, avoided: frozenset[str], price_max: float
    ) -> Offer | None:
        """Return the best offer, or None if the search takes too long."""
        is_limited = self._timers.spending.is_limited()
        deadline = monotonic() + TIMEOUT_S
        while monotonic() < deadline and not self._machines.closed.is_set():
            if offer := self.market.best(shape, avoided, price_max, needs_price=is_limited):
                return offer
        return None

    def _holds_better_host(self, identity: AttemptIdentity, avoided: frozenset[str]) -> bool:
        """Return whether a node of this group is using a host that is not in `avoided`.

        If so, the node `identity` can wait for that host to become free instead of settling for an
        avoided host.
        """
        others = (record for record in self._held() if _key(record.identity) == _key(identity))
        return any(record.host not in avoided for record in others)

    def submit(self, record: LeaseRecord, spec: LogicalNodeSpec, tags: Mapping[str, str]) -> None:
        """Ask the provider to create the node's machine, and store the machine's id in `record`.

        On its own, this blocks until the provider's rate limit allows the request.  After a
        successful `prepare`, it tries only once and may raise Throttled.  The caller then does the
        retrying, and can cancel between tries.
        """
        identity, deadline = record.identity, math.inf
        if identity in self._granted:
            return self._submit(record, spec, tags)
        while True:
            while (deferred := self.prepare(identity, spec, math.inf)) is not None:
                if wait_for_event(self._machines.closed, deferred.wait.total_seconds()):
                    raise ProviderError(CLOSED)
            try:
                return self._submit(record, spec, tags)
            except Throttled:
                if (deadline := min(deadline, monotonic() + 2 * TIMEOUT_S)) < monotonic():
                    raise

    def _submit(self, record: LeaseRecord, spec: LogicalNodeSpec, tags: Mapping[str, str]) -> None:
        identity = record.identity
        name = record.runner.ownership.name(record.identity)
        offer = self._granted.pop(identity)
        machines = self._machines
        shape = self.shape_to_rent(spec.shape, spec.boot)
        has_begun = False
        try:
            order = None
            is_member = spec.boot.lifecycle and spec.boot.lifecycle.together
            starter = self.starter(identity, spec) if self.starter and not is_member else None
            record.starter_tag = starter.tag if starter else ""
            tags = {**tags, STARTER: starter.tag} if starter else tags
            if offer is not None:
                record.keeps_disk = keeps = self._timers.keeps_disk(spec) and not offer.is_spot
                script = self._timers.script_for(spec, keeps_disk=keeps)
                order = Order(name, tags, shape, offer, script, keeps)
            record.bill, record.settled_at = MachinePrice(offer, datetime.now(UTC)), math.inf
            record.is_new = record.is_unconfirmed = has_begun = True
            unfit = self.unfit.of_run(identity.run_id)
            arguments = name, tags, shape, self.avoided(identity.node) | unfit, starter
            machine = machines.rent(order) if order else machines.create(*arguments)
            record.machine, record.is_unconfirmed = machine, False
            self.market.note_order(shape, None)
        except ProviderError as error:
            self.market.note_order(shape, error)
            is_refused = isinstance(error, OfferGone | Throttled)
            if has_begun and not is_refused and error.error.disposition is not Disposition.DEFINITE:
                raise  # The offer stays taken, since we may have rented it.
            record.bill.offer, record.is_unconfirmed = None, False
            if offer is not None:
                self.market.give_back(offer, str(error) if isinstance(error, OfferGone) else None)
            if not is_refused or error.error.needs_user:
                raise
            if isinstance(error, OfferGone):
                record.waits(Wait(f"another offer: {error}"))
            elif machines.traits.lists_ends and not isinstance(error, NoTurn):
                record.waits(self.refusals.note(identity, error))
            else:
                record.waits(Wait(f"the provider's rate limit: {error}"))
            raise Throttled(str(error), retry_after=0) from None  # `prepare` knows the time.
        finally:
            self.refusals.has_tried(identity, has_machine=record.machine is not None)
            record.settled_at = monotonic() + machines.settle_time.total_seconds()

    def blame_host(self, record: LeaseRecord) -> bool:
        """Return whether this machine ended unused through its host's fault.

        If so, avoid the host.
        """
        if host := record.listed and record.listed.unfit_host:
            self.unfit.add(record.identity.run_id, host)
        return bool(host)

    def check_price(self, record: LeaseRecord) -> None:
        """Raise ProviderError if a new machine's price has risen since its offer, and now exceeds
        `max_price` or the hourly budget.

        The error makes the reconciler destroy the machine.  A machine that may have run a command
        is not checked.
        """
        offer = record.bill.offer
        spec = record.spec
        price = record.listed and record.listed.price
        if not (record.is_unused and spec and price and offer and offer.price is not None):
            return
        if price <= offer.price + ROUNDING:
            return
        limit = max_price_of(spec.shape)
        if limit is not None and price > limit:
            passed = f"{MAX_PRICE} = {dollars(limit)} allows"
        elif not self._timers.spending.affords(record.identity, price):
            passed = "budget.per_hour has room for"
        else:
            return
        shape = self.shape_to_rent(spec.shape, spec.boot)
        self.market.forget(shape)  # Other prices may have risen too.
        rise = f"has risen from {dollars(offer.price)} to {dollars(price)} per hour since its offer"
        reason = f"the price of machine {record.machine} {rise}, which is more than {passed}"
        advice = "if that repeats, raise the limit or try later"
        raise ProviderError(f"{reason}, so it is given back; {advice}", Disposition.ATTEMPT_ENDING)

    def end(self, record: LeaseRecord) -> None:
        """Remember the host of a machine that is about to be destroyed, if that machine died or
        never became usable.  Offers on such hosts are ranked last.
        """
        offer = record.bill.offer
        options = record.spec.shape.options if record.spec else {}
        is_spot = offer.is_spot if offer else RemoteOptions.of(options).spot
        may_be_outbid = is_spot and record.has_had_login
        if record.host and (record.is_unused or (record.has_died and not may_be_outbid)):
            self.market.failed_hosts.add(record.host)
