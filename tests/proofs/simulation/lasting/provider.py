"""Simulates free, queueing and paid providers, which tell the laws all that they see."""

from datetime import timedelta

from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.machines import NoRoom
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.memory_world import CallKind
from cluster_reconciler.messages import Room
from tests.kits.decider.listed_pools import Batch
from tests.kits.decider.renting import Renting
from tests.proofs.simulation.lasting.schedule import PAID, POLL_S, QUEUE


class Watched:
    """A mix-in that passes requests, machines and commands to the laws."""

    last_look = Room.UNKNOWN
    makes_duds = False
    flaw = None

    def watch(self, site, simulated):
        self.site = site
        self.slots = site.slots
        self.duds = set()
        """The attempts whose machines never boot."""
        self.endpoint_delay = timedelta(seconds=site.boot)
        self._simulated = simulated
        self._laws = simulated.laws
        start = self.lives.start

        def watched_start(session, context):
            before = len(self.lives.started)
            answer = start(session, context)
            if len(self.lives.started) > before:
                simulated.began(self, self.lives.started[-1])
            return answer

        self.lives.start = watched_start
        return self

    def start_bootstrap(self, session, context):
        super().start_bootstrap(session, context)
        self._simulated.connected(self, context.identity, session)

    def _create_machine(self, identity, spec):
        self._laws.asked(self.kind, identity)
        if self.kind != QUEUE and self.world.size >= self.slots:
            if self.site.sells_out:
                raise ProviderError("sold out")
            raise NoRoom("all slots are taken", retry_after=POLL_S)
        if self.makes_duds:
            self.duds.add(identity)
        created = super()._create_machine(identity, spec)
        self._laws.made(self.kind, identity)
        if self._simulated.loses_reply(identity):
            raise TimeoutError("no answer")
        return created

    def _is_reachable(self, lease):
        return lease.identity not in self.duds and super()._is_reachable(lease)

    def _run_with_faults(self, call, effect):
        if call.kind in (CallKind.STOP_COMMAND, CallKind.DESTROY_LEASE):
            self._laws.stops(self.kind, call.identity)
        answer = super()._run_with_faults(call, effect)
        if call.kind is CallKind.DESTROY_LEASE:
            self._laws.destroyed(call.identity)
        return answer


class Hosts(Watched, MemoryProvider):
    def room_for(self, identity, spec):
        if not self.site.is_blind:
            self.last_look = Room.FREE if self.world.size < self.slots else Room.FULL
        return self.last_look


class Cloud(Renting, Hosts):
    @property
    def prices(self):
        return (self.site.price,)

    def prepare_lease(self, identity, spec, price_max):
        self._laws.asked(self.kind, identity)
        return super().prepare_lease(identity, spec, price_max)


class Queue(Watched, Batch):
    def lookup_endpoint(self, identity, lease):
        answer = super().lookup_endpoint(identity, lease)
        if getattr(answer, "is_queued", False):
            return type(answer)(is_queued=True, wait=timedelta(seconds=POLL_S))
        return answer


def provider_at(site, now, simulated):
    if site.kind == QUEUE:
        return Queue(now, 0, QUEUE).watch(site, simulated)
    kind = Cloud if site.kind in PAID else Hosts
    return kind(kind=site.kind, now=now).watch(site, simulated)
