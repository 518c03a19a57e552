"""Implements `Machines` for Vast.ai, with offers and prices."""

import json
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from time import monotonic, sleep

from cluster_reconciler.executors.machines import (
    Address,
    Machine,
    OfferGone,
    Order,
    Pace,
    Throttled,
    Traits,
)
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.vast import label, pins, start
from cluster_reconciler.executors.providers.vast.accounts import USER, Accounts
from cluster_reconciler.executors.providers.vast.api import (
    BILLING_PAGE,
    LASTING_KEY,
    USER_S,
    Api,
    Row,
    UnknownAnswer,
    VastRefused,
    number,
    rows_of,
    unclear,
    words_of,
)
from cluster_reconciler.executors.providers.vast.instances import Instances
from cluster_reconciler.executors.providers.vast.market import BID, OFFERS_MAX, VastMarket
from cluster_reconciler.executors.providers.vast.requirements import Requirements, requirements_of
from cluster_reconciler.executors.renting import FEW_OFFERS, Finding, Offer, failed_check
from cluster_reconciler.messages import DesiredNodeShape, RunNodeGroupSpec
from cluster_reconciler.messages.money import dollars

CREATE_S, LIST_S, DESTROY_S, SEARCH_S = 4.55, 1.1, 3.05, 1.0
"""The minimum seconds between API calls that create, list, destroy and search for instances.  They
are a little longer than Vast.ai requires, because network delays vary.
"""
PENALTY_S = 12.0
PAGE_ROWS, PAGES_MAX, PAGE_TRIES = 25, 400, 4
ATTACH_TIMEOUT_S = 3.0
REFUSALS_MAX = 3
"""How many offers Vast.ai may refuse with the same message before the user gets an error.  The
request is then probably at fault, for example its image or disk size.
"""
_MISSING = re.compile(r"(?i)no_such_instance|\binstance( \d+)? not found")
_NOT_DONE = {*range(400, 500)} - {408}
"""The HTTP statuses which prove that a rental request created no instance.  After any other error,
an instance may exist.
"""
HOURS_MIN = 2
"""`doctor` warns if the account's credit lasts for fewer hours than this."""


class VastMachines:
    """Rents, lists and destroys instances at Vast.ai.  Implements `Machines`."""

    def __init__(
        self,
        api: Api,
        key: tuple[str, str],
        *,
        rate_factor: float,
        load_timeout: float,
        settle_time: float,
        key_fault: ProviderError | None = None,
        cannot_rent: str = "",
        finishes_jobs: bool = False,
    ) -> None:
        """Set up access to Vast.ai.  Times are in seconds.

        `key` is a pair: the path of the private SSH key, and the public key.  `key_fault` is the
        error if that key is unusable, and `cannot_rent` is any other reason not to rent.  If either
        is set, no machine is rented.
        """
        self._key_fault, self._cannot_rent = key_fault, cannot_rent
        self._requirements = partial(requirements_of, finishes_jobs=finishes_jobs)
        self._api = api
        self._public_key = key[1]
        self.settle_time = settle_time
        self._penalty = PENALTY_S / rate_factor
        self.close = api.close
        pace = Pace(
            create=CREATE_S / rate_factor,
            list=LIST_S / rate_factor,
            destroy=DESTROY_S / rate_factor,
            offers=SEARCH_S / rate_factor,
        )
        self.traits = Traits(
            pace,
            lists_addresses=True,
            sells=True,
            self_destruct=start.self_destruct(api.url),
            self_stop=start.self_stop(api.url),
        )
        self._market = VastMarket(api, rate_factor)
        has_login = bool(api.image_login)
        self.instances = Instances(key[0], load_timeout, settle_time, has_login=has_login)
        self._accounts = Accounts(api)
        self.warn: Callable[[str, str | None], None] = lambda _topic, _text: None
        """A hook that sets the user's warning for a topic, or clears it with None."""
        self._listing = threading.Lock()
        self._next_page_at = 0.0
        self._attach_at: dict[str, float | None] = {}
        """When next to try attaching our SSH key to each machine, or None once it is attached."""
        self._refused_keys: set[str] = set()
        """The machines to which our SSH key could not be attached.  The user currently sees a
        warning for each.
        """
        self._found: dict[Requirements, int] = {}
        self._refused: dict[Requirements, dict[str, str]] = {}
        """Vast.ai's error message for each offer that it has refused to rent since the last
        successful rental, by search requirements and offer id.
        """

    def offers(self, shape: DesiredNodeShape) -> Sequence[Offer]:
        """Return the machines for rent that meet the requirements in `shape`, cheapest first."""
        return self.first_offers(shape, OFFERS_MAX)

    def first_offers(self, shape: DesiredNodeShape, count: int) -> Sequence[Offer]:
        """Return the cheapest rental offers that meet the requirements in `shape`.

        The search stops at about `count` offers, to conserve Vast.ai's daily search quota.
        """
        fault = self._key_fault or self._cannot_rent
        if fault:
            raise ProviderError(str(fault), retry_after=USER_S, needs_user=True)
        requirements = self._requirements(shape)
        offers = self._market.offers(requirements, count)
        self._found[requirements] = len(offers)
        return offers

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """Rent the cheapest offer, and return the instance's id.  The instance gets no
        self-destruct timer.
        """
        return self.rent(Order(name, tags, shape, self.first_offers(shape, FEW_OFFERS)[0]))

    def rent(self, order: Order) -> str:
        """Rent the machine that `order` names, and return the new instance's id.  Raises OfferGone
        if someone else has rented it first.
        """
        offer = order.offer
        path = f"/api/v0/asks/{order.offer.id}/"
        try:
            answer = self._api.ask("PUT", path, body=self._request(order), penalty=self._penalty)
        except VastRefused as refused:
            is_outbid = offer.is_spot and "invalid_price" in refused.words
            if refused.status == 410 or "no_such_ask" in refused.words or is_outbid:
                raise OfferGone(f"somebody else has taken offer {offer.id}") from None
            if refused.status not in _NOT_DONE and "invalid_args" not in refused.words:
                raise unclear(f"Vast.ai does not confirm the order ({refused.words})") from None
            raise refused if refused.error.needs_user else self._bad_offer(order, refused) from None
        self._refused.pop(self._requirements(order.shape), None)
        made = str(answer.get("new_contract") or "")
        if not made.isdecimal():
            raise unclear(f"the answer of Vast.ai names no instance ({words_of(answer)})")
        self.instances.labels[made] = order.name, {**order.shape.provider_labels, **order.tags}
        self._accounts.keep(made)
        return made

    def _bad_offer(self, order: Order, refused: VastRefused) -> OfferGone:
        """Build the error for a refused rental.

        Vast.ai does not say whether the offer or our settings are at fault.  The error blames the
        offer at first, and the settings once several offers have been refused.
        """
        requirements = self._requirements(order.shape)
        words = re.sub("[0-9]+", "", refused.words)
        earlier = self._refused.setdefault(requirements, {})
        earlier[order.offer.id] = words
        alike = [*earlier.values()].count(words)
        if alike < REFUSALS_MAX and len(earlier) < self._found.get(requirements, REFUSALS_MAX):
            return OfferGone(f"Vast.ai refuses offer {order.offer.id} ({refused.words})")
        which = f"{alike} offers alike" if alike >= REFUSALS_MAX else "every offer that fits"
        advice = "check image, disk and ports, and the account in the console"
        reason = f"Vast.ai refuses {which} ({refused.words}); {advice}"
        return OfferGone(reason, retry_after=USER_S, needs_user=True)

    def _request(self, order: Order) -> Row:
        shape = order.shape
        requirements = self._requirements(order.shape)
        text = label.label_of(order.name, {**shape.provider_labels, **order.tags})
        if (over := len(text) - label.LENGTH_MAX) > 0:
            cause = f"its label is {over} characters too long for Vast.ai"
            advice = "shorten the name of its group, or provider_labels"
            raise ProviderError(cause, needs_user=True, advice=advice)
        onstart = start.onstart(order.script, self._public_key)
        if len(onstart) > start.ONSTART_MAX:
            cause = "its start script is too long for Vast.ai with this ssh_key"
            raise ProviderError(cause, needs_user=True, advice="use an Ed25519 key")
        return {
            "client_id": "me",
            "image": shape.image,
            "disk": requirements.disk,
            "label": text,
            "runtype": "ssh_direct",
            "env": {f"-p {port}:{port}": "1" for port in requirements.ports},
            "onstart": onstart,
            "cancel_unavail": True,
            **({"image_login": self._api.image_login} if self._api.image_login else {}),
            **({"price": float(order.offer.details[BID])} if order.offer.is_spot else {}),
        }

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """Return the machines with these tags.  Vast.ai cannot filter by tag, so all of the
        account's instances are read.
        """
        with self._listing:
            machines = self.instances.machines(self._all_rows())
            self._check_account(tags, {machine.id for machine in machines})
            self._attach_key(machines)
            lacking = {
                machine.id
                for machine in machines
                if machine.alive and self._attach_at.get(machine.id)
            }
            for machine in self._refused_keys - lacking:
                self.warn(f"key of {machine}", None)
            self._refused_keys &= lacking
        if self._cannot_rent:  # After a takeover, the next rental may be hours away.
            self.warn("renting", f"no further machine can be rented: {self._cannot_rent}")
        return [machine for machine in machines if tags.items() <= machine.tags.items()]

    def _check_account(self, tags: Mapping[str, str], listed: set[str]) -> None:
        ours = (
            machine
            for machine in listed
            if machine in self._attach_at or self._accounts.note(machine)
        )
        self._accounts.listed(ours)
        known = self.instances.labels.copy().items()
        wanted = {machine for machine, (_, its_tags) in known if tags.items() <= its_tags.items()}
        self._accounts.check(wanted - listed)

    def _all_rows(self) -> Sequence[Row]:
        query = {"limit": PAGE_ROWS, "order_by": json.dumps([{"col": "id", "dir": "asc"}])}
        rows: dict[object, Row] = {}
        for _ in range(PAGES_MAX):
            page = self._page(query, PAGE_TRIES if rows else 1)
            rows |= {row["id"]: row for row in rows_of(page, "instances", whole=True)}
            if not page.get("next_token"):
                return [*rows.values()]
            query["after_token"] = page["next_token"]
        raise unclear("the listing of Vast.ai does not end")

    def _page(self, query: Row, tries: int) -> Row:
        """Fetch one page of the account's instances, after waiting for the rate limit."""
        pause = self.traits.pace.list
        sleep(max(0.0, self._next_page_at - monotonic()))
        self._next_page_at = monotonic() + pause
        try:
            return self._api.ask("GET", "/api/v1/instances/", query=query, penalty=2 * pause)
        except Throttled:
            if tries <= 1:
                raise
        return self._page(query, tries - 1)

    def let_in(self, machine: str) -> None:
        """Arrange for Vast.ai to authorize our SSH key on this machine.  The API request is sent
        later, when `list` is called.

        The boot script already installs a key, but that is not enough.  Vast.ai may overwrite
        authorized_keys afterwards, and we may since have lost that key.
        """
        self._attach_at.setdefault(machine, 0.0)

    def _attach_key(self, machines: Sequence[Machine]) -> None:
        """Attach our SSH key to the next machine that needs it.  Only one is handled per call,
        because the rate limit of that API endpoint is undocumented.
        """
        now = monotonic()
        tries = ((self._attach_at.get(entry.id), entry.id) for entry in machines if entry.alive)
        due = [(at, machine) for at, machine in tries if at is not None and at <= now]
        if not due or self._key_fault:
            return
        machine = min(due)[1]
        body = {"ssh_key": self._public_key}
        self._attach_at[machine] = now + self._penalty
        try:
            self._api.do("POST", f"/api/v0/instances/{machine}/ssh/", body, 0, ATTACH_TIMEOUT_S)
        except ProviderError as error:
            words = error.words if isinstance(error, VastRefused | UnknownAnswer) else ""
            if _MISSING.search(words):  # The listed machine does not exist yet, or is gone.
                return
            if "already" not in words:
                self._refused_keys.add(machine)
                lack = f"the SSH key is not attached to machine {machine} yet, so a login may fail"
                self.warn(f"key of {machine}", f"{lack}: {error}")
                return
        self._attach_at[machine] = None

    def boot_log(self, machine: str) -> str:
        """Return the last lines of the container's log."""
        return self._api.log(int(machine))

    def address(self, machine: str) -> Address | None:
        """Return the instance's SSH address from a new listing, or None if it has none."""
        return next((entry.address for entry in self.list({}) if entry.id == machine), None)

    def destroy(self, machine: str) -> bool:
        """Destroy the instance and return True, also if it was already gone."""
        if not machine.isdecimal():  # With an empty id, the path is that of all instances.
            return True
        path = f"/api/v0/instances/{machine}/"
        penalty = 2 * self.traits.pace.destroy
        try:
            self._api.do("DELETE", path, {}, penalty)
        except VastRefused as refused:
            if not (_MISSING.search(refused.words) or self._is_missing(path)):
                raise
            self._accounts.check([machine])
        self._accounts.forget(machine)
        return True

    def _is_missing(self, path: str) -> bool:
        """Query the instance at this API path, and return whether it no longer exists.

        This confirms a deletion without relying on the wording of Vast.ai's error messages.
        """
        with suppress(ProviderError):
            return self._api.ask("GET", path, penalty=0).get("instances", "") is None
        return False

    def resume(self, machine: str) -> None:
        """Start a stopped instance."""
        self._set_state(machine, "running")

    def stop(self, machine: str) -> None:
        """Stop the instance and keep its disk."""
        self._set_state(machine, "stopped")

    def _set_state(self, machine: str, state: str) -> None:
        path = f"/api/v0/instances/{int(machine)}/"
        body = {"state": state}
        self._api.do("PUT", path, body, self._penalty)

    def credit(self) -> float:
        """Return the account's remaining credit in US dollars."""
        return _credit_of(self._api)

    def account_keys(self) -> Sequence[str]:
        """Return the API keys and registry passwords, which must not reach a machine."""
        return self._api.secrets()

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """Run the `doctor` checks of the SSH key, the API key, the offers and the credit."""
        fault = self._key_fault
        key_findings = [Finding("ssh_key", "error", *fault.cause_and_advice())] if fault else []
        count = max((group.at_once for group in groups), default=0) + FEW_OFFERS
        search = cache(partial(self._market.offers, count=count))
        findings = _diagnose(self._api, lambda shape: search(self._requirements(shape)), groups)
        return [*key_findings, *findings]


def _diagnose(
    api: Api, search: Callable[[DesiredNodeShape], list[Offer]], groups: Sequence[RunNodeGroupSpec]
) -> Iterator[Finding]:
    """Check the API key, the account's credit, and that each group can find machines to rent.  This
    changes nothing.
    """
    try:
        with suppress(Throttled):  # A reconciler of this account is listing.
            answer = api.ask("GET", "/api/v1/instances/", query={"limit": 1}, penalty=0)
            rows_of(answer, "instances")
    except ProviderError as error:
        yield _failed("credentials", error)
        return
    if api.uses_session:
        cause = "Vast.ai accepts only your two-factor session, which may expire during a run"
        yield Finding("credentials", "warning", cause, LASTING_KEY)
    else:
        yield Finding("credentials", "ok", "Vast.ai accepts the API key")
    per_hour = 0.0
    for group in groups:
        topic = f"offers for {group.group_id}"
        wanted = group.at_once
        shape = pins.shape_to_rent(group.shape, group.boot)
        try:
            prices = [offer.price or 0 for offer in search(shape)]
        except ProviderError as error:
            yield _failed(topic, error)
            continue
        per_hour += sum(prices[:wanted])
        text = f"{len(prices)} fit, from {dollars(prices[0])}/h"
        text = f"at least {text}" if len(prices) >= wanted + FEW_OFFERS else text
        if len(prices) < wanted:
            advice = "lower count, raise max_price, or ask for less"
            yield Finding(topic, "warning", f"{text}, but it has {wanted} nodes", advice)
        else:
            yield Finding(topic, "ok", text)
    yield _credit_finding(api, per_hour)


def _credit_of(api: Api) -> float:
    """Return the account's remaining credit in US dollars.  Raises ProviderError."""
    user = api.ask("GET", USER, penalty=0)
    # What was paid in advance is `credit`.  Debts are a `balance` below 0.
    credit = number(user, "credit")
    balance = number(user, "balance")
    left = balance if credit is None else credit + min(balance or 0, 0)
    if left is None:
        raise ProviderError(f"the answer of Vast.ai lacks it ({words_of(user)})")
    return left


def _credit_finding(api: Api, per_hour: float) -> Finding:
    try:
        left = _credit_of(api)
    except ProviderError as error:
        cause = f"the credit cannot be read: {error.cause_and_advice().cause}"
        advice = f"give the key the permission user_read, or look at {BILLING_PAGE}"
        return Finding("credit", "warning", cause, advice)
    advice = f"add credit at {BILLING_PAGE}; without it, Vast.ai stops all machines"
    if left <= 0:
        return Finding("credit", "error", "the account has no credit", advice)
    text = dollars(left)
    if per_hour:
        # `doctor` prints the run's real rate, which considers `after`, on another line.
        text += f", which would pay for all these groups at once for {left / per_hour:.1f} h"
    if left < HOURS_MIN * per_hour:
        return Finding("credit", "warning", text, advice)
    return Finding("credit", "ok", text)


def _failed(topic: str, error: ProviderError) -> Finding:
    return failed_check(
        topic, error, "try again in a minute", is_passing=isinstance(error, Throttled)
    )
