"""Asks a provider whether the machines of lost nodes are really gone.

A machine is confirmed gone if all of these hold:

- A listing that has other machines lacks it.  An empty listing confirms nothing.  If it is true,
  the first replacement soon appears in the next ones.
- Its node had become ready at least `settle_time` before that listing was requested.
- Its node is silent.
- A later `find_lease` finds nothing.

`decider/limits.py` decides what follows from that.  The lookups only save time, so one that hangs
must hold up neither the listings nor its node's cleanup.
"""

import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import datetime

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.runtime.monitors.leases import REPORT_EVERY
from cluster_reconciler.decider.limits import awaits_confirmation
from cluster_reconciler.decider.state import needs_repair
from cluster_reconciler.executors.operations.call_counts import CallCounts
from cluster_reconciler.executors.operations.checked_provider import CallFailed, CheckedProvider
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.support.background import NO_LIMIT, BackgroundRunner, WorkQueue
from cluster_reconciler.messages import AttemptIdentity, MachineGone, NodeObservation, ProviderKind
from cluster_reconciler.messages.ids import attempt_identity

LOOKUP_WAIT_S = 20.0
"""The seconds for which an operation waits for its attempt's lookup, before it runs beside it."""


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
        self._submit: Callable[[list[AttemptIdentity]], None] = self._look_up
        self._deadline: AbstractContextManager[object] = nullcontext()
        self._next_lookup: dict[AttemptIdentity, int] = {}
        """The number of the listing after which an attempt may be looked up again."""
        self._changed = threading.Condition()
        self._lookup: AttemptIdentity | None = None
        """The attempt whose machine is being looked up, unless the lookup is awaited no longer."""
        self._operations: list[AttemptIdentity] = []

    def start(self, background: BackgroundRunner) -> None:
        """Make the lookups on a thread of their own.  Without this, `confirm_losses` makes them."""
        name = f"the lookup of lost machines at provider {self._kind}"
        self._deadline = background.timed(
            name, advice="until it ends, `repair_share` paces repairs"
        )
        self._submit = WorkQueue[list[AttemptIdentity]](
            background,
            name,
            # Of the listings that have queued up, only the latest matters.
            lambda batch: self._look_up(batch[-1]),
            thread=f"lost-machines-{self._kind}",
            limit_s=NO_LIMIT,
        ).put

    def confirm_losses(self, asked_at: datetime, listed: Collection[AttemptIdentity]) -> None:
        """Look up the lost machines that are absent from a listing, requested at `asked_at`."""
        if listed and (unlisted := [i for i in self._lost_nodes(asked_at) if i not in listed]):
            self._submit(unlisted)

    def _look_up(self, unlisted: list[AttemptIdentity]) -> None:
        """Report those of these machines that a lookup does not find either."""
        self._listings += 1
        self._next_lookup = {i: self._next_lookup.get(i, 0) for i in unlisted}
        for identity in unlisted:
            if self._next_lookup[identity] > self._listings or self._is_alive(identity):
                continue
            try:
                is_gone = self._finds_nothing(identity)
            except CallFailed:
                # Leave the other machines to the next listing, because the provider may be
                # throttling us.  Their repairs go on meanwhile, within `repair_share`.
                return
            if is_gone:
                self._report(identity, MachineGone())

    def _lost_nodes(self, asked_at: datetime) -> Iterator[AttemptIdentity]:
        """Yield the unconfirmed losses whose machines a listing at `asked_at` would have shown."""
        view = self._view()
        for name, node in view.nodes().items():
            is_here = node.record.desired.provider == self._kind
            if is_here and awaits_confirmation(
                node, view.desired.shape, asked_at, self._settle_time
            ):
                yield attempt_identity(node.record.run_id, name, node.attempt)

    def _finds_nothing(self, identity: AttemptIdentity) -> bool:
        """Look the machine up, unless its repair has begun meanwhile.  Raises CallFailed."""
        with self._changed:
            node = self._view().node(identity.node)
            waits = node is not None and node.attempt == identity.attempt and needs_repair(node)
            if self._is_stopped or not waits or identity in self._operations:
                return False
            self._lookup = identity
        self._next_lookup[identity] = self._listings + REPORT_EVERY
        try:
            with self._deadline:
                provider = CheckedProvider(self._provider, self._kind, identity, self._counts)
                return provider.find_lease() is None
        finally:
            with self._changed:
                self._lookup = None
                self._changed.notify_all()

    @contextmanager
    def exclude_lookups(self, identity: AttemptIdentity) -> Iterator[None]:
        """Surround an operation, because a provider may rely on one call at a time per attempt."""
        with self._changed:
            self._operations.append(identity)
            if not self._changed.wait_for(lambda: self._lookup != identity, LOOKUP_WAIT_S):
                self._lookup = None
        try:
            yield
        finally:
            with self._changed:
                self._operations.remove(identity)

    def stop(self) -> None:
        """Begin no further lookup."""
        self._is_stopped = True
