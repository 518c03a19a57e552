"""Asks the providers of a file what its machines would cost.  Rents nothing."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from math import inf
from time import monotonic, sleep

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.runs.prices import estimates
from cluster_reconciler.actors.runs.prices.estimates import Key, offer_key
from cluster_reconciler.actors.runs.shape_files.faults import Fault
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.errors import StartFailed
from cluster_reconciler.actors.runtime.monitors.spend import unattended_lifetime
from cluster_reconciler.actors.runtime.takeover.leases import start_call_in_thread
from cluster_reconciler.decider.budget import max_price_per_machine
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.renting import FEW_OFFERS, Finding, Offer, Prices
from cluster_reconciler.executors.support.text import closest_match, quoted
from cluster_reconciler.messages import RunNodeGroupSpec, ShapeError
from cluster_reconciler.messages.money import Budget
from cluster_reconciler.messages.shape import first_node

_Answer = Callable[[], list[Offer]]
_PAUSE = timedelta(seconds=2)
_WAIT_SHARE = 0.8
"""The fraction of an offer search's timeout that may be spent waiting for a provider's rate limit.

Giving up early lets the error name the rate limit, whereas a timeout would look like a network
problem.
"""

ANSWER_TIMEOUT = timedelta(seconds=60)
_CLOSE_TIMEOUT = timedelta(seconds=5)


class ListedOffer(Offer, frozen=True):
    """A provider's offer as the `offers` command lists it for one group.

    It adds where the offer ranks, and how many machines the group would rent from it.
    """

    machines: int = 0
    """The number of the group's machines that would be rented from this offer."""
    rank: int = 0
    """The offer's position in the order of preference for renting, where 0 is the first choice."""


class GroupOffers(Struct, frozen=True):
    """The machines for rent that match one group's requirements, at one of its providers."""

    group: str
    provider: str
    machines: int
    """The number of machines that the group uses at the same time."""
    prices: Prices
    offers: tuple[ListedOffer, ...] = ()
    """The matching offers, cheapest first."""
    found: int = 0
    """The number of matching offers that the provider returned, before `offers` was cut to the
    display limit.  Vast.ai returns only its best matches, so more may exist.
    """
    per_hour: float | None = None
    """The hourly price of all the group's machines, or None if unknown."""
    error: str | None = None
    """The reason why no offer matches, or why the provider could not be asked."""
    wait: float | None = None
    """The entry's `wait` in seconds, or None if the group does not list providers."""

    @property
    def name(self) -> str:
        """Return the group's name for messages, with the provider if the group lists several."""
        return self.group if self.wait is None else f"{self.group} on {self.provider}"


class OffersReport(Struct, frozen=True, tag_field="type", tag="offers"):
    """The report that `offers --json` prints.  Its fields are a stable interface for scripts."""

    file: str
    groups: tuple[GroupOffers, ...] = ()
    per_hour: float | None = None
    """The peak hourly price of the listed groups, or None if unknown."""
    budget: Budget | None = None
    lasts: float | None = None
    """How many seconds `budget.total` would last at the offered prices, or None if that is unknown.
    """
    findings: tuple[Finding, ...] = ()
    """The problems that would keep the groups from running, or delay them."""
    faults: tuple[Fault, ...] = ()
    exit_code: int = 0

    @property
    def has_provider_lists(self) -> bool:
        """Return whether any group has a list of providers, and so may rent less than is shown."""
        return any(row.wait is not None for row in self.groups)

    def groups_whose_search_failed(self) -> set[str]:
        """Return the groups for which the search for offers has failed at every provider."""
        served = {row.group for row in self.groups if not row.error}
        return {row.group for row in self.groups} - served


def offers_for(
    loaded: LoadedShape,
    groups: Sequence[str] = (),
    *,
    limit: int | None = None,
    is_whole: bool = False,
    timeout: timedelta = ANSWER_TIMEOUT,
    providers: Mapping[str, Provider] | None = None,
    spent: float = 0.0,
    entry_timeout: timedelta | None = None,
) -> OffersReport:
    """Ask the providers, in parallel, which machines can be rented for each group.

    Provider errors go into the report.  An unknown group raises ShapeError.

    Args:
        groups: the groups to ask about.  The default is all of them.
        limit: the most offers to list for a group.
        is_whole: search all offers, even where a provider could stop after the first few.
        providers: providers to use, instead of creating and closing them here.
        spent: dollars already spent, which lowers the highest bid shown for spot machines.
        entry_timeout: replaces `timeout` for the entries of a list of providers.
    """
    asked = [
        alone for group in _selected_groups(loaded, groups) for alone in group.on_each_provider()
    ]
    waits = estimates.provider_waits(loaded.shape)
    fixed_timeouts = dict.fromkeys(waits, entry_timeout) if entry_timeout else {}
    to_make = []
    if providers is None:
        to_make = [
            g.provider for g in asked if _may_charge_for_machines(loaded.providers[g.provider].kind)
        ]
    shown = None if is_whole else limit or 0
    with open_providers(loaded, to_make, timeout) as (made, errors):
        known = made if providers is None else providers
        offers, refusals = _query_offers(asked, known, timeout, fixed_timeouts, shown)
        prices = {name: Capabilities.of(provider).prices for name, provider in known.items()}
        paid = {name for name, price in prices.items() if price != "free"}
        for group in asked:
            found = offers.get(offer_key(group), ())
            if any(offer.price_limit for offer in found):
                spec = first_node(group)
                alone = unattended_lifetime(known[group.provider], spec, loaded.shape.budget)
                share = max_price_per_machine(loaded.shape, spec, paid, alone, spent)
                offers[offer_key(group)] = [offer.with_limit(share) for offer in found]
    rows = []
    for group in asked:
        error = errors.get(group.provider) or refusals.get(offer_key(group))
        price = prices.get(group.provider, "unknown" if error else "free")
        if price != "free":
            offers.setdefault(offer_key(group), ())
        row = _group_offers_row(group, price, offers, error, limit)
        wait = waits.get(offer_key(group))
        rows.append(row if wait is None else replace(row, wait=wait.total_seconds()))
    shape = loaded.shape
    per_hour = estimates.peak_hourly_price_of_run(loaded.shape, offers)
    lasts = estimates.budget_duration(shape, per_hour)
    findings = (
        *_missing_price_or_machine_findings(asked, rows, offers, shape.budget),
        *estimates.budget_findings(shape, offers),
    )
    seconds = None if lasts is None else lasts.total_seconds()
    return OffersReport(loaded.file, tuple(rows), per_hour, shape.budget, seconds, findings)


def _selected_groups(loaded: LoadedShape, names: Sequence[str]) -> list[RunNodeGroupSpec]:
    """Return the named groups, or all if no name is given.  Raises ShapeError."""
    known: list[str] = [group.group_id for group in loaded.shape.groups]
    for name in names:
        if name in known:
            continue
        cause = f"{loaded.file} has no group {quoted(name)}"
        if near := closest_match(name, known):
            cause += f" (did you mean {quoted(near)}?)"
        raise ShapeError(f"{cause}; the file's groups are: {', '.join(known) or 'none'}")
    return [group for group in loaded.shape.groups if not names or group.group_id in names]


def _may_charge_for_machines(kind: str) -> bool:
    """Return whether this kind of provider may charge for machines.

    Free kinds are skipped when listing prices, so that a problem such as a missing Docker causes no
    error.
    """
    return not kind_of(kind).is_free


def _query_offers(
    groups: Sequence[RunNodeGroupSpec],
    providers: Mapping[str, Provider],
    usual_timeout: timedelta,
    fixed_timeouts: Mapping[Key, timedelta],
    shown: int | None,
) -> tuple[dict[Key, Sequence[Offer]], dict[Key, str]]:
    """Ask the providers which machines are for rent for each group.  Return two dicts keyed by
    group and provider: the offers, and the error messages.

    Groups with identical requirements share one query.  `shown` is how many offers will be
    displayed, which lets a provider stop searching early.  None asks for all offers.
    """
    calls: dict[tuple[str, bytes, timedelta], _Answer] = {}
    answers: dict[Key, _Answer] = {}
    for group in groups:
        can = Capabilities.of(providers.get(group.provider))
        if can.renting is None or not can.is_paid:
            continue
        shape = can.shape_to_rent(group.shape, group.boot) if can.shape_to_rent else group.shape
        timeout = fixed_timeouts.get(offer_key(group), usual_timeout)
        key = group.provider, msgspec.json.encode(shape, order="sorted"), timeout
        if key not in calls:
            search = partial(can.renting.list_offers, shape)
            if can.first_offers and shown is not None:
                # Ask for enough offers for all groups of this provider, which may compete for the
                # same ones.
                needed = sum(other.at_once for other in groups if other.provider == group.provider)
                search = partial(can.first_offers, shape, max(needed, shown) + FEW_OFFERS)
            ask = partial(_search_and_validate_offers, search, timeout)
            calls[key] = start_call_in_thread(
                timeout, f"provider {group.provider}", "list its offers", ask
            )
        answers[offer_key(group)] = calls[key]
    offers: dict[Key, Sequence[Offer]] = {}
    errors: dict[Key, str] = {}
    for name, answer in answers.items():
        try:
            offers[name] = answer()
        except StartFailed as error:
            errors[name] = describe_call_failure(error, has_option=name not in fixed_timeouts)
    return offers, errors


def _search_and_validate_offers(
    search: Callable[[], Sequence[Offer]], timeout: timedelta
) -> list[Offer]:
    """Call `search` to list a provider's machines for rent, and validate its answer.

    Retry while it is rate-limited, since a running reconciler may share the account's limit.
    """
    deadline = monotonic() + timeout.total_seconds() * _WAIT_SHARE
    while True:
        try:
            return msgspec.convert(msgspec.to_builtins([*search()]), list[Offer])
        except Throttled as error:
            pause = max((error.error.retry_after or _PAUSE).total_seconds(), 0.1)
            if monotonic() + pause >= deadline:
                cause, advice = error.cause_and_advice()
                raise ProviderError(cause, advice=advice or "try again in a minute") from None
            sleep(pause)


def _group_offers_row(
    group: RunNodeGroupSpec,
    prices: Prices,
    offers: estimates.Offers,
    error: str | None,
    limit: int | None,
) -> GroupOffers:
    """Build one group's part of the `offers` report: up to `limit` offers, and its hourly price."""
    machines = group.at_once
    group_offers = offers.get(offer_key(group), ())
    taken = {offer.id: number for offer, number in estimates.choose_offers(group_offers, machines)}
    ranked = (
        ListedOffer(**asdict(offer), machines=taken.get(offer.id, 0), rank=rank)
        for rank, offer in enumerate(group_offers)
    )
    # Give priority to the offers that the group would rent.  Otherwise `limit` could cut an
    # expensive offer from the list, although the user would pay for it.
    shown = sorted(ranked, key=lambda offer: (not offer.machines, _price_sort_key(offer)))[:limit]
    listed = tuple(sorted(shown, key=_price_sort_key))
    per_hour = estimates.hourly_price([(group, machines)], offers)
    return GroupOffers(
        group.group_id, group.provider, machines, prices, listed, len(group_offers), per_hour, error
    )


def _price_sort_key(offer: Offer) -> float:
    """Return the offer's price as a sort key.  An unknown price sorts last."""
    return inf if offer.price is None else offer.price


def _missing_price_or_machine_findings(
    groups: Sequence[RunNodeGroupSpec],
    rows: Sequence[GroupOffers],
    offers: estimates.Offers,
    budget: Budget | None,
) -> Iterator[Finding]:
    """Yield a warning for each group that needs more machines than are on offer.

    If the run has a budget, yield an error for each group whose price is unknown.
    """
    for group, row in zip(groups, rows, strict=True):
        if row.error or row.prices == "free":
            continue
        there = sum(
            number for _, number in estimates.choose_offers(offers[offer_key(group)], row.machines)
        )
        lacks_price = row.prices == "unknown" or row.per_hour is None
        if budget is not None and lacks_price:
            text = f"provider {row.provider} does not report what the machines of {row.group} cost"
            advice = (
                "a budget needs known prices: remove the budget, "
                "or use a provider that knows its prices"
            )
            yield Finding("budget", "error", text, advice)
        elif row.found and there < row.machines:
            text = f"only {there} of the {row.machines} machines of {row.name} are on offer now"
            if group.boot.lifecycle and group.boot.lifecycle.together:
                text += ", and the gang would pay for them while it waits for the others"
            key = "count" if row.wait is None else "its parallel"
            yield Finding(
                "offers", "warning", text, f"lower {key}, or allow more kinds of machines"
            )


@contextmanager
def open_providers(
    loaded: LoadedShape, names: Iterable[str], timeout: timedelta
) -> Iterator[tuple[dict[str, Provider], dict[str, str]]]:
    """Create the named providers, and close them when the block ends.

    Yield two dicts by provider name: the providers, and the errors of those that could not be
    created.
    """
    made: dict[str, Provider] = {}
    errors: dict[str, str] = {}
    try:
        # Load the providers one at a time, so that no two threads import the same module at once.
        for name in dict.fromkeys(names):
            make = partial(loaded.make_provider, name, names_table=False)
            try:
                made[name] = start_call_in_thread(timeout, f"provider {name}", "load", make)()
            except StartFailed as error:
                errors[name] = describe_call_failure(error)
        yield made, errors
    finally:
        closings = [
            start_call_in_thread(_CLOSE_TIMEOUT, name, "close", provider.close)
            for name, provider in made.items()
        ]
        for closed in closings:
            with suppress(StartFailed):
                closed()


def describe_call_failure(error: StartFailed, *, has_option: bool = True) -> str:
    """Describe why a provider call failed: the exception that it raised, or its timeout.

    `has_option` says whether `--timeout` would give the call more time.
    """
    if error.__cause__ is None:
        remedy = "allow more time with --timeout" if has_option else "run `offers` for its prices"
        return f"{error}; check the network, or {remedy}"
    return str(error.__cause__) or type(error.__cause__).__name__
