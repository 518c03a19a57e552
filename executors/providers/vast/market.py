"""Finds the Vast.ai offers that meet a group's requirements, or explains why none do."""

import threading
from collections import Counter, deque
from collections.abc import Sequence
from difflib import get_close_matches
from time import monotonic

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.vast.api import (
    NEEDS_USER_RETRY_S,
    Row,
    VastApi,
    number_field,
    price_field,
    text_field,
    valid_rows_of_response,
)
from cluster_reconciler.executors.providers.vast.requirements import (
    OfferRequirement,
    Requirements,
    gpu_name_spellings,
)
from cluster_reconciler.executors.renting import FEW_OFFERS, Offer
from cluster_reconciler.messages.money import dollars

BID = "bid"
"""The key of `Offer.details` that has the bid for the GPUs, in US dollars per hour."""
OVERBID, BID_MIN = 1.2, 0.001
"""The factor by which our bid for a spot machine exceeds the minimum bid, which would lose to any
other bidder.  A minimum bid below `BID_MIN` dollars per hour is first raised to that amount.
"""
OFFERS_MAX, SAMPLE_MAX = 200, 100
"""The number of offers to request in a full search (OFFERS_MAX), and in a search that explains why
nothing fits (SAMPLE_MAX).  An account can reportedly fetch 20 000 offers a day.
"""
SEARCHES_A_MINUTE, _MINUTE_S = 10, 61.0
EXPLANATION_S = 4 * 3600.0
"""The seconds for which the reason why no offer fits is cached.  Finding it uses search quota."""
COMPUTE_CAP_MIN = 300
"""A minimum GPU compute capability (300 means 3.0) that every GPU with CUDA 9 or later meets.

It is added to searches by CUDA version, because Vast.ai has otherwise hidden the newest GPUs.
"""
_HOURS_A_MONTH = 720


class VastMarket:
    """Searches Vast.ai for offers within its rate limit, and explains empty results.
    Thread-safe."""

    def __init__(self, api: VastApi, rate_factor: float) -> None:
        self._api = api
        self._minute = _MINUTE_S / rate_factor
        self._lock = threading.RLock()
        self._searched_at = deque[float](maxlen=SEARCHES_A_MINUTE)
        self._explained: dict[Requirements, tuple[str, float]] = {}

    def offers(self, requirements: Requirements, count: int) -> list[Offer]:
        """Return the offers that meet the requirements, cheapest first.

        If the `gpu` setting lists alternatives, several searches may be needed.  Each asks for
        `count` offers.  Raises ProviderError if a search fails or no offer fits.
        """
        searches = requirements, *requirements.others
        # Check first that the rate limit allows all the searches.  Otherwise each retry could use
        # up the limit on the first few, and never reach the rest.
        self._check_search_limit(len(searches))
        offers = {
            offer.id: offer for search in searches for offer in self._matching_offers(search, count)
        }
        if offers:
            return sorted(offers.values(), key=lambda offer: offer.price or 0)
        why, until = self._explained.get(requirements, ("", 0.0))
        if monotonic() >= until:
            try:
                why = self._explain_no_offers(requirements)
                self._explained[requirements] = why, monotonic() + EXPLANATION_S
            except ProviderError:
                keys = [
                    requirements.model,
                    *(condition.key for condition in requirements.conditions),
                ]
                why = (
                    f"none meets all of {', '.join(filter(None, keys))}; the search for the cause "
                    "has failed, so try again in a minute, or ask for less"
                )
        if requirements.others:
            why = f"none for any alternative in gpu; for the first, {why}"
        raise ProviderError(
            f"no offer at Vast.ai fits: {why}", retry_after=NEEDS_USER_RETRY_S, needs_user=True
        )

    def _matching_offers(self, requirements: Requirements, count: int) -> list[Offer]:
        """Search Vast.ai for about `count` offers, and return those that meet all requirements."""
        offers: list[Offer] = []
        # If too few of the returned offers fit, search again with a higher limit: unsuitable offers
        # may have filled the first result.
        for limit in count, max(SAMPLE_MAX, 2 * count):
            rows = self._search(requirements, requirements.model, requirements.conditions, limit)
            offers = [
                _offer_from_row(row, requirements)
                for row in rows
                if not _unmet_conditions(row, requirements)
            ]
            if len(rows) < limit or len(offers) > max(0, count - FEW_OFFERS):
                break
        return offers

    def _search(
        self,
        requirements: Requirements,
        model: str,
        conditions: Sequence[OfferRequirement],
        limit: int,
    ) -> list[Row]:
        """Ask Vast.ai for the cheapest `limit` offers with this GPU model and these conditions, and
        return them as normalised JSON objects.  An empty `model` means any GPU.
        """
        query: dict[str, object] = {
            "type": "bid" if requirements.is_spot else "ondemand",
            "rentable": {"eq": True},
            "rented": {"eq": False},
            "external": {"eq": False},
            "allocated_storage": requirements.disk,
            "order": [["dph_total", "asc"], ["reliability", "desc"]],
            "limit": limit,
            **({"gpu_name": {"in": gpu_name_spellings(model)}} if model else {}),
        }
        filters: dict[str, dict[str, object]] = {}
        for condition in conditions:
            limits = filters.setdefault(condition.field, {})
            # Keep only the strictest value for each field and operator, such as the highest
            # minimum, because Vast.ai accepts only one.
            if condition.operator not in limits or not condition.allows(limits[condition.operator]):
                limits[condition.operator] = condition.value
        # Pair the CUDA filter with a filter on `compute_cap`.  With the CUDA filter alone, Vast.ai
        # has been seen to hide the newest GPUs.
        if "cuda_max_good" in filters:
            filters.setdefault("compute_cap", {}).setdefault("gte", COMPUTE_CAP_MIN)
        query.update(filters)
        self._record_search_or_throttle()
        answer = self._api.ask("POST", "/api/v0/bundles/", body=query, penalty=self._minute / 5)
        rows = (
            _normalize_offer(row, requirements) for row in valid_rows_of_response(answer, "offers")
        )
        return [row for row in rows if row["dph_total"] is not None]

    def _record_search_or_throttle(self) -> None:
        """Record that we are about to search for offers.  Raise Throttled if that would exceed the
        number of searches that Vast.ai allows per minute.

        Within that limit, searches may follow each other immediately.  Spacing them evenly would
        add a six-second wait for each group at startup.
        """
        with self._lock:
            self._check_search_limit(1)
            self._searched_at.append(monotonic())

    def _check_search_limit(self, count: int) -> None:
        """Raise Throttled if `count` more searches would exceed Vast.ai's limit per minute."""
        with self._lock:
            over = len(self._searched_at) + count - SEARCHES_A_MINUTE
            wait = self._searched_at[over - 1] + self._minute - monotonic() if over > 0 else 0
        if wait > 0:
            # Do not advise a retry.  This process's own searches exceed the limit, so running the
            # subcommand again would fail in the same way.
            cause = f"Vast.ai limits the rate of searches to {SEARCHES_A_MINUTE} a minute"
            advice = (
                "if a command ends at this, shorten the lists in gpu, because each number or "
                "memory in each group is a search, or give `offers` a longer --timeout"
            )
            raise Throttled(cause, retry_after=wait, advice=advice)

    def _explain_no_offers(self, requirements: Requirements) -> str:
        """Search with fewer conditions, and return a message that says why no offer fits."""
        model = requirements.model
        if rows := self._search(requirements, model, (), SAMPLE_MAX):
            if len(rows) >= SAMPLE_MAX:
                rows = self._near_miss_offers(rows, requirements)
            return _advice_on_defaults(rows, requirements) or _advice_on_blocking_requirement(
                rows, requirements
            )
        if not model:
            return "Vast.ai has no free machine at all; try again later"
        rows = self._search(requirements, "", (), SAMPLE_MAX)
        models = {text_field(row, "gpu_name") for row in rows}
        near = get_close_matches(requirements.model.upper(), models, 4, 0)
        advice = f"check its spelling, or choose one of {', '.join(near)}" if near else "try later"
        cause = f'gpu = "{requirements.model}" excludes all, as no free machine has that model'
        return f"{cause}; {advice}"

    def _near_miss_offers(self, cheapest: list[Row], requirements: Requirements) -> list[Row]:
        """Return rental offers that nearly meet the requirements, to show the user why none meets
        them all.

        An offer is a near miss if it is ruled out by our default minimums for quality alone, or by
        its price alone.  `cheapest` is the result of an earlier search.  If it contains no near
        miss, search again without those conditions.
        """
        whole = requirements.conditions
        floors = {condition for condition in whole if condition.lowered_by}
        prices = {condition for condition in whole if condition.field == "dph_total"}
        for lifted in filter(None, (floors, prices)):
            if any(lifted.issuperset(_unmet_conditions(row, requirements)) for row in cheapest):
                break
            others = [condition for condition in whole if condition not in lifted]
            if rows := self._search(requirements, requirements.model, others, SAMPLE_MAX):
                return rows
        return cheapest


def _disk_price(row: Row, requirements: Requirements) -> float:
    """Return what the requested disk space costs at this offer, in US dollars per hour."""
    return (price_field(row, "storage_cost") or 0) * requirements.disk / _HOURS_A_MONTH


def _normalize_offer(row: Row, requirements: Requirements) -> Row:
    """Return an offer from the API with its price, location and quality fields normalised, so that
    the requirements can be checked against it.
    """
    least_bid = price_field(row, "min_bid")
    price = price_field(row, "dph_total")
    if requirements.is_spot:
        disk = _disk_price(row, requirements)
        price = None if least_bid is None else max(least_bid, BID_MIN) + disk
    return {
        "reliability": row.get("reliability2"),
        "verification": "unverified",
        **row,
        "dph_total": price,
        "place": text_field(row, "geolocation").strip(", "),
        "geolocation": text_field(row, "geolocation").rpartition(",")[2].strip(),
        "verified": row.get("verification") == "verified",
    }


def _unmet_conditions(row: Row, requirements: Requirements) -> list[OfferRequirement]:
    """Return the requirements that an offer fails.  They are checked locally because Vast.ai may
    ignore a search filter.
    """
    return [
        condition
        for condition in requirements.conditions
        if not condition.allows(row.get(condition.field))
    ]


def _offer_from_row(row: Row, requirements: Requirements) -> Offer:
    """Convert one search result of Vast.ai's API into an `Offer`.

    The price of a spot machine is our bid plus the cost of its disk.
    """
    price = number_field(row, "dph_total")
    down, up = (price_field(row, f"inet_{way}_cost") or 0 for way in ("down", "up"))
    details = {
        "reliability": f"{number_field(row, 'reliability') or 0:.3f}",
        "link": (
            f"{number_field(row, 'inet_down') or 0:.0f}/"
            f"{number_field(row, 'inet_up') or 0:.0f} Mb/s"
        ),
        "CUDA": text_field(row, "cuda_max_good"),
        "traffic": f"{dollars(down)}/GB in, {dollars(up)}/GB out",
    }
    if needs := [rule.for_image for rule in requirements.conditions if rule.for_image]:
        details["image needs"] = ", ".join(needs)
    if requirements.is_spot and price is not None:
        disk = _disk_price(row, requirements)
        price = min((price - disk) * OVERBID + disk, requirements.max_price)
        details[BID] = f"{price - disk:.6f}"
    gpu_gb, ram_gb = ((number_field(row, name) or 0) / 1024 for name in ("gpu_ram", "cpu_ram"))
    machine = (
        f"{text_field(row, 'num_gpus')}x {text_field(row, 'gpu_name')} ({gpu_gb:.0f} GB), "
        f"{number_field(row, 'cpu_cores_effective') or 0:.0f} CPUs, {ram_gb:.0f} GB"
    )
    place = text_field(row, "place")
    host = text_field(row, "machine_id")
    return Offer(
        text_field(row, "id"),
        price,
        machine,
        place,
        host,
        requirements.is_spot,
        details=details,
        price_stopped=_disk_price(row, requirements),
    )


def _advice_on_defaults(rows: Sequence[Row], requirements: Requirements) -> str:
    """Return advice on which of our defaults to override in order to get one of the rental offers
    in `rows`.

    An offer may have everything that the user asked for, yet fall short of a default such as our
    minimum reliability.  Return "" if there is no such offer.
    """
    unmet = ((row, _unmet_conditions(row, requirements)) for row in rows)
    worse = [
        ({condition.key: condition.lowered_by for condition in failed}, row["dph_total"])
        for row, failed in unmet
        if failed and all(condition.lowered_by for condition in failed)
    ]
    if not worse:
        return ""
    floors, price = min(worse, key=lambda candidate: (len(candidate[0]), candidate[1]))
    cause = f"the best one, at {dollars(price)}/h, misses the default floor {', '.join(floors)}"
    return f"{cause}; to accept it, give the group {' and '.join(floors.values())}"


def _advice_on_blocking_requirement(rows: Sequence[Row], requirements: Requirements) -> str:
    """Return a message that tells the user which requirement to relax, given that none of the
    rental offers in `rows` meets them all.

    A requirement is preferred if relaxing it alone would make an offer fit.  Ties go to the
    requirement that rules out the most offers.
    """
    unmet = [(row, _unmet_conditions(row, requirements)) for row in rows]
    excluded = Counter(condition for _, failed in unmet for condition in failed)
    alone = {failed[0] for _, failed in unmet if len(failed) == 1}
    worst = max(
        requirements.conditions, key=lambda condition: (condition in alone, excluded[condition])
    )
    if not excluded[worst]:
        return "the market has just changed; try again"
    among = f"{len(rows)} offers" + (f" with {requirements.model}" if requirements.model else "")
    cause = f"{worst.key} excludes {excluded[worst]} of {among}"
    prices = [row["dph_total"] for row, failed in unmet if failed == [worst]]
    if prices:
        return (
            f"{cause}; change it: the other requirements can be met from {dollars(min(prices))}/h"
        )
    others = [
        condition.key
        for condition in requirements.conditions
        if condition is not worst and excluded[condition]
    ]
    return f"{cause}; change it, and also {' or '.join(others) or 'try again later'}"
