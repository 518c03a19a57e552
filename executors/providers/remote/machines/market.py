"""Chooses among a cloud's offers.  The result of one search is reused for many rentals."""

import threading
from collections.abc import Sequence
from concurrent.futures import Future
from functools import partial

import msgspec
from msgspec import Struct, field

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.options import RemoteOptions
from cluster_reconciler.executors.providers.remote.clock import monotonic, wait_for_future
from cluster_reconciler.executors.providers.remote.machines.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.pacing import run_in_background
from cluster_reconciler.executors.renting import FEW_OFFERS, Offer
from cluster_reconciler.messages import DesiredNodeShape
from cluster_reconciler.messages.money import MAX_PRICE, dollars

OFFER_AGE_MAX_S = 120.0
"""The maximum age in seconds of cached offers from which a machine may be rented."""
QUOTE_S = 1800.0
"""The seconds for which offers stay cached while nothing can be rented, as when all are too
expensive.  A new search would help only if prices have fallen, and may count against a quota.
"""
RETRY_S, RETRY_MAX_S, RETRY_SHARE = 5.0, 300.0, 1 / 4
"""The delay before repeating a search that found nothing to rent: the fraction RETRY_SHARE of the
time waited so far, kept between RETRY_S and RETRY_MAX_S seconds.
"""
UNUSED_EXPIRY_S = 300.0
"""The seconds after which the cached rental offers for a kind of node are dropped if no node has
asked for them.
"""
SEARCH_WAIT_S = 2.0
SKIP_OFFER_S = 120.0
"""The seconds for which an offer that could not be rented is skipped."""
LATE_SKIP_S, LATE_LAST_S = 180.0, 900.0
"""The seconds for which an offer is skipped, and for which it ranks last, after the cloud has ended
its machine for lack of capacity.  Each such order takes a while, so with the skip alone the first
offers would return before the others had their turn.
"""


class _OfferSearch(Struct):
    """One search for rental offers, which may still be running."""

    count: int
    """The number of offers to request, if the service supports a limit."""
    answer: Future[Sequence[Offer]] | None = None
    ended: float = field(default_factory=lambda: monotonic() + OFFER_AGE_MAX_S)
    """The monotonic time at which the search for rental offers finished, used to tell their age.

    A running search has a placeholder, its start plus `OFFER_AGE_MAX_S`, so that even a hung search
    expires.
    """
    has_served: bool = False
    """Whether one of this search's offers was chosen for rental.  If so, searching again may give
    different offers.
    """


class _OfferCache(Struct):
    """Caches the latest search for rental offers that meet one set of machine requirements, and
    decides when another search is worthwhile.
    """

    since: float
    """The monotonic time since which nodes have waited to rent this kind of machine.  Each
    successful rental resets it.  The longer the wait, the less often the search for offers is
    repeated.
    """
    asked_at: float
    search: _OfferSearch | None = None
    is_refused: bool = False
    """Whether renting fails for a reason that newer offers cannot fix, such as a lack of credit."""

    def is_too_soon_to_search_again(self, search: _OfferSearch) -> bool:
        """Return whether to accept the result of this search for offers for now, because it is too
        soon to search again.
        """
        pause = min(max(RETRY_SHARE * (search.ended - self.since), RETRY_S), RETRY_MAX_S)
        return monotonic() < search.ended + pause and (self.is_refused or not search.has_served)


class OfferMarket:
    """Searches for machines to rent, and tracks which are taken or unavailable.  Thread-safe."""

    def __init__(self, machines: CheckedMachines) -> None:
        self._machines = machines
        self._lock = threading.Lock()
        self._demands: dict[bytes, _OfferCache] = {}
        self.taken: set[str] = set()
        """The ids of the offers that can be rented only once, and that are already reserved for our
        nodes.
        """
        self._gone: dict[str, tuple[float, str]] = {}
        """The offers that could not be rented, by id: until when each is skipped, and why."""
        self._refused_at: dict[str, float] = {}
        """When the cloud last ended a machine for lack of capacity, by the id of its offer."""
        self.failed_hosts: set[str] = set()

    def best_offer(
        self,
        shape: DesiredNodeShape,
        avoided: frozenset[str],
        price_max: float,
        *,
        needs_price: bool,
    ) -> Offer | None:
        """Return the best rental offer for the requirements in `shape`, or None while the search is
        still running.  Raises ProviderError or Throttled.

        Hosts in `avoided` are a last resort.  `needs_price` rules out offers whose price is
        unknown.

        `price_max` is not a filter.  An offer above that price will not be rented yet, so it may
        come from an older cached search.
        """
        demand = self._cache_for_shape(shape)
        shunned = avoided | self.failed_hosts
        search = self._ensure_search(demand, shape)
        while search.answer is not None and wait_for_future(search.answer, SEARCH_WAIT_S):
            age = monotonic() - search.ended
            count = search.count
            is_final = demand.is_too_soon_to_search_again(search)
            if (error := search.answer.exception()) is None:
                offers = search.answer.result()
                used = {*self.taken, *self._gone}
                count = FEW_OFFERS + sum(
                    offer.id in used or offer.host in shunned for offer in offers
                )
                if self._machines.can.first_offers and count > search.count <= len(offers):
                    # The search returned only the first `search.count` offers, and some of them are
                    # taken or on avoided hosts.  Allow a larger search, to find more usable offers.
                    is_final = False
                try:
                    ranked = self.rank_offers(offers, shape, needs_price=needs_price)
                except ProviderError:
                    if is_final:
                        raise
                else:
                    best = min(ranked, key=lambda offer: offer.host in avoided)
                    is_order = (best.price or 0.0) <= price_max and not demand.is_refused
                    is_fresh = age < (OFFER_AGE_MAX_S if is_order else QUOTE_S)
                    if is_fresh and (is_final or best.host not in shunned):
                        return best
            elif age < RETRY_S or (is_final and _as_definite_error(error).error.needs_user):
                raise _as_definite_error(error)
            search = self._ensure_search(demand, shape, search, count)
        if monotonic() > search.ended + OFFER_AGE_MAX_S:
            self._ensure_search(demand, shape, search)
        return None

    def _cache_for_shape(self, shape: DesiredNodeShape) -> _OfferCache:
        """Return the cache of offers for the machine requirements in `shape`, or a new one.

        Caches that have not been used for a while are dropped.
        """
        with self._lock:
            now = monotonic()
            known = self._demands.items()
            self._demands = {
                key: demand for key, demand in known if now < demand.asked_at + UNUSED_EXPIRY_S
            }
            demand = self._demands.setdefault(_shape_cache_key(shape), _OfferCache(now, now))
            demand.asked_at = now
            return demand

    def _ensure_search(
        self,
        demand: _OfferCache,
        shape: DesiredNodeShape,
        instead_of: _OfferSearch | None = None,
        count: int = FEW_OFFERS,
    ) -> _OfferSearch:
        """Return the current search for rental offers, starting one if there is none.

        To replace an outdated search, pass it as `instead_of`.  `count` is the number of offers to
        request.
        """
        with self._lock:
            search = demand.search
            if search is None or search is instead_of:
                demand.search = search = _OfferSearch(count)
                search.answer = run_in_background(
                    "offers", partial(self._fetch_offers, shape, search)
                )
            return search

    def _fetch_offers(self, shape: DesiredNodeShape, search: _OfferSearch) -> Sequence[Offer]:
        """Ask the cloud for offers that fit `shape`, and note in `search` when it finished."""
        try:
            return self._machines.offers(shape, search.count)
        finally:
            search.ended = monotonic()

    def forget_offers(self, shape: DesiredNodeShape) -> None:
        """Discard the cached search for rental machines that meet the requirements in `shape`."""
        with self._lock:
            self._demands.pop(_shape_cache_key(shape), None)

    def rank_offers(
        self, offers: Sequence[Offer], shape: DesiredNodeShape, *, needs_price: bool
    ) -> list[Offer]:
        """Return the offers that may be rented, best first.  Raises ProviderError if none may."""
        if not offers:
            raise ProviderError(
                "no offer fits the group's requirements; ask for fewer resources, or try later"
            )
        limit = max_price_of(shape)
        if needs_price or limit is not None:
            offers = [offer for offer in offers if offer.price is not None]
            if not offers:
                key = "budget" if needs_price else MAX_PRICE
                reason = (
                    f"the price of the node's machine is unknown, so `{key}` cannot be enforced"
                )
                advice = f"run `doctor` to see why, or remove `{key}`"
                raise ProviderError(f"{reason}; {advice}", needs_user=True)
        if limit is not None:
            cheapest = min(offer.price or 0.0 for offer in offers)
            offers = [offer for offer in offers if (offer.price or 0.0) <= limit]
            if not offers:
                reason = f"no offer fits {MAX_PRICE} = {dollars(limit)}"
                advice = f"the cheapest costs {dollars(cheapest)} per hour, so raise that limit"
                raise ProviderError(f"{reason}; {advice}", needs_user=True)
        with self._lock:
            self._gone = {
                key: refusal for key, refusal in self._gone.items() if refusal[0] > monotonic()
            }
            free = [
                offer
                for offer in offers
                if offer.id not in self.taken and offer.id not in self._gone
            ]
            refusals = [self._gone[offer.id] for offer in offers if offer.id in self._gone]
        if not free:
            state = f"unavailable ({max(refusals)[1]})" if refusals else "taken"
            reason = f"every offer that fits is {state}; wait, or allow other machines"
            raise ProviderError(reason, retry_after=RETRY_S)
        long_ago = monotonic() - LATE_LAST_S
        free.sort(key=lambda offer: max(long_ago, self._refused_at.get(offer.id, long_ago)))
        return sorted(free, key=lambda offer: offer.host in self.failed_hosts)

    def reserve_offer(self, offer: Offer, shape: DesiredNodeShape) -> None:
        """Record that we are going to rent the machine in `offer`.

        If only one such machine exists, other nodes cannot choose it until `release` is called.
        """
        with self._lock:
            if offer.is_single:
                self.taken.add(offer.id)
            demand = self._demands.get(_shape_cache_key(shape))
            if demand and demand.search:
                demand.search.has_served = True

    def record_rental_result(self, shape: DesiredNodeShape, refusal: ProviderError | None) -> None:
        """Record the outcome of a request to rent a machine.  `refusal` is its error, or None on
        success.
        """
        if demand := self._demands.get(_shape_cache_key(shape)):
            demand.is_refused = refusal is not None and refusal.error.needs_user
            demand.since = demand.since if refusal else monotonic()

    def release(self, offer: Offer, why_gone: str | None = None) -> None:
        """Let other nodes choose this rental offer again.  Call this only when it is certain that
        we have not rented the machine.

        If the offer turned out to be unavailable, pass the reason as `why_gone`.  All nodes then
        skip the offer for a while.
        """
        with self._lock:
            if why_gone is not None:
                self._gone[offer.id] = monotonic() + SKIP_OFFER_S, why_gone
            self.taken.discard(offer.id)

    def note_late_refusal(self, offer_id: str, why: str) -> None:
        """Make all nodes avoid an offer whose machine the cloud has ended for lack of capacity."""
        with self._lock:
            self._gone[offer_id] = monotonic() + LATE_SKIP_S, why
            self._refused_at[offer_id] = monotonic()


def _shape_cache_key(shape: DesiredNodeShape) -> bytes:
    """Encode a node's machine requirements as the key under which their offers are cached."""
    return msgspec.json.encode(shape, order="sorted")


def max_price_of(shape: DesiredNodeShape) -> float | None:
    """Return the hourly price limit for one machine, if any.  Raises ProviderError if invalid."""
    text = RemoteOptions.of(shape.options).max_price
    try:
        return None if text is None else float(text)
    except ValueError:
        reason = f"{MAX_PRICE} must be a number of US dollars, found {text!r}"
        raise ProviderError(reason, needs_user=True) from None


def _as_definite_error(error: BaseException) -> ProviderError:
    """Convert an error from a search for offers into a ProviderError which says that the call
    certainly had no effect.
    """
    if not isinstance(error, ProviderError):
        return ProviderError(repr(error))
    details = error.error
    kind = Throttled if isinstance(error, Throttled) else ProviderError
    return kind(details.reason, retry_after=details.retry_after, needs_user=details.needs_user)
