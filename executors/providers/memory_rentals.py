"""Makes the machines of a `MemoryProvider` cost money, for tests of a budget."""

from datetime import datetime, timedelta

from msgspec import Struct

from cluster_reconciler.executors.renting import Offer, Spending
from cluster_reconciler.messages import (
    AttemptIdentity,
    CreateDeferred,
    DesiredNodeShape,
    LogicalNodeSpec,
)
from cluster_reconciler.messages.money import PRICE, RENTED_AT, amount_hint_if_invalid


class MemoryRentals(Struct, frozen=True):
    """Gives a `MemoryProvider` the methods of a provider that rents, at one fixed hourly price."""

    price: float

    def __post_init__(self) -> None:
        if isinstance(self.price, bool) or not isinstance(self.price, int | float):
            raise TypeError(f"price_per_hour: expected a number, found {self.price!r}")
        if expected := amount_hint_if_invalid(self.price):
            raise ValueError(f"price_per_hour: expected {expected}, found {self.price}")

    def metadata(self, rented_at: datetime) -> dict[str, str]:
        """Return the hourly price and the time of rental, as text to store with a machine."""
        return {PRICE: str(self.price), RENTED_AT: rented_at.isoformat()}

    def prepare_lease(
        self, _identity: AttemptIdentity, _spec: LogicalNodeSpec, price_max: float
    ) -> CreateDeferred | None:
        """Return None if the hourly price is at most `price_max`, so a machine may be rented.

        Otherwise return a `CreateDeferred`, which postpones the rental and states the price.
        """
        return CreateDeferred(timedelta(0), self.price) if self.price > price_max else None

    def list_offers(self, _shape: DesiredNodeShape) -> list[Offer]:
        """Return the only offer, which fits every node."""
        return [Offer("memory", self.price, is_single=False)]

    def ends_after(self, _spec: LogicalNodeSpec) -> None:
        """Return None, because the machines never shut themselves down."""

    def watch_spending(self, _spending: Spending) -> None:
        """Do nothing, because the price never changes."""
