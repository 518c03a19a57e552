"""A stepped cluster on a few hosts with one slot each, where jobs end by themselves."""

from collections import Counter
from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.messages import EndpointLookup, HostEndpoint
from cluster_reconciler.messages.money import IS_FREE
from tests.kits.decider.lives_kit import World


class Rack(MemoryProvider):
    """A node gets the first free host.  With `queues` it gets its lease at once, and its host
    later, but avoids only what was known at its order, as at a scheduler."""

    def __init__(self, now, hosts, queues):
        super().__init__(now=now)
        self.hosts, self.queues, self.placed, self.asked = hosts, queues, {}, {}
        self.avoided = lambda _node: frozenset()

    def _place(self, identity):
        if identity not in self.placed:
            taken = {host for one, host in self.placed.items() if one in self.world.live}
            fitting = [one for one in self.hosts if one not in self.asked[identity]] or self.hosts
            if free := [one for one in fitting if one not in taken]:
                self.placed[identity] = free[0]
        return self.placed.get(identity)

    def create_lease(self, identity, spec):
        self.asked[identity] = self.avoided(identity.node)
        if not (self.queues or self._place(identity)):
            raise Throttled("no host is free", retry_after=5)
        return super().create_lease(identity, spec)

    def _build_lease_created(self, lease):
        lease.facts.provider_metadata[IS_FREE] = "true"
        return replace(super()._build_lease_created(lease), endpoint=None)

    def lookup_endpoint(self, identity, lease):
        if place := self._lent.get(identity):
            machine = replace(identity, node=place.node, attempt=place.attempt)
            self.placed[identity] = self.placed[machine]
            self.world.enter(identity, place)
        if identity not in self.world.live:
            return super().lookup_endpoint(identity, lease)
        if (host := self._place(identity)) is None:
            return EndpointLookup(is_queued=True, wait=timedelta(seconds=5))
        return EndpointLookup(HostEndpoint(host, hardware=host))


class Fleet(World):
    """`fails(index, host)`: whether a command exits with 1 at once.  Others take `seconds`."""

    unfit = ""
    """The hosts on which the setup of a pool fails."""

    def __init__(self, *groups, fails, hosts="abc", seconds=10, queues=False):
        self.fails, self.seconds, self._since = fails, seconds, {}
        super().__init__(*groups, providers=lambda now: [Rack(now, hosts, queues)])
        self.provider.avoided = self._avoided

    def _avoided(self, node):
        driver = self.cluster._driver
        return driver.policies.hosts.hosts_to_avoid(driver.state.nodes[node], driver.state)

    def work(self, until=None):
        """Until all jobs have ended, or else `until()`."""
        for _ in range(2000):
            for life in [*self.provider.lives.running]:
                if until and until():
                    return
                node, host = life.identity.node, self.provider.placed[life.identity]
                since = self._since.setdefault((node, life.session.life.number), self.now)
                if ".pool" in node:
                    self.exit(node, code=int(host in self.unfit))
                elif self.fails(int(node.rpartition("-")[2]), host):
                    self.exit(node, code=1)
                elif self.now - since >= timedelta(seconds=self.seconds):
                    self.exit(node)
            if until() if until else not self.provider.world.live and self.has_ended:
                return
            self.run(5)
        raise AssertionError(f"it does not end: {self.states}")

    @property
    def has_ended(self):
        return {*self.states.values()} <= {"succeeded", "failed", "stopped"}

    @property
    def results(self):
        return Counter(self.states.values())

    def starts(self, node):
        """The host of each start."""
        lives = (life for life in self.provider.lives.started if life.identity.node == node)
        return "".join(self.provider.placed[life.identity] for life in lives)

    def jobs_on(self, host):
        started = (life.identity for life in self.provider.lives.started)
        return {one.node for one in started if self.provider.placed[one] == host}
