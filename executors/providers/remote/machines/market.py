"""Chooses among the offers of a service.  One answer serves many creates."""

import threading
from collections.abc import Sequence
from concurrent.futures import Future, wait
from functools import partial
from time import monotonic

import msgspec
from msgspec import Struct, field

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.options import RemoteOptions
from cluster_reconciler.executors.providers.remote.machines.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.pacing import in_background
from cluster_reconciler.executors.renting import Offer
from cluster_reconciler.messages import DesiredNodeShape
from cluster_reconciler.messages.money import MAX_PRICE, dollars

AGE_S = 60.0
RETRY_S = 5.0
"""An error, or an answer that has nothing to rent, is repeated to all who ask within this time."""
SOON_S = 2.0
GONE_S = 120.0
"""For so long an offer that could not be rented is passed over."""


class _Search(Struct):
    answer: Future[Sequence[Offer]] | None = None
    ended: float = field(default_factory=lambda: monotonic() + AGE_S)
    """Until it has ended this lies ahead, but not for ever: the call may hang."""
    has_served: bool = False
    """One of its offers was taken, so the next search may find others."""


class Market:
    """For any thread."""

    def __init__(self, machines: CheckedMachines) -> None:
        self._machines = machines
        self._lock = threading.Lock()
        self._searches: dict[bytes, _Search] = {}
        self.taken: set[str] = set()
        """The single offers that attempts have got."""
        self._gone: dict[str, tuple[float, str]] = {}
        """Until when, and why."""
        self.failed_hosts: set[str] = set()

    def best(
        self, shape: DesiredNodeShape, avoided: frozenset[str], *, needs_price: bool
    ) -> Offer | None:
        """The offer to rent next.  None: the search goes on.  Raises ProviderError."""
        search = self._search(shape)
        while search.answer is not None and wait([search.answer], SOON_S).done:
            is_new = monotonic() < search.ended + RETRY_S
            if (error := search.answer.exception()) is None:
                offers = search.answer.result()
                try:
                    ranked = self.ranked(offers, shape, needs_price=needs_price)
                    best = min(ranked, key=lambda one: one.host in avoided)
                    is_last_resort = best.host in self.failed_hosts or best.host in avoided
                    if not is_last_resort or (is_new and not search.has_served):
                        return best
                except ProviderError:
                    if is_new and not search.has_served:
                        raise
            elif is_new and isinstance(error, Throttled):
                return None
            elif is_new:
                raise _definite(error)
            search = self._search(shape, instead_of=search)
        return None

    def _search(self, shape: DesiredNodeShape, instead_of: _Search | None = None) -> _Search:
        with self._lock:
            oldest = monotonic() - AGE_S
            self._searches = {
                key: one
                for key, one in self._searches.items()
                if one.ended > oldest and one is not instead_of
            }
            search = self._searches.setdefault(_key(shape), _Search())
            if search.answer is None:
                search.answer = in_background("offers", partial(self._ask, shape, search))
            return search

    def _ask(self, shape: DesiredNodeShape, search: _Search) -> Sequence[Offer]:
        try:
            return self._machines.offers(shape)
        finally:
            search.ended = monotonic()

    def ranked(
        self, offers: Sequence[Offer], shape: DesiredNodeShape, *, needs_price: bool
    ) -> list[Offer]:
        """Those that may be rented, in that order.  Raises ProviderError if there is none."""
        if not offers:
            raise ProviderError("no offer fits; ask for less, or try later")
        limit = _max_price(shape)
        if needs_price or limit is not None:
            offers = [one for one in offers if one.price is not None]
            if not offers:
                key = "budget" if needs_price else MAX_PRICE
                reason = f"the price of its machine is unknown, so `{key}` cannot be kept"
                advice = f"run `doctor` to see why, or remove `{key}`"
                raise ProviderError(f"{reason}; {advice}", needs_user=True)
        if limit is not None:
            cheapest = min(one.price or 0.0 for one in offers)
            if not (offers := [one for one in offers if (one.price or 0.0) <= limit]):
                reason = f"no offer fits {MAX_PRICE} = {dollars(limit)}"
                advice = f"the cheapest costs {dollars(cheapest)} per hour, so raise it"
                raise ProviderError(f"{reason}; {advice}", needs_user=True)
        with self._lock:
            self._gone = {key: one for key, one in self._gone.items() if one[0] > monotonic()}
            free = [one for one in offers if one.id not in self.taken and one.id not in self._gone]
            refusals = [self._gone[one.id] for one in offers if one.id in self._gone]
        if not free:
            last = f" ({max(refusals)[1]})" if refusals else ""
            reason = f"every offer that fits is taken{last}; wait, or allow other machines"
            raise ProviderError(reason, retry_after=RETRY_S)
        return sorted(free, key=lambda one: one.host in self.failed_hosts)

    def take(self, offer: Offer, shape: DesiredNodeShape) -> None:
        """No other attempt gets it, if it is single, until it is given back."""
        with self._lock:
            if offer.is_single:
                self.taken.add(offer.id)
            if search := self._searches.get(_key(shape)):
                search.has_served = True

    def give_back(self, offer: Offer, why_gone: str | None = None) -> None:
        """It is certainly not rented by us."""
        with self._lock:
            self.taken.discard(offer.id)
            if why_gone is not None:
                self._gone[offer.id] = monotonic() + GONE_S, why_gone


def _key(shape: DesiredNodeShape) -> bytes:
    return msgspec.json.encode(shape, order="sorted")


def _max_price(shape: DesiredNodeShape) -> float | None:
    text = RemoteOptions.of(shape.options).max_price
    try:
        return None if text is None else float(text)
    except ValueError:
        reason = f"{MAX_PRICE} must be a number of US dollars, found {text!r}"
        raise ProviderError(reason, needs_user=True) from None


def _definite(error: BaseException) -> ProviderError:
    """A search makes nothing."""
    if not isinstance(error, ProviderError):
        return ProviderError(repr(error))
    said = error.error
    return ProviderError(said.reason, retry_after=said.retry_after, needs_user=said.needs_user)
