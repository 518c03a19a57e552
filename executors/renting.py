"""Optional methods of a provider whose machines cost money, and of one that can check itself.

`MachinesProvider` has all of them.  See "Money" in docs/design.md.
"""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Literal, Protocol, Self, runtime_checkable

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import (
    AttemptIdentity,
    ClusterShape,
    CreateDeferred,
    DesiredNodeShape,
    LogicalNodeSpec,
    RateObserved,
    RunNodeGroupSpec,
)

Prices = Literal["free", "known", "unknown"]

FEW_OFFERS = 10
"""How many spare offers to request from a service that has a quota for search results."""

BY_ITS_TIMER = (
    "its timer has probably destroyed it, with its files, because the reconciler was away for "
    'longer than `unattended`; with unattended = "finish", an on-demand machine stops instead'
)


class Offer(Struct, frozen=True):
    """A machine that can be rented now."""

    id: str
    price: float | None
    """The price of the running machine with its disk, in US dollars per hour, or None if unknown.
    """
    machine: str = ""
    """A description of the hardware, such as "1x RTX 4090, 16 CPUs, 64 GB"."""
    place: str = ""
    """The region or zone of the offered machine."""
    host: str = ""
    """The name of the physical host, used to avoid a host whose machines or jobs fail."""
    is_spot: bool = False
    """Whether the service may take the machine back at any time."""
    is_single: bool = True
    """Whether the offer is one machine.  False if it can be rented often, like an instance type."""
    details: Mapping[str, str] = {}
    """Extra columns for the table of offers, such as the price of traffic."""
    price_stopped: float | None = None
    """The price of the stopped machine's disk, in US dollars per hour."""
    price_limit: float | None = None
    """The highest price to bid, if the budget allows, for a machine whose price varies.

    The service ends such a machine when its price rises above that of the order.
    """

    def with_limit(self, share: float) -> Self:
        """Return the offer with its price raised towards `price_limit`, but not beyond `share`."""
        if self.price is None or self.price_limit is None:
            return self
        return replace(self, price=max(self.price, min(self.price_limit, share)))


class Finding(Struct, frozen=True):
    """The result of one check by `doctor`.  It must contain no secret."""

    topic: str
    """What was checked, such as "credentials", "credit", "quota", "offers" or "host gpu1"."""
    level: Literal["ok", "warning", "error"]
    text: str
    advice: str = ""
    """What the user should do.  It is required unless the level is "ok"."""


def failed_check(
    topic: str, error: ProviderError, advice: str, *, is_passing: bool = False
) -> Finding:
    """Turn a provider's error into a finding, using `advice` if the error has none of its own."""
    parts = error.cause_and_advice()
    return Finding(topic, "warning" if is_passing else "error", parts.cause, parts.advice or advice)


def without_limit(group: str) -> str:
    """Return the error message for an unattended job on a rented machine that has no cost limit."""
    return (
        f'with unattended = "finish", nothing would end the bill of a hanging job of {group}; '
        "set budget.total, or give the group a time_limit"
    )


@runtime_checkable
class Diagnoses(Protocol):
    """Optional: a provider, or a `Machines`, that `doctor` can check."""

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """Check what these groups need.  Rent and change nothing, and put a time limit on each
        request."""


@runtime_checkable
class RefusesGroups(Protocol):
    """Optional: a provider that knows before it rents that some groups cannot work on it."""

    def refuses(self, group: RunNodeGroupSpec) -> str | None:
        """Return why the group cannot run on this provider and what to do, or None if it can.

        This is called for groups with a lifecycle, and must not block.
        """


class Alone(Struct, frozen=True):
    """Describes how a job's rented machine shuts itself down when no reconciler is running."""

    lets_finish: bool
    """Whether the job may run to its end before the machine shuts down."""
    keeps_disk: bool
    """Whether the machine stops and keeps its disk, instead of destroying itself."""
    after: timedelta
    """The delay of the shutdown: from the job's end if it may finish, else from the reconciler's.
    """


@runtime_checkable
class HasTimers(Protocol):
    """Optional: a renting provider that describes how its machines shut down without a
    reconciler."""

    def left_alone(self, spec: LogicalNodeSpec) -> Alone | None:
        """Return what a job's machine does without a reconciler; None for a service or no timer."""


class Namesake(Struct, frozen=True):
    """A machine of a run with the same name under another owner."""

    machine: str
    node: str
    run_id: int
    alive: bool


@runtime_checkable
class FindsNamesakes(Protocol):
    """Optional: a provider that finds a run's machines after its state directory is lost.  They may
    as well be a colleague's, so they are ended only when the user names them."""

    @property
    def kind(self) -> str:
        """Return the name by which shapes choose this provider."""

    def list_namesakes(self, shape: ClusterShape) -> Sequence[Namesake]:
        """List other owners' machines in runs of the same name.  Raise if you cannot tell."""

    def destroy_namesake(self, machine: str) -> bool:
        """Destroy another owner's machine, and return whether it is gone."""


class Spending(Protocol):
    """Gives a provider access to the run's budget.  It is thread-safe and never blocks.

    An implementation needs only the first three methods: `completed` supplies the others.
    """

    def is_limited(self) -> bool:
        """Return whether the run has a budget.

        No machine of an unknown price may be rented then.
        """

    def seconds_left(self) -> float | None:
        """Return the seconds until the budget's `total` is spent, or None for never.

        This assumes that every waiting node gets its machine.  It scans all nodes, so call it once
        for all machines.
        """

    def costs(self, identity: AttemptIdentity, per_hour: float) -> None:
        """Report the machine's hourly rate from now on, as when it has booted or was stopped."""

    def affords(self, identity: AttemptIdentity, per_hour: float) -> bool:
        """Return whether the hourly limit holds if the attempt's machine has this price."""

    def has_total(self) -> bool:
        """Return whether the run's budget has a `total`."""

    def share(self, spec: LogicalNodeSpec) -> float:
        """Return the highest hourly price per machine of this spec that leaves budget for all."""

    def corrects(self, identity: AttemptIdentity, observed: RateObserved) -> None:
        """Report a machine's hourly rate, together with its own corrections of the estimate."""

    def doubts(self, identity: AttemptIdentity) -> bool:
        """Return whether the cost estimate waits for this machine to confirm how long it
        has run."""


class NoSpending:
    """A `Spending` without any budget, for a provider that no cluster uses yet."""

    def is_limited(self) -> bool:
        """Return False, because there is no budget."""
        return False

    def seconds_left(self) -> None:
        """Return None, because there is no total that could be reached."""

    def costs(self, identity: AttemptIdentity, per_hour: float) -> None:
        """Ignore the machine's new rate."""

    def affords(self, identity: AttemptIdentity, per_hour: float) -> bool:  # noqa: ARG002
        """Return True, because there is no hourly limit."""
        return True

    def has_total(self) -> bool:
        """Return False, because there is no budget."""
        return False

    def share(self, spec: LogicalNodeSpec) -> float:  # noqa: ARG002
        """Return 0, which allows no bid above an offer's current price."""
        return 0.0

    def corrects(self, identity: AttemptIdentity, observed: RateObserved) -> None:
        """Ignore the machine's correction of its cost."""

    def doubts(self, identity: AttemptIdentity) -> bool:  # noqa: ARG002
        """Return False, because there is no cost estimate to confirm."""
        return False


def completed(spending: Spending) -> Spending:
    """Return a `Spending` in which the defaults of `NoSpending` replace any missing methods.

    The object may have been written for an earlier release.  A method that it only inherits from
    the protocol counts as missing.
    """
    whole = NoSpending()
    for name in (name for name in vars(NoSpending) if not name.startswith("_")):
        method = getattr(spending, name, None)
        if method and getattr(method, "__func__", None) is not vars(Spending)[name]:
            setattr(whole, name, method)
    return whole


@runtime_checkable
class Rents(Protocol):
    """Optional: a provider that rents its machines.

    Their leases have `RENTED_AT`, and `PRICE` if it is known, in `provider_metadata`.
    """

    def prepare_lease(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, price_max: float
    ) -> CreateDeferred | None:
        """Decide whether a machine can be rented now.  This is called before each `create_lease`.

        It creates nothing, so every error is definite.

        None: `create_lease` follows at once, and must rent for at most `price_max` per hour.
        Otherwise say what the cheapest machine costs, and when to ask again.  The first call for an
        attempt has a `price_max` of 0.
        """

    def list_offers(self, shape: DesiredNodeShape) -> Sequence[Offer]:
        """Return the offers that fit the shape, in the order in which they would be rented.

        Raise ProviderError if nothing fits.  An empty result means that this provider does not show
        offers.
        """

    def ends_after(self, spec: LogicalNodeSpec) -> timedelta | None:
        """Return how long a machine of this spec lasts at most without a reconciler.

        The budget may end it sooner.  None means that it stays until it is destroyed, and
        `UNTIL_SPENT` that only the budget ends it.
        """

    def watch_spending(self, spending: Spending) -> None:
        """Receive access to the run's budget.  This is called once, before the first create."""
