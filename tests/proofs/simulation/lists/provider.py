"""Simulates free, queueing and paid providers, which tell the laws all that they see."""

from datetime import timedelta
from functools import partial

from cluster_reconciler import messages as msg
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.memory_world import CallKind
from cluster_reconciler.messages.money import IS_FREE
from tests.kits.decider.renting import Renting
from tests.proofs.simulation.jobs.provider import WatchedLives
from tests.proofs.simulation.lists.schedule import POLL, PRICE, Flaw, Refusal, Role, Sight
from tests.proofs.simulation.provider import SimulatedProvider

CALL_FAULTS = dict.fromkeys(CallKind, ()) | {
    CallKind.CREATE_LEASE: ("refused", "reply lost", "effect late", "executor dies after"),
    CallKind.FIND_LEASE: ("refused",),
    CallKind.LOOKUP_ENDPOINT: ("refused",),
    CallKind.START_BOOTSTRAP: ("reply lost",),
}
HANG_S = 150.0
"""How long a create hangs, which is beyond its timeout."""


class FreeProvider(SimulatedProvider):
    def __init__(self, site, now, world):
        super().__init__(site, now, world)
        self.site = site
        self.room = site.capacity
        self.capacity = None
        self.off_until = now() + timedelta(days=365 if site.flaw is Flaw.OFF else 0)
        self.has_late_room = False
        """Whether its room has come only after the tasks that fail over had stopped waiting."""
        self.is_used = False
        """Whether it has ever been asked for a machine while it was on."""
        self.lives = WatchedLives(now, self.world, world)
        self._simulated = world
        self._laws = world.laws

    @property
    def is_off(self):
        return self._now() < self.off_until

    @property
    def has_room(self):
        return self.world.size < self.room

    def resize(self, room):
        """Change how many machines it gives.  Those that exist stay."""
        self.room = room

    def room_for(self, identity, spec):
        room = self._shown_room()
        self._laws.queues.looked(spec.group_id, self, msg.Room.FULL if self.is_off else room)
        if self.is_off and room is not msg.Room.UNKNOWN:
            raise ProviderError("it is switched off", is_away=True)
        return room

    def _shown_room(self):
        if self.site.sight is Sight.BLIND:
            return msg.Room.UNKNOWN
        if self.has_room or self.site.sight is Sight.BOASTS:
            return msg.Room.FREE
        return msg.Room.FULL

    def prepare_lease(self, identity, spec, price_max):
        stay = self._laws.asked(self, identity, spec)
        self.is_used |= not self.is_off
        if self.has_room or self.is_off or self.site.role is Role.QUEUE:
            return None
        stay.was_refused |= self.site.refusal is not Refusal.PUTS_OFF
        if self.site.refusal is Refusal.FAILS:
            raise ProviderError("sold out")
        return msg.CreateDeferred(POLL, is_full=self.site.refusal is Refusal.SAYS_FULL)

    def _create_machine(self, identity, spec):
        if self.site.flaw is Flaw.CREATES_FAIL:
            raise ProviderError("no such image")
        if self.site.flaw is Flaw.CREATES_HANG and self._simulated.can_pause():
            self._simulated.pause(HANG_S)
        if self.site.flaw in (Flaw.CREATES_HANG, Flaw.CREATES_UNKNOWN):
            raise TimeoutError("no answer")
        created = super()._create_machine(identity, spec)
        self._laws.leased(identity)
        return created

    def _run_with_faults(self, call, effect):
        if call.kind is CallKind.DESTROY_LEASE:
            self._laws.cancels(call.identity)
        try:
            if self.is_off:
                raise ProviderError("it is switched off", is_away=True)
            answer = super()._run_with_faults(call, partial(self._answer, call, effect))
        except BaseException:
            self._laws.call_failed(call)
            raise
        if getattr(answer, "endpoint", None) or self._is_order(answer):
            self._laws.gave_machine(call.identity)
        return answer

    def _is_order(self, answer):
        return self.site.role is Role.PAID and isinstance(answer, msg.LeaseCreated)

    def _answer(self, call, effect):
        is_gone = not self.world.leases_of(call.identity)
        match call.kind:
            case CallKind.DESTROY_LEASE:
                self._laws.destroyed(call.identity)
            case CallKind.STOP_COMMAND if is_gone:
                return None
            case CallKind.FETCH_OUTPUTS if is_gone:
                return msg.NotFetched("its machine is gone")
            case CallKind.FETCH_OUTPUTS:
                return self._laws.fetched(call.identity, call.argument)
        return effect()


class QueueProvider(FreeProvider):
    """Accepts every job, and gives its machines to those that have waited longest."""

    def __init__(self, site, now, world):
        super().__init__(site, now, world)
        self._placed = set()

    def resize(self, room):
        self._place()
        super().resize(room)

    def _place(self):
        self._placed &= self.world.live
        for lease in sorted(self.world.leases, key=lambda lease: lease.created_at):
            if len(self._placed) < self.room:
                self._placed.add(lease.identity)

    def _is_reachable(self, lease):
        self._place()
        return lease.identity in self._placed

    def _build_lease_created(self, lease):
        lease.facts.provider_metadata[IS_FREE] = "true"
        return msg.LeaseCreated(lease.facts)

    def lookup_endpoint(self, identity, lease):
        answer = super().lookup_endpoint(identity, lease)
        return msg.EndpointLookup(is_queued=True) if answer == msg.EndpointLookup() else answer


class PaidProvider(Renting, FreeProvider):
    prices = (PRICE,)

    def prepare_lease(self, identity, spec, price_max):
        sold_out = FreeProvider.prepare_lease(self, identity, spec, price_max)
        return sold_out or super().prepare_lease(identity, spec, price_max)

    def list_offers(self, shape):
        return ()


def provider_at(site, now, world):
    types = {Role.FREE: FreeProvider, Role.QUEUE: QueueProvider, Role.PAID: PaidProvider}
    return types[site.role](site, now, world)
