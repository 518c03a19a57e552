"""Asks a provider whether the machines of lost nodes are really gone.

A machine is confirmed gone if all of these hold:

- A listing that has other machines lacks it.  An empty listing confirms nothing.  If it is true,
  the first replacement soon appears in the next ones.
- Its node had become ready at least `settle_time` before that listing was requested.
- Its node is silent.
- A later `find_lease` finds nothing.

`decider/limits.py` decides what follows from that.
"""

import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from datetime import datetime

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.runtime.monitors.leases import REPORT_EVERY
from cluster_reconciler.decider import later
from cluster_reconciler.decider.state import needs_repair
from cluster_reconciler.executors.operations.call_counts import CallCounts
from cluster_reconciler.executors.operations.checked_provider import CallFailed, CheckedProvider
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import AttemptIdentity, MachineGone, NodeObservation, ProviderKind
from cluster_reconciler.messages.ids import attempt_identity


class LostMachineCheck:
    """Reports `MachineGone` for one provider's lost nodes that wait for their repair."""

    def __init__(
        self,
        provider: Provider,
        view: Callable[[], DriverView],
        counts: CallCounts,
        *,
        is_alive: Callable[[AttemptIdentity], bool],
        report: Callable[[AttemptIdentity, NodeObservation], None],
    ) -> None:
        self._provider, self._view, self._counts = provider, view, counts
        self._is_alive, self._report = is_alive, report
        self._kind, self._settle_time = ProviderKind(provider.kind), provider.settle_time
        self._listings, self._is_stopped = 0, False
        self._next_lookup: dict[AttemptIdentity, int] = {}
        """The number of the listing after which an attempt may be looked up again."""
        self._changed = threading.Condition()
        self._lookups: set[AttemptIdentity] = set()
        self._operations: list[AttemptIdentity] = []

    def confirm_losses(self, asked_at: datetime, listed: Collection[AttemptIdentity]) -> None:
        """Look up the lost machines that are absent from a listing, requested at `asked_at`."""
        if not listed:
            return
        unlisted = [identity for identity in self._lost_nodes(asked_at) if identity not in listed]
        self._listings += 1
        self._next_lookup = due = {i: self._next_lookup.get(i, 0) for i in unlisted}
        for identity in unlisted:
            if due[identity] > self._listings or self._is_alive(identity):
                continue
            try:
                is_gone = self._finds_nothing(identity, due)
            except CallFailed:
                # Leave the other machines to the next listing, because the provider may be
                # throttling us.  Their repairs go on meanwhile, within `repair_share`.
                return
            if is_gone:
                self._report(identity, MachineGone())

    def _lost_nodes(self, asked_at: datetime) -> Iterator[AttemptIdentity]:
        """Yield the unconfirmed losses whose machines a listing at `asked_at` would have shown."""
        for name, node in self._view().nodes().items():
            if node.ready_at is None or not needs_repair(node) or node.is_loss_confirmed:
                continue
            has_settled = later(node.ready_at, self._settle_time) <= asked_at
            if has_settled and node.record.desired.provider == self._kind:
                yield attempt_identity(node.record.run_id, name, node.attempt)

    def _finds_nothing(self, identity: AttemptIdentity, due: dict[AttemptIdentity, int]) -> bool:
        """Look the machine up, unless its attempt is making a call.  Raises CallFailed."""
        with self._changed:
            if self._is_stopped or identity in self._lookups or identity in self._operations:
                return False
            self._lookups.add(identity)
        due[identity] = self._listings + REPORT_EVERY
        try:
            provider = CheckedProvider(self._provider, self._kind, identity, self._counts)
            return provider.find_lease() is None
        finally:
            with self._changed:
                self._lookups.remove(identity)
                self._changed.notify_all()

    @contextmanager
    def exclude_lookups(self, identity: AttemptIdentity) -> Iterator[None]:
        """Surround an operation, because a provider may rely on one call at a time per attempt."""
        with self._changed:
            # Let a second operation through.  It overtakes a hung one, which its provider allows.
            overtakes = identity in self._lookups and identity in self._operations
            self._operations.append(identity)
            self._changed.wait_for(lambda: overtakes or identity not in self._lookups)
        try:
            yield
        finally:
            with self._changed:
                self._operations.remove(identity)

    def stop(self) -> None:
        """Begin no further lookup."""
        self._is_stopped = True
