"""Reports which machines really exist, so that `oracle.py` can check the driver's state.

A provider for tests says this in its attribute `world`, whatever its answers are, as
`MemoryProvider` does.  For other providers `list_leases` is used, which must not lag or fail.
"""

from collections import Counter
from collections.abc import Set as AbstractSet
from typing import Protocol, runtime_checkable

from cluster_reconciler.executors import Provider
from cluster_reconciler.messages import AttemptIdentity, RunId


@runtime_checkable
class Witness(Protocol):
    """Reports which machines really exist, so that tests can check the driver's state."""

    @property
    def live(self) -> AbstractSet[AttemptIdentity]:
        """Return the identity (run, node and attempt number) of each machine that exists now."""

    @property
    def doubles(self) -> AbstractSet[AttemptIdentity]:
        """Return the identity of each machine that was ever duplicated, which indicates a bug.

        Either two machines with that identity existed at once, or two startups ran on it at once.
        """

    @property
    def changes(self) -> int:
        """Return a counter that changes whenever the provider's machines may have changed."""


class _ListingWitness:
    """Tells a test which machines really exist, by asking the provider.  Implements `Witness`."""

    def __init__(self, provider: Provider, run_id: RunId) -> None:
        self._provider = provider
        self._run_id = run_id
        self._asked = 0
        self._doubles: set[AttemptIdentity] = set()

    @property
    def live(self) -> AbstractSet[AttemptIdentity]:
        """Return the identities of the machines that the provider lists now."""
        return self._list_machines()

    @property
    def doubles(self) -> AbstractSet[AttemptIdentity]:
        """Return the identities for which the provider has ever listed several machines at once."""
        self._list_machines()
        return frozenset(self._doubles)

    def _list_machines(self) -> AbstractSet[AttemptIdentity]:
        listed = Counter(entry.identity for entry in self._provider.list_leases(self._run_id))
        self._doubles |= {identity for identity, count in listed.items() if count > 1}
        return frozenset(listed)

    @property
    def changes(self) -> int:
        """Return a counter that increases on every call.

        Callers skip their checks while this counter stays the same.  This class cannot tell when
        the provider's machines change, so it always claims that they have.
        """
        self._asked += 1
        return self._asked


def witness_of(provider: Provider, run_id: RunId) -> Witness:
    """Return an object through which a test can see which machines really exist at `provider`.

    A simulated provider can supply that object as `provider.world`.  For any other provider, the
    object calls `provider.list_leases`.
    """
    account = getattr(provider, "world", None)
    return account if isinstance(account, Witness) else _ListingWitness(provider, run_id)
