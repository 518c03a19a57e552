"""Deliberate slips in what the incremental reconciler keeps.  Each makes a kept decision stale.

`test_planning_stale_faults` shows which proof catches which, and `planted_faults` runs some of them.
"""

from collections.abc import Callable

from msgspec import Struct

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.decider import IncrementalReconciler, incremental
from cluster_reconciler.decider.limits import occupied_concurrency_limits, slot_limit

Put = Callable[[object, str, object], None]
"""Replaces an attribute: `setattr` for good, pytest's for one test."""


class StaleFault(Struct, frozen=True):
    """One slip."""

    place: str
    slip: str
    plant: Callable[[Put], None]


STALE_FAULTS = {}


def fault(name, place, slip):
    """Registers the function below it."""

    def register(plant):
        STALE_FAULTS[name] = StaleFault(place, slip, plant)
        return plant

    return register


def not_told(put, of):
    """The reconciler is not told of the changes for which `of(old, new)` is true."""
    before = Driver._store_node

    def deaf(self, node_id, node, allocated=False, cause=None):
        touch = self.planning.touch
        if of(self.state.nodes.get(node_id), node):
            self.planning.touch = lambda _node_id: None
        try:
            before(self, node_id, node, allocated, cause)
        finally:
            self.planning.touch = touch

    put(Driver, "_store_node", deaf)


@fault(
    "untold join", "driver.py, _store_node", "the reconciler is not told of a node that has joined"
)
def _(put):
    def joins(old, new):
        return old and new and old.record.swactor is None and new.record.swactor is not None

    not_told(put, joins)


def _next_moment_of(put, moments):
    def next_moment(node, now):
        return min((m for m in moments(node) if m is not None and m > now), default=None)

    put(incremental, "next_deadline", next_moment)


@fault(
    "backoff", "steps.py, next_deadline", "a kept decision is not made again when a backoff ends"
)
def _(put):
    _next_moment_of(put, lambda node: (node.retry.restart_at, node.cancel_deadline))


@fault("cancel deadline", "steps.py, next_deadline", "a kept decision outlives a cancel's deadline")
def _(put):
    _next_moment_of(put, lambda node: (node.retry.restart_at, node.retry.next_effect_at))


@fault("taken for done", "incremental.py, reconcile", "a planned node is not looked at again")
def _(put):
    before = IncrementalReconciler.reconcile

    def trusting(self, observed, desired, now):
        plan = before(self, observed, desired, now)
        self._open.clear()
        return plan

    put(IncrementalReconciler, "reconcile", trusting)


@fault(
    "place",
    "incremental.py, _count_occupied_slots",
    "an operation that is over still counts under the limit",
)
def _(put):
    before = IncrementalReconciler._count_occupied_slots

    def hoarding(self, node_id, node):
        if node is None or occupied_concurrency_limits(node):
            before(self, node_id, node)

    put(IncrementalReconciler, "_count_occupied_slots", hoarding)


@fault("overdue", "incremental.py, reconcile", "a passed deadline loses its alarm unjudged")
def _(put):
    before = IncrementalReconciler.reconcile

    def forgetful(self, observed, desired, now):
        while (alarm := self._alarms.smallest_key()) is not None and alarm <= now:
            self._alarms.take()
        return before(self, observed, desired, now)

    put(IncrementalReconciler, "reconcile", forgetful)


@fault(
    "spec", "incremental.py, _invalidate_changed", "another spec for the same node is not noticed"
)
def _(put):
    before = IncrementalReconciler._invalidate_changed

    def coarse(self, observed, desired):
        same = self._desired is not None and self._desired.nodes.keys() == desired.nodes.keys()
        if same and observed.nodes is self._nodes:
            self._desired = desired
        before(self, observed, desired)

    put(IncrementalReconciler, "_invalidate_changed", coarse)


@fault(
    "stale entry",
    "incremental.py, _NodeHeap.smallest_key",
    "an entry of a changed node is still used",
)
def _(put):
    def smallest_key(self):
        return self._entries[0][0] if self._entries else None

    put(incremental._NodeHeap, "smallest_key", smallest_key)


@fault("limit", "incremental.py, reconcile", "a provider's first limit is used for ever")
def _(put):
    known = {}

    def remembered(gate, desired, next_attempt):
        if desired.shape.generation == 1:
            known.clear()
        return known.setdefault(gate, slot_limit(gate, desired, next_attempt))

    put(incremental, "slot_limit", remembered)
