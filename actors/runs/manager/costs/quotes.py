"""Builds the price quote that is shown before a start or a change rents anything."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from math import inf

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.costs import (
    format_approximate_duration,
    kept_disks_text,
    stopped_disk_cost_text,
)
from cluster_reconciler.actors.runs.control.api.reports import Quote
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.manager.costs.needs import (
    ListedProviderLimits,
    MachineNeed,
    count_new_machines,
    existing_nodes_in_state,
    existing_nodes_in_store,
    machine_needs_of,
    mark_gone_machines,
)
from cluster_reconciler.actors.runs.manager.costs.uploads import quote_upload_lines
from cluster_reconciler.actors.runs.manager.leaving import words
from cluster_reconciler.actors.runs.manager.leaving.facts import unattended_behaviour_of
from cluster_reconciler.actors.runs.prices import estimates
from cluster_reconciler.actors.runs.prices.estimates import ROUNDING, Key, offer_key
from cluster_reconciler.actors.runs.prices.offers import GroupOffers, offers_for
from cluster_reconciler.actors.runs.shape_files.checks.stages import groups_by_pipeline_step
from cluster_reconciler.actors.runs.shape_files.former_settings import replacement_shape
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import StartFailed
from cluster_reconciler.actors.runtime.monitors.spend import (
    paid_provider_names,
    unattended_lifetime,
)
from cluster_reconciler.actors.runtime.takeover.leases import start_call_in_thread
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.actors.store.first_state import (
    is_rental_budget_spent,
    shape_with_stored_changes,
)
from cluster_reconciler.actors.system.text import counted, one_line, short_name_list
from cluster_reconciler.decider.account import HOUR
from cluster_reconciler.decider.budget import are_rentals_over
from cluster_reconciler.decider.leaving import (
    NodeProgress,
    UnattendedMachineFate,
    on_machine,
    outlook_if_user_leaves,
)
from cluster_reconciler.decider.lives.hosts import STRIKES
from cluster_reconciler.decider.orders.nodes import nodes_to_replace
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.redaction.handed_over import (
    is_controller,
    reconciler_machine_phrase,
)
from cluster_reconciler.executors.renting import Offer
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.messages import (
    ClusterShape,
    RunNodeGroupSpec,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.lasting_services import lasting_services
from cluster_reconciler.messages.money import (
    ALONE_MAX,
    MAX_PRICE,
    UNTIL_SPENT,
    Budget,
    KeptDisk,
    Spend,
    dollars,
    parse_price_or_zero,
)
from cluster_reconciler.messages.pools import group_of_pool
from cluster_reconciler.messages.shape import first_node

OFFERS_TIMEOUT = timedelta(seconds=45)
TAKEOVER_TIMEOUT = timedelta(seconds=10)
"""The timeout for looking up prices when a new reconciler takes over a run.  It is short, because
the run's machines are unmanaged meanwhile.
"""
ENTRY_TIMEOUT = timedelta(seconds=8)
"""The timeout for the prices of an entry of a list, whose other providers could work meanwhile."""
CREDIT_TIMEOUT = timedelta(seconds=5)
CENT = 0.01
CREDIT_HOURS_MIN = 2
"""A run without `budget.total` gets a warning if the provider account's credit pays for fewer hours
than this.
"""
_ONLY_FREE_WORK = Quote(
    machines=0,
    per_hour=0.0,
    lines=("rents no further machine",),
    warnings=("budget.total is spent, so only the free providers work; raise it to rent again",),
)


def quote_start(
    loaded: LoadedShape,
    providers: Sequence[Provider],
    stored: Stored | None,
    *,
    reruns: bool,
) -> Quote | None:
    """Estimate what the run will cost, before it starts.  Return None if it rents nothing.

    `stored` is the saved state of a run that is being resumed.

    Raises RequestRefused if no machine is on offer for a group, or if the budget is too low.  A
    resumed run that already has machines skips both checks, because a refusal would leave those
    machines unmanaged.
    """
    shape = loaded.shape
    if stored:
        shape = replacement_shape(stored.shape, loaded)
    if not _groups_per_paid_provider(shape, providers):
        return None
    refuse_unlimited_cost(shape, providers)
    if stored and is_rental_budget_spent(
        replace(stored, spent=_minimum_spend(stored, providers)), shape
    ):
        return _ONLY_FREE_WORK
    stored = stored and mark_gone_machines(stored, providers)
    now = datetime.now(UTC)
    lasts = max_unattended_lifetime(shape, providers)
    gone = None if lasts is None else now - lasts
    known = [*existing_nodes_in_store(stored, gone, reruns=reruns)] if stored else []
    is_takeover = bool(stored and any(attempt.lease or attempt.bill for attempt in stored.attempts))
    timeout = TAKEOVER_TIMEOUT if is_takeover else OFFERS_TIMEOUT
    is_over = stored is None or (stored.draining and not stored.attempts)
    spend = stored.spend(now, lasts) if stored and not is_over else None
    spent = spend.total if spend else 0.0
    if stored and spend and spend.keep_disks:
        # A machine may have stopped long ago, and reports that only once it is started again.
        spent = _minimum_spend(stored, providers)
    if stored and stored.shape.cancelled:
        shape = shape.with_orders_of(stored.shape).canonical()
    if stored and any(pin.group.providers for pin in stored.shape.pinned):
        shape = shape_with_stored_changes(stored, shape.canonical())
    needs = [*machine_needs_of(shape, paid_provider_names(providers), known)]
    bill = _CostEstimate(replace(loaded, shape=shape), providers, needs, timeout, spent)
    if not bill.needs:
        return None
    if not is_takeover:
        bill.refuse_unavailable()
        bill.refuse_over_budget(bill.needs.keys())
    if not is_takeover and (why := bill.why_margin_too_long(spent)):
        raise RequestRefused(why)
    return bill.quote(spend, spent)


def _minimum_spend(stored: Stored, providers: Sequence[Provider]) -> float:
    """Return a lower bound on a stored run's spend, including what its machines have cost while no
    reconciler was running.
    """
    now = datetime.now(UTC)
    named = {provider.kind: provider for provider in providers}
    spent = stored.spent
    for attempt in stored.attempts:
        spec = stored.spec_of(attempt)
        # Add the machine's cost for the time in which no reconciler ran.  That cost is unknown for
        # a machine with a `stopped_price`, which might have powered itself off, so skip it.
        if attempt.bill and spec.provider in named and not attempt.stopped_price:
            lasts = stored.lasts(
                unattended_lifetime(named[spec.provider], spec, stored.shape.budget)
            )
            spent += attempt.bill.with_unattended_cost(now, lasts, keeps_rate=True).before
    return round(spent, 6)


def refuse_unlimited_cost(shape: ClusterShape, providers: Sequence[Provider]) -> None:
    """Raise RequestRefused if an open matrix could rent any number of machines."""
    for group in _paid_groups(shape, providers):
        if group.open_matrix and not group.parallel:
            cause = f"group {group.group_id} would rent a machine for every row that is added"
            raise RequestRefused(
                f"{cause}; set `parallel` to the maximum number of machines to rent at once"
            )


def quote_change(cluster: RunningCluster, loaded: LoadedShape, shape: ClusterShape) -> Quote | None:
    """Return the price quote for changing the running cluster to this shape.

    Return None if the change neither rents priced machines nor alters the budget.  Raises
    RequestRefused if it adds nodes that the budget can never afford.
    """
    running, providers = cluster.shape, cluster.internals.providers
    if not _groups_per_paid_provider(shape, providers):
        return None
    state = cluster.internals.state()
    known = [*existing_nodes_in_state(state)]
    needs = [*machine_needs_of(shape, paid_provider_names(providers), known)]
    before = {
        need.key: need for need in machine_needs_of(running, paid_provider_names(providers), known)
    }
    added = {need.key for need in needs if need.rents_more_than(before.get(need.key))}
    allows_more = any(need.has_looser_limits_than(before.get(need.key)) for need in needs)
    if not (added or allows_more) and shape.budget == running.budget:
        return None
    changed = replace(loaded, shape=shape)
    return _quote_for_running_cluster(cluster, changed, needs, added, needs_consent=allows_more)


def quote_replacement(
    cluster: RunningCluster, loaded: LoadedShape, names: tuple[str, ...]
) -> Quote | None:
    """Return the price quote for new machines for these services, or None if they rent nothing.

    Raises ShapeError for other names, and RequestRefused if the budget cannot afford the machines.
    """
    nodes = nodes_to_replace(names, cluster.internals.view.desired)
    shape, providers = cluster.shape, cluster.internals.providers
    known = existing_nodes_in_state(cluster.internals.state())
    staying = [node for node in known if node.spec.logical_node_id not in nodes]
    needs = [*machine_needs_of(shape, paid_provider_names(providers), staying)]
    groups = {*map(group_of, nodes)}
    added = {need.key for need in needs if need.group.group_id in groups}
    return (
        _quote_for_running_cluster(cluster, replace(loaded, shape=shape), needs, added)
        if added
        else None
    )


def _quote_for_running_cluster(
    cluster: RunningCluster,
    loaded: LoadedShape,
    needs: Sequence[MachineNeed],
    added: set[Key],
    *,
    needs_consent: bool = False,
) -> Quote | None:
    """Return the price quote for the machines that a running cluster needs.

    Raises RequestRefused if the budget is too low for one of the (group, provider) pairs in
    `added`.
    """
    if are_rentals_over(cluster.internals.state().account, loaded.shape):
        return _ONLY_FREE_WORK
    spend = cluster.status(details=False).spend
    spent = spend.total if spend else 0.0
    bill = _CostEstimate(loaded, cluster.internals.providers, needs, OFFERS_TIMEOUT, spent)
    if not bill.needs:
        return None
    bill.refuse_over_budget(added)
    return bill.quote(spend, spent, needs_consent=needs_consent)


def max_unattended_lifetime(shape: ClusterShape, providers: Sequence[Provider]) -> timedelta | None:
    """Return the longest that any rented machine lasts without a reconciler; None means forever."""
    named = {provider.kind: provider for provider in providers}
    specs = (first_node(group) for group in _groups_per_paid_provider(shape, providers))
    spans = [unattended_lifetime(named[spec.provider], spec, shape.budget) for spec in specs]
    return None if None in spans else max(filter(None, spans), default=None)


def _paid_groups(shape: ClusterShape, providers: Sequence[Provider]) -> list[RunNodeGroupSpec]:
    """Return each group once for each of its paid providers."""
    paid = paid_provider_names(providers)
    return [group for group in shape.on_each_provider() if group.provider in paid]


def _groups_per_paid_provider(
    shape: ClusterShape, providers: Sequence[Provider]
) -> list[RunNodeGroupSpec]:
    """Return each group once for each paid provider that it uses or has used.

    A provider that was removed from the group's list counts, because it may still have machines.
    """
    paid = paid_provider_names(providers)
    return [
        shape.group_on(group, name)
        for group in shape.groups
        for name in shape.providers_so_far(group)
        if name in paid
    ]


def _group_served_by(disk: KeptDisk) -> str:
    """Return the group whose jobs run on this machine, which may belong to that group's pool."""
    return group_of_pool(group_of(disk.node))


def _failover_line(need: MachineNeed) -> str:
    """Return the quote's line for a provider with `failover`, which says how many machines a
    command that always fails could rent.
    """
    lifecycle = lifecycle_of(need.group)
    tasks = min(STRIKES, need.group.count)
    if not lifecycle.is_job:
        return (
            "also takes nodes that keep failing elsewhere; if the command fails everywhere, at "
            f"most {tasks} of those, with {STRIKES} starts each: up to {tasks * STRIKES} rentals"
        )
    most = tasks * lifecycle.tries
    rentals = f"{counted(tasks, 'rental')}, or {most} if the machines are lost"
    if lifecycle.restart_on == "new-machine":
        rentals = counted(most, "rental")
    return (
        "also takes tasks that have failed elsewhere; if the command fails everywhere, at most "
        f"{tasks} of those, with {lifecycle.tries} tries each: {rentals}"
    )


def _max_price(need: MachineNeed) -> float | None:
    """Return the group's `max_price`, its hourly limit for one machine, or None if unset."""
    return parse_price_or_zero(need.group.shape.options.get(MAX_PRICE)) or None


def _max_old_settings_price(need: MachineNeed) -> float:
    """Return the highest `max_price` among the tasks that have kept their settings from before an
    edit, or 0 if there are no such tasks.
    """
    prices = (
        parse_price_or_zero(shape.options.get(MAX_PRICE)) or inf for shape in need.pinned.values()
    )
    return max(prices, default=0.0)


def _old_settings_price_warning(need: MachineNeed) -> str:
    """Return a warning that retries of some tasks rent with their settings from before an edit."""
    price = _max_old_settings_price(need)
    limit = "without a max_price" if price == inf else f"for up to {_hourly_price_text(price)} each"
    return (
        f"{need.name}: a retry of {short_name_list([*need.pinned])} rents by the earlier settings, "
        f"{limit}, "
        "which this estimate leaves out; `restart` gives a task the new ones"
    )


def _hourly_price_text(price: float | None) -> str:
    return "an unknown price" if price is None else f"{dollars(price)} per hour"


def _request_account_balances(
    providers: Sequence[Provider], needs: Sequence[MachineNeed]
) -> dict[str, Callable[[], float | None]]:
    """Request the account balance of each provider in use, in the background.  Return, by provider,
    a function that waits for the balance.
    """
    used = {need.group.provider for need in needs}
    return {
        kind: start_call_in_thread(CREDIT_TIMEOUT, f"provider {kind}", "answer", account.credit)
        for kind, account in capabilities_by_kind(providers, lambda can: can.credit).items()
        if kind in used
    }


def _look_up_offers(
    loaded: LoadedShape,
    providers: Sequence[Provider],
    needs: Sequence[MachineNeed],
    timeout: timedelta,
    spent: float,
) -> dict[Key, GroupOffers]:
    """Ask the providers for offers, for each group in `needs` that requires new machines.

    An answer with neither offers nor an error is left out, unless the group has a list of
    providers.
    """
    asked = {need.key: need for need in needs if need.machines}
    if not asked:
        return {}
    report = offers_for(
        loaded,
        [group for group, _ in asked],
        timeout=timeout,
        entry_timeout=ENTRY_TIMEOUT,
        providers={str(provider.kind): provider for provider in providers},
        spent=spent,
    )
    rows = {}
    for row in report.groups:
        key = row.group, row.provider
        if key in asked and (row.offers or row.error or asked[key].entry):
            rows[key] = row
    return rows


def _needs_by_stage(needs: Collection[MachineNeed], shape: ClusterShape) -> list[list[MachineNeed]]:
    """Split the groups' machine requirements into lists for groups that can run together."""
    return [
        [need for group in stage for need in needs if need.group.group_id == group.group_id]
        for stage in groups_by_pipeline_step(shape.groups)
    ]


class _CostEstimate:
    """Estimates what a run's machines will cost at the providers' current prices, checks that
    against the budget, and builds the quote shown to the user.
    """

    def __init__(
        self,
        loaded: LoadedShape,
        providers: Sequence[Provider],
        needs: Sequence[MachineNeed],
        timeout: timedelta,
        spent: float,
    ) -> None:
        self._budget = loaded.shape.budget or Budget()
        self._shape = loaded.shape
        self._finishes = loaded.resolve_jobs().finishes
        self._providers = {provider.kind: provider for provider in providers}
        self._limited = "renting" if loaded.shape.lists_providers else "the run"
        """What stops when the total is spent."""
        # Request the account balances first, so that they arrive while the offers are looked up.
        self._credits = _request_account_balances(providers, needs)
        self._rows = _look_up_offers(loaded, providers, needs, timeout, spent)
        self.needs: Mapping[Key, MachineNeed] = {
            need.key: need
            for need in needs
            if need.key in self._rows or any(need.kept) or need.entry
        }
        """The needs that the quote shows."""
        self._offers = {key: self._offers_of(key) for key in self._rows}
        self._stages = _needs_by_stage(self.needs.values(), loaded.shape)
        self._wanted = self._peak_hourly_price()
        self._rate = self._rate_within_budget()

    def _peak_hourly_price(self) -> float | None:
        """Return the most that the run would cost per hour without a budget, or None if unknown."""
        prices = [
            self._hourly_price_after_adding([(need, need.machines) for need in stage])
            for stage in self._stages
        ]
        if None in prices:
            return None
        return max(filter(None, prices), default=0.0)

    def _rate_within_budget(self) -> float | None:
        """Return the most that the run will cost per hour, or None if unknown.

        `budget.per_hour` holds back new machines, but those that are rented already stay.
        """
        if not self._wanted:
            return self._wanted
        kept = sum(need.kept_machines_hourly_price for need in self.needs.values())
        allowed = min(self._wanted, self._budget.per_hour or 1e18)
        return max(kept, allowed)

    def _offers_of(self, key: Key) -> Sequence[Offer]:
        """Return the offers for a (group, provider) pair, best first.

        A provider in a list may have no offers now and still rent later, so it gets a placeholder
        offer at `max_price`.
        """
        need = self.needs[key]
        if need.entry and not self._rows[key].offers:
            return [Offer("", _max_price(need), is_single=False)]
        return sorted(self._rows[key].offers, key=lambda offer: offer.rank)

    def _hourly_price_after_adding(self, wanted: Sequence[tuple[MachineNeed, int]]) -> float | None:
        """Return what the groups would cost per hour after adding machines, or None if unknown.

        `wanted` pairs each group with the number of machines to add.
        """
        groups = [(need.group, number) for need, number in wanted]
        prices = estimates.prices_of(groups, self._offers)
        if prices is None:
            return None
        at_once: dict[str, int] = {}
        for need, _ in wanted:
            prices[need.group.group_id].update(filter(None, need.kept))
            if need.entry:
                at_once[need.group.group_id] = need.entry.max_machines
            elif need.outgoing:
                at_once[need.group.group_id] = need.group.at_once
        return estimates.peak_hourly_price(prices, at_once)

    def refuse_unavailable(self) -> None:
        """Raise RequestRefused if there is no machine to rent for one of the groups.

        Groups that start later (`after`) are exempt, because machines may be available by then.
        So are jobs that list providers.

        Also raise if the run has a budget but a machine's price is unknown.
        """
        for key, row in self._rows.items():
            need = self.needs[key]
            name = row.group
            if row.error and not (need.group.after or need.entry):
                raise RequestRefused(one_line(f"{name} gets no machine: {row.error}"))
            is_unknown = row.offers and self._hourly_price_after_adding([(need, 1)]) is None
            if is_unknown and self._budget != Budget():
                raise RequestRefused(
                    f"provider {row.provider} does not report what the machines of {name} cost, "
                    "so the budget cannot be enforced; remove the budget, or choose machines with "
                    "a known price"
                )

    def refuse_over_budget(self, groups: Collection[Key]) -> None:
        """Raise RequestRefused if `budget.per_hour` is too low for one of these groups ever to
        start, on any of its providers.
        """
        too_expensive = [*self._over_budget_reasons()]
        keys = {key for key, _ in too_expensive}
        can_start = {g.group_id for g in self._shape.on_each_provider() if offer_key(g) not in keys}
        for (group, provider), why in too_expensive:
            if (group, provider) in groups and group not in can_start:
                raise RequestRefused(one_line(why))

    def _over_budget_reasons(self) -> Iterator[tuple[Key, str]]:
        """Yield each (group, provider) that `budget.per_hour` cannot afford, with a message."""
        if (limit := self._budget.per_hour) is None:
            return
        for stage in self._stages:
            # Collect the services, because their machines share the budget with the jobs.
            of_services = (need for need in stage if not lifecycle_of(need.group).is_job)
            # A service with a list of providers (`need.entry`) might not need to rent anything, so
            # count no new machines for it.
            services = [(need, 0 if need.entry else need.machines) for need in of_services]
            for need in (need for need in stage if need.machines):
                if need.entry and not self._rows[need.key].offers:
                    continue
                name = need.name
                lifecycle = lifecycle_of(need.group)
                least = (need, need.machines) if lifecycle.together else (replace(need, kept=()), 1)
                subject = f"the gang {name}" if lifecycle.together else f"one machine of {name}"
                price = self._hourly_price_after_adding([least]) or 0
                if price <= limit + ROUNDING and lifecycle.is_job and services:
                    price, subject = (
                        self._hourly_price_after_adding([*services, least]) or 0,
                        f"{subject} with the services",
                    )
                if price > limit + ROUNDING:
                    above = f"more than budget.per_hour = {dollars(limit)}, so it can never start"
                    advice = "raise per_hour, or ask for fewer or cheaper machines"
                    yield (
                        need.key,
                        f"{subject} costs {_hourly_price_text(price)}, {above}; {advice}",
                    )

    def why_margin_too_long(self, spent: float) -> str | None:
        """Return an error message if `budget.margin` is so long that the run would stop at once, or
        else None.

        A run begins to shut down `budget.margin` before its money runs out.  `spent` is the money
        used so far.
        """
        total, margin = self._budget.total, self._budget.margin
        if total is None or margin is None or not self._rate or total <= spent:
            return None
        if margin.total_seconds() < (lasts := (total - spent) / self._rate * 3600):
            return None
        return (
            f"budget.margin is {format_duration(margin)}, but the total lasts only about "
            f"{format_approximate_duration(lasts)}, so {self._limited} would stop at once; "
            "shorten margin, or raise total"
        )

    def quote(self, spend: Spend | None, spent: float, *, needs_consent: bool = False) -> Quote:
        """Build the price estimate to show the user, given the run's `spend` so far, of which
        `spent` dollars are certain.

        A quote for no machines is accepted without asking the user.  So with `needs_consent`, the
        quote counts at least one machine, even if no provider can take another now.
        """
        machines = max(count_new_machines(self.needs.values()), int(needs_consent))
        uploads = quote_upload_lines(
            [n.group for n in self.needs.values() if n.machines], self._shape
        )
        lines = []
        for key, need in self.needs.items():
            lines += [f"  {line}" for line in self._group_lines(need)]
            lines += [f"    {line}" for line in uploads.get(key, ())]
        most = "up to " if sum(map(bool, self._stages)) > 1 or self._rate != self._wanted else ""
        head = f"rents {counted(machines, 'machine')}" if machines else "rents no further machine"
        if machines and any(need.entry or need.outgoing for need in self.needs.values()):
            head = f"may rent {counted(machines, 'machine')} at a time"
            most = "up to "
        rate = _hourly_price_text(self._rate)
        head += f"; the run costs {'' if self._rate is None else most}{rate}"
        budget = self._budget_line(spent, spend.total if spend else spent)
        return Quote(
            machines,
            self._rate and round(self._rate, 6),
            (head, *map(one_line, lines), budget, *self._absence_lines(spend, spent)),
            tuple(map(one_line, dict.fromkeys(self._warnings(spent)))),
        )

    def _group_lines(self, need: MachineNeed) -> Iterator[str]:
        """Yield the quote's lines for one group: its existing and new machines, with prices."""
        name = need.name
        if need.kept:
            kept = counted(len(need.kept), "machine")
            yield (
                f"{name}: {kept} rented already, "
                f"for {_hourly_price_text(need.kept_machines_hourly_price or None)}"
            )
        if need.machines:
            price = estimates.hourly_price([(need.group, need.machines)], self._offers)
            taken = estimates.choose_offers(self._offers.get(need.key, ()), need.machines)
            named = (
                f"{offer.machine} (spot)" if offer.is_spot else offer.machine for offer, _ in taken
            )
            kinds = [*dict.fromkeys(named)]
            most = "up to " if need.entry or need.outgoing else ""
            text = (
                f"{name}: {most}{counted(need.machines, 'new machine')} "
                f"for {_hourly_price_text(price)}"
            )
            if len(need.waiting) > need.machines and not (need.entry or need.outgoing):
                text += f", for {len(need.waiting)} jobs in turn"
            if need.group.after:
                text += f", after {', '.join(need.group.after)}"
            if any(kinds):
                text += f": {kinds[0]} and others" if len(kinds) > 1 else f": {kinds[0]}"
            yield text
            if need.group.group_id in lasting_services(self._shape):
                yield "  stays up after the jobs have ended, and bills until `down`"
        if need.entry:
            yield from (f"  {line}" for line in self._listed_provider_lines(need, need.entry))

    def _listed_provider_lines(
        self, need: MachineNeed, entry: ListedProviderLimits
    ) -> Iterator[str]:
        """Yield the quote's lines on when a listed provider starts renting, and on the most that it
        can cost.
        """
        machines = need.machines + len(need.kept) - need.outgoing
        each = max(_max_price(need) or inf, _max_old_settings_price(need), *filter(None, need.kept))
        highest = min(machines * each, self._budget.per_hour or inf)
        if highest < inf:
            limit = (
                f"for at most {_hourly_price_text(max(highest, need.kept_machines_hourly_price))}"
            )
        elif self._budget.total is not None:
            limit = f"at the prices of that time, for at most {dollars(self._budget.total)} in all"
        else:
            limit = "and nothing limits its price"
        yield f"rents {estimates.describe_wait(entry.wait)}, {limit}"
        if entry.failover:
            yield _failover_line(need)
        if need.group.pool and need.group.idle_timeout:
            yield f"pays for idle machines for {format_duration(need.group.idle_timeout)}"
        if entry.is_finished:
            yield "only if finished tasks run again"
        elif need.group.at_once > machines:
            yield f"up to {need.group.at_once} machines if finished tasks run again"

    def _budget_line(self, spent: float, at_most: float) -> str:
        """Return the quote's line that states the budget, and how long it will last.

        The run has cost between `spent` and `at_most` so far.
        """
        budget = self._budget
        so_far = f"about {dollars(spent)} is spent" if spent else ""
        if at_most - spent >= CENT:
            so_far = f"between {dollars(spent)} and {dollars(at_most)} is spent"
        if budget == Budget():
            unlimited = "budget: none, so nothing limits the bill while a reconciler runs"
            return "; ".join(filter(None, (unlimited, so_far)))
        parts = [] if budget.per_hour is None else [f"{dollars(budget.per_hour)} per hour"]
        parts.append("no total" if budget.total is None else f"{dollars(budget.total)} in total")
        text = "budget: " + ", ".join(parts) + (f"; {so_far}" if so_far else "")
        if budget.total is not None and self._rate and budget.total > spent:
            lasts = format_approximate_duration((budget.total - spent) / self._rate * 3600)
            text += f"; {'the rest' if spent else 'that'} lasts about {lasts}"
            if any(need.group.shape.options.get("spot") == "true" for need in self.needs.values()):
                text += " at the bid limit of the spot machines, and longer while they cost less"
        return text

    def _warnings(self, spent: float) -> Iterator[str]:
        """Yield the quote's warnings, such as too few offers, or a budget that is too low."""
        for key, row in self._rows.items():
            need = self.needs[key]
            name = need.name
            there = sum(number for _, number in estimates.choose_offers(row.offers, need.machines))
            if row.error:
                yield f"{name} may get no machine: {row.error}"
            elif row.offers and there < need.machines:
                yield f"only {there} of the {need.machines} machines of {name} are on offer now"
        yield from (
            _old_settings_price_warning(need) for need in self.needs.values() if need.pinned
        )
        too_expensive = [why for _, why in self._over_budget_reasons()]
        yield from too_expensive
        limit, total = self._budget.per_hour, self._budget.total
        if limit and self._wanted and self._wanted > limit + ROUNDING and not too_expensive:
            above = f"{_hourly_price_text(self._wanted)}, but budget.per_hour is {dollars(limit)}"
            waiting = [need.group for need in self.needs.values() if need.machines]
            if not waiting:
                yield f"the machines cost {above}; they stay, and no other is rented"
            elif all(lifecycle_of(group).is_job for group in waiting):
                yield f"all machines would cost {above}, so some jobs wait until others have ended"
            else:
                yield f"all machines would cost {above}, so some nodes wait until you raise it"
        if total is not None and total <= spent:
            yield f"budget.total = {dollars(total)} is spent, so {self._limited} stops at once"
        yield from filter(None, [self.why_margin_too_long(spent)])
        yield from self._low_credit_warnings(0.0 if total is None else total - spent)

    def _low_credit_warnings(self, wanted: float) -> Iterator[str]:
        """Yield a warning for each provider whose prepaid balance would run out during the run.

        The balance must cover `wanted`, the dollars left in the budget.  Without a budget, pass 0
        to require enough for `CREDIT_HOURS_MIN` hours.  Unreadable balances are skipped.
        """
        for name, answer in self._credits.items():
            credit = None
            with suppress(StartFailed):
                credit = answer()
            stages = (
                [(n, n.machines) for n in s if n.group.provider == name] for s in self._stages
            )
            rate = max(
                (self._hourly_price_after_adding(stage) or 0.0 for stage in stages), default=0.0
            )
            rate = min(rate, self._rate or rate)
            if credit is None or not rate or credit >= (wanted or CREDIT_HOURS_MIN * rate):
                continue
            text = f"the account of provider {name} has no credit"
            if credit > 0:
                text = f"the account of provider {name} has {dollars(credit)} of credit"
                if wanted > 0:
                    text += f", less than the {dollars(wanted)} that the budget allows"
                text += (
                    f", and that lasts about {format_approximate_duration(credit / rate * 3600)}"
                )
            yield f"{text}; add credit, because its machines are stopped when none is left"

    def _absence_lines(self, spend: Spend | None, spent: float) -> Iterator[str]:
        """Yield the quote's lines on the effects and cost of switching this computer off.

        They assume that the nodes' commands have started by then.
        """
        needs = [need for need in self.needs.values() if need.machines or need.kept]
        if not needs:
            return
        cases, stopping, extra = [], [], timedelta(0)
        disks = spend.disks if spend else ()
        can_stop = Counter(map(_group_served_by, disks))
        for need in needs:
            provider = self._providers[need.group.provider]
            terms = unattended_behaviour_of(need.group, provider, None, self._budget)
            if terms.machine_end is UnattendedMachineFate.STOPS:
                stopping += [need] * bool(need.machines)
                if can_stop[need.group.group_id] < len(need.kept):
                    # An existing machine has a timer that cannot stop it, so it waits instead.
                    terms, extra = on_machine(terms, can_stop=False), ALONE_MAX
            outlook = outlook_if_user_leaves(terms, NodeProgress.BEGUN)
            cases.append(words.UnattendedCase([need.name], terms, outlook))
        outcomes = "; ".join(words.unattended_outcome_clauses(cases))
        lead = f"if {reconciler_machine_phrase()} is off or offline once the commands run"
        yield f"{lead}, {outcomes}"
        [billed] = words.billing_clauses([case.terms.machine_end for case in cases])
        plus = ", plus stopped disks" * bool(stopping or disks)
        yield f"  {billed}{self._absence_limit_text(spent, extra, plus)}"
        beyond = ", even beyond budget.total" * (self._budget.total is not None)
        for need in stopping:
            offers = estimates.choose_offers(self._offers.get(need.key, ()), need.machines)
            per_day = 24 * sum(count * (offer.price_stopped or 0.0) for offer, count in offers)
            cost = stopped_disk_cost_text(need.machines, per_day)
            yield f"  {need.name}: {cost} until the results are fetched{beyond}"
            if any(offer.is_spot for offer, _ in offers):
                wait = format_duration(lifecycle_of(need.group).resume_timeout)
                yield (
                    f"  {need.name}: a spot machine that then does not start within {wait} "
                    "counts as outbid, and is destroyed with its results"
                )
        if disks:
            yield f"  {kept_disks_text(disks)}{beyond}"
        remedy = words.how_to_switch_off_sooner(
            cases, finishes=self._finishes, other_host=words.CONTROLLER
        )
        if remedy and not is_controller():
            yield f"  {remedy}"

    def _absence_limit_text(self, spent: float, extra: timedelta, plus: str) -> str:
        """Return how long, and for how much, the machines run at most without a reconciler.

        `extra` is the time by which existing machines may outlast new ones, and `plus` follows
        the amount.
        """
        lasts = max_unattended_lifetime(self._shape, [*self._providers.values()])
        if lasts is None:
            return ", so nothing limits what an absence costs"
        limits = [f"within {format_approximate_duration((lasts + extra).total_seconds())}"]
        worst, total = (self._rate or 0.0) * ((lasts + extra) / HOUR), self._budget.total
        if lasts == UNTIL_SPENT:
            limits = []
        if total is not None and (total - spent < worst or not limits):
            worst = max(0.0, total - spent)
            limits.append("when the budget is spent")
        costs = f"; an absence costs at most {dollars(worst)}{plus}" if self._rate else ""
        return f", at the latest {', or '.join(limits)}{costs}"
