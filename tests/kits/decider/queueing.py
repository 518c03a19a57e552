"""A stepped cluster on a scheduler: it takes every order, and serves them in turn."""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import NO_JITTER
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.messages import EndpointLookup, FetchOutputs, Room
from cluster_reconciler.messages.money import IS_FREE
from tests.kits.decider.lives_kit import World

SLOW_RETRIES = replace(
    NO_JITTER, max_delay=timedelta(seconds=120), initial_delay=timedelta(seconds=10)
)


class Scheduler(MemoryProvider):
    def __init__(self, now, slots, kind="memory"):
        super().__init__(kind=kind, now=now)
        self.slots, self.pulling, self.first, self._order = slots, set(), [], []
        """`first`: nodes whose first order goes before the others."""
        self.queue_time = timedelta(0)
        """How long each order waits in any case, as behind other users' jobs."""
        self._ordered_at = {}

    @property
    def placed(self):
        live = [one for one in self._order if one in self.world.live]
        due = [one for one in live if self._ordered_at[one] + self.queue_time <= self._now()]
        return due[: self.slots]

    def room_for(self, identity, spec):
        return Room.UNKNOWN

    def _build_lease_created(self, lease):
        lease.facts.provider_metadata[IS_FREE] = "true"
        self._ordered_at.setdefault(lease.identity, self._now())
        if lease.identity.node in self.first:
            self.first.remove(lease.identity.node)
            self._order.insert(0, lease.identity)
        elif lease.identity not in self._order:
            self._order.append(lease.identity)
        return replace(super()._build_lease_created(lease), endpoint=None)

    def lookup_endpoint(self, identity, lease):
        is_placed = identity in self.placed
        if identity in self.world.live and (identity.node in self.pulling or not is_placed):
            return EndpointLookup(is_queued=True, is_placed=is_placed, wait=timedelta(seconds=20))
        return super().lookup_endpoint(identity, lease)


class Queue(World):
    def __init__(self, *groups, slots, first=()):
        def providers(now):
            scheduler = Scheduler(now, slots)
            scheduler.first += first
            return [scheduler]

        self.fetches = {}
        super().__init__(*groups, providers=providers, retry=SLOW_RETRIES)

    def submit(self, effect):
        if type(effect.command) is FetchOutputs:
            self.fetches[effect.node] = effect.command.paths
        return super().submit(effect)

    @property
    def placed(self):
        return {one.node for one in self.provider.placed}
