"""Estimates what groups would cost at the offered prices, and checks that against the budget."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta

from cluster_reconciler.actors.runs.shape_files.checks.stages import groups_by_pipeline_step
from cluster_reconciler.actors.system.text import counted, short_name_list
from cluster_reconciler.executors.renting import Finding, Offer
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.money import dollars

Key = tuple[str, str]
"""The names of a group and of one of its providers."""
Offers = Mapping[Key, Sequence[Offer]]
"""The machines on offer for each group at each provider, best first.  A missing key costs nothing.
"""
PricesByGroup = dict[str, Counter[float]]
"""Counts each group's machines by price, as {group name: {dollars per hour: machines}}."""

ROUNDING = 1e-9
_YEARS_MAX = timedelta(days=100 * 365)


def offer_key(alone: RunNodeGroupSpec) -> Key:
    """Return (group name, provider name), under which the group's offers are looked up."""
    assert not alone.providers, f"{alone.group_id} has a key for each of its providers"
    return alone.group_id, alone.provider


def provider_waits(shape: ClusterShape) -> dict[Key, timedelta]:
    """Return the `wait` of each entry of each list of providers."""
    return {
        (group.group_id, entry.provider): entry.wait
        for group in shape.groups
        for entry in group.providers
    }


def describe_wait(wait: timedelta) -> str:
    """Say how long a task must wait before a provider with this `wait` is used."""
    return f"once a task has waited {format_duration(wait)}" if wait else "without a wait"


def choose_offers(offers: Sequence[Offer], machines: int) -> list[tuple[Offer, int]]:
    """Choose the offers from which to rent this many machines, as (offer, count) pairs.

    The counts add up to less than `machines` if too few are on offer.
    """
    taken: list[tuple[Offer, int]] = []
    for offer in offers[:machines]:
        taken.append((offer, 1 if offer.is_single else machines - len(taken)))
        if not offer.is_single:
            break
    return taken


def hourly_price(wanted: Sequence[tuple[RunNodeGroupSpec, int]], offers: Offers) -> float | None:
    """Return the hourly price of these (group, machine count) pairs, or None if it is unknown."""
    prices = prices_of(wanted, offers)
    return None if prices is None else peak_hourly_price(prices, {})


def prices_of(
    wanted: Sequence[tuple[RunNodeGroupSpec, int]], offers: Offers
) -> PricesByGroup | None:
    """Price each machine of these (group, machine count) pairs.  Return None if a price is unknown.

    If a group has too few offers, its remaining machines are priced at its most expensive offer.
    """
    prices: PricesByGroup = {group.group_id: Counter() for group, _ in wanted}
    gone = set[tuple[str, str]]()
    for group, machines in wanted:
        if not machines or (group_offers := offers.get(offer_key(group))) is None:
            continue
        taken = choose_offers(
            [offer for offer in group_offers if (group.provider, offer.id) not in gone], machines
        )
        gone |= {(group.provider, offer.id) for offer, _ in taken if offer.is_single}
        amounts = [(offer.price, number) for offer, number in taken]
        if missing := machines - sum(number for _, number in taken):
            known = (offer.price for offer in group_offers if offer.price is not None)
            amounts.append((max(known, default=None), missing))
        for price, number in amounts:
            if price is None:
                return None
            prices[group.group_id][price] += number
    return prices


def peak_hourly_price(prices: PricesByGroup, at_once: Mapping[str, int]) -> float:
    """Return the highest total hourly price of the machines that can run at the same time.

    `at_once` limits the number of machines of some groups, whose providers may offer more than the
    group can use.  For such a group, the most expensive machines are counted.
    """
    total = 0.0
    for group, machines in prices.items():
        machines_left = at_once.get(group, machines.total())
        for price in sorted(machines, reverse=True):
            number = min(machines[price], machines_left)
            machines_left -= number
            total += price * number
    return round(total, 6)


def peak_hourly_price_of_run(shape: ClusterShape, offers: Offers) -> float | None:
    """Return the most that the run will cost per hour at any point, or None if a price is unknown.

    The prices of groups that run one after another are not added together.
    """
    highest = 0.0
    for groups in groups_by_pipeline_step(shape.groups):
        wanted = [(alone, alone.at_once) for group in groups for alone in group.on_each_provider()]
        prices = prices_of(wanted, offers)
        if prices is None:
            return None
        at_once: dict[str, int] = {group.group_id: group.machines_at_once for group in groups}
        highest = max(highest, peak_hourly_price(prices, at_once))
    return highest


def budget_duration(shape: ClusterShape, per_hour: float | None) -> timedelta | None:
    """Return how long `budget.total` lasts when the run costs `per_hour` dollars an hour.

    The rate is capped at `budget.per_hour`, since the run never spends faster.  Return None if
    there is no total budget, or if the rate is zero or unknown.
    """
    if shape.budget is None or shape.budget.total is None or not per_hour:
        return None
    hours = shape.budget.total / min(per_hour, shape.budget.per_hour or per_hour)
    return timedelta(seconds=round(min(hours * 3600, _YEARS_MAX.total_seconds())))


def budget_findings(shape: ClusterShape, offers: Offers) -> Iterator[Finding]:
    """Check the prices in `offers` against `budget.per_hour`.

    Yield an error for each group that could never start within that limit.  If there is none, but
    the limit is too low for all jobs to run at once, yield a warning.
    """
    if shape.budget is None or (limit := shape.budget.per_hour) is None:
        return
    above = f"an hour, but budget.per_hour is {dollars(limit)}"
    advice = "raise per_hour, or ask for fewer or cheaper machines"
    errors: dict[str, Finding] = {}
    for groups in groups_by_pipeline_step(shape.groups):
        # Check each group on its cheapest provider, because one affordable provider is enough.
        cheapest = [_on_cheapest_provider(group, offers) for group in groups if group.is_used]
        rented = [group for group in cheapest if offer_key(group) in offers]
        lifecycles = [(group, lifecycle_of(group)) for group in rented]
        services = [(g, g.count) for g, lifecycle in lifecycles if not lifecycle.is_job]
        jobs = [
            (g, g.count if lifecycle.together else 1)
            for g, lifecycle in lifecycles
            if lifecycle.is_job
        ]
        # Three things must fit the budget: each group alone, all services together, and each job
        # plus all services.  A job cannot wait for a service's machine, because services never end.
        needs = [[need] for need in (*services, *jobs)], [services], [[*services, j] for j in jobs]
        for alike in needs:
            prices = ((wanted, hourly_price(wanted, offers) or 0) for wanted in alike)
            too_expensive = [
                (wanted, price) for wanted, price in prices if price > limit + ROUNDING
            ]
            if too_expensive:
                for wanted, price in too_expensive:
                    text = f"{_describe_machines(wanted)} would cost {dollars(price)} {above}"
                    errors[text] = Finding("budget", "error", text, advice)
                break
    yield from errors.values()
    if not errors and (price := peak_hourly_price_of_run(shape, offers) or 0) > limit + ROUNDING:
        text = f"all jobs at once would cost {dollars(price)} {above}, so they take turns"
        yield Finding("budget", "warning", text, "raise per_hour if they should run together")


def _on_cheapest_provider(group: RunNodeGroupSpec, offers: Offers) -> RunNodeGroupSpec:
    """Return the group's settings for whichever of its providers has the cheapest machine."""
    return min(group.on_each_provider(), key=lambda alone: hourly_price([(alone, 1)], offers) or 0)


def _describe_machines(wanted: Sequence[tuple[RunNodeGroupSpec, int]]) -> str:
    """Describe (group, machine count) pairs for a message, as in "2 machines of train"."""
    names = [
        f"{counted(machines, 'machine')} of "
        + (f"the gang {g.group_id}" if lifecycle_of(g).together else g.group_id)
        for g, machines in wanted
    ]
    return short_name_list(names) + (", which must run together," if len(names) > 1 else "")
