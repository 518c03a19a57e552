"""Removes the machines of a stored run that no node has, whenever a listing shows them.

A takeover adopts such machines.  It misses one if the state file lacks the machine, as after a full
disk, and the first listing fails or is incomplete.  The node then has a newer attempt, so the old
machine would only bill, and run the command a second time.
"""

import threading
from collections.abc import Collection, Iterable
from functools import partial

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.runtime.errors import describe_leftover
from cluster_reconciler.actors.store.first_state import TakeoverState
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.operations.call_counts import CallCounts
from cluster_reconciler.executors.operations.checked_provider import CheckedProvider
from cluster_reconciler.executors.provider import LeaseState, ListedLease, Provider, Wait
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import AttemptIdentity, ProviderKind
from cluster_reconciler.messages.pools import is_task_lease

DESTROY_AGAIN_S = 1.0


class StrayMachineRemover:
    """Destroys a provider's stray machines, and delays their nodes' next ones.  Thread-safe."""

    def __init__(
        self, provider: Provider, view: DriverView, first: TakeoverState, counts: CallCounts
    ) -> None:
        self._provider, self._view, self._counts = provider, view, counts
        self._kind, self._first_attempt = ProviderKind(provider.kind), first.first_attempt
        self._inherited = {earlier.identity for earlier in first.attempts}
        self._has_hosts = Capabilities.of(provider).hosts is not None
        self.awaits_listing = self._kind in first.unlisted and any(
            earlier.node.spec.provider == self._kind for earlier in first.attempts
        )
        """Whether the run has used the provider, which has not listed its machines since."""
        self._lock = threading.Lock()
        self._removing: dict[AttemptIdentity, ListedLease] = {}
        self._background: BackgroundRunner | None = None

    def start(self, background: BackgroundRunner) -> None:
        """Allow removals, which run on `background`."""
        self._background = background

    def handle_listing(
        self, leases: Iterable[ListedLease], known: Collection[AttemptIdentity]
    ) -> None:
        """Begin to remove the listed machines of attempts that are not `known` to the cluster."""
        with self._lock:
            for lease in leases:
                is_new = lease.identity not in known and lease.identity not in self._removing
                if is_new and self._background is not None and self._may_remove(lease):
                    self._removing[lease.identity] = lease
                    self._background.repeat(
                        f"the removal of {describe_leftover(lease)}, which no node has,",
                        partial(self._destroy, lease),
                        thread=f"stray-{self._kind}",
                        advice="end that machine at the provider",
                    )
            self.awaits_listing = False

    def _may_remove(self, lease: ListedLease) -> bool:
        """Return whether a machine without a node is certainly this run's, and must go."""
        attempt = lease.identity.attempt
        if lease.out_of_reach or is_task_lease(lease.lease, attempt):
            return False
        # Leave a number that this run has not issued, because another program must have used it.
        # Also leave one that is in use, because two providers may list the same account.
        is_in_use = any(node.attempt == attempt for node in self._view.nodes().values())
        if is_in_use or attempt >= self._view.next_attempt_id:
            return False
        if lease.lease.metadata.is_rented:
            return True
        # A free machine matters only while it runs.  A provider of hosts cleans up by itself.
        was_missed = attempt < self._first_attempt and lease.identity not in self._inherited
        return was_missed and lease.state is LeaseState.LIVE and not self._has_hosts

    def _destroy(self, lease: ListedLease) -> float | None:
        """Ask to destroy the machine.  Return the seconds until the next call, or None if done."""
        provider = CheckedProvider(self._provider, self._kind, lease.identity, self._counts)
        if not provider.destroy_lease(lease.lease.handle):
            return DESTROY_AGAIN_S
        logger.warning("destroyed a machine that no node had: {}", describe_leftover(lease))
        with self._lock:
            del self._removing[lease.identity]
        return None

    def wait_before_request(self, identity: AttemptIdentity) -> Wait | None:
        """Return why no machine may be requested for this attempt yet, or None if one may."""
        with self._lock:
            if self.awaits_listing:
                return Wait(
                    f"a listing from provider {self._kind}, which may show an earlier machine of "
                    "this node; see the warning about that listing"
                )
            for stray, lease in self._removing.items():
                if stray.node == identity.node:
                    machine = lease.lease.lease_id
                    return Wait(
                        f"the removal of its earlier machine {machine}; if that fails, end the "
                        "machine at the provider"
                    )
        return None
