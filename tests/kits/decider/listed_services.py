"""A stepped cluster whose service lists providers: a lab, a scheduler and two clouds."""

from collections import Counter
from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import NO_JITTER, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.machines import NoRoom
from cluster_reconciler.messages import NEXT_GENERATION, Room
from cluster_reconciler.messages.group import ListedProvider
from tests.kits.decider.lives_kit import World, service
from tests.kits.decider.queueing import Scheduler
from tests.kits.decider.renting import Renting

MINUTE = 60
HOUR = 3600
RETRY = replace(
    NO_JITTER, endpoint_probe_interval=timedelta(seconds=30), endpoint_timeout=timedelta(minutes=15)
)


class Hosts(MemoryProvider):
    slots = 99
    asks_again_s = 60

    def room_for(self, identity, spec):
        return Room.FREE if self.world.size < self.slots else Room.FULL

    def create_lease(self, identity, spec):
        if self.world.size >= self.slots:
            raise NoRoom("all slots are taken", retry_after=self.asks_again_s)
        return super().create_lease(identity, spec)


class Cloud(Renting, Hosts):
    pass


def entry(provider, parallel=None, wait=0, stay=None, failover=False):
    keys = {"parallel": parallel, "wait": timedelta(seconds=wait), "failover": failover}
    return provider, keys | {"stay": stay and timedelta(seconds=stay)}


def workers(count, *entries, **keys):
    group = service(count=count, **keys)
    rows = [entry(row) if isinstance(row, str) else row for row in entries]
    providers = tuple(ListedProvider(name, group.shape, group.boot, **own) for name, own in rows)
    return replace(group, provider=providers[0].provider, providers=providers)


class Workers(World):
    """Nothing happens before the first `run`.  `slots` gives the size of each limited provider."""

    def __init__(self, *groups, budget=None, boot_s=0, membership="nodes", retry=RETRY, **slots):
        def providers(now):
            clouds = (Cloud(kind=kind, now=now) for kind in ("spot", "demand"))
            return [Hosts(kind="lab", now=now), Scheduler(now, 0, "batch"), *clouds]

        self._budget = budget
        first = replace(shape(*groups), budget=budget)
        SteppingWorld.__init__(self, first, retry=retry, providers=providers, membership=membership)
        self.at = {provider.kind: provider for provider in self.providers}
        self.cluster._driver.policies.budget.paid.update(("spot", "demand"))
        for cloud in self.at["spot"], self.at["demand"]:
            cloud.endpoint_delay = timedelta(seconds=boot_s)
        for kind, count in slots.items():
            self.at[kind].slots = count

    def change(self, *groups, budget=None):
        self._budget = budget or self._budget
        new = shape(*groups, generation=NEXT_GENERATION)
        self.cluster.update_desired(replace(new, budget=self._budget))
        self.settle()

    def on(self, provider):
        """The ready nodes there."""
        here = (name for name in self.ready if self.node(name).record.desired.provider == provider)
        return sorted(here)

    @property
    def places(self):
        """How many ready nodes each provider has."""
        return Counter(self.node(name).record.desired.provider for name in self.ready)

    def vanish(self, provider, count=None):
        """Take machines away, and let their nodes be reported as lost."""
        for machine in [*self.at[provider].world.leases][:count]:
            self.at[provider].remove(machine.identity)
            self.lose(machine.identity.node)
        self.settle()

    def fewest_ready(self, seconds):
        """Run for so long, and return the fewest nodes that were ready in between."""
        counts = []
        end = self.now + timedelta(seconds=seconds)
        self.after(seconds, lambda: None)
        self.run_until(lambda: counts.append(len(self.ready)) or self.now >= end, seconds)
        return min(counts)

    def entry_status(self, provider):
        return next(one for one in self.status().entries if one.provider == provider)

    @property
    def rentals(self):
        return len(self.at["spot"].ledger) + len(self.at["demand"].ledger)

    @property
    def cost(self):
        return self.at["spot"].cost + self.at["demand"].cost


def running(spec, **keys):
    world = Workers(spec, **keys)
    world.run_until(lambda: world.cluster.converged, HOUR)
    return world


def until_whole(world):
    return world.run_until(lambda: world.cluster.converged, 2 * HOUR)


def crashes_after(seconds, world, provider, applies=lambda _node: True):
    """Make each command that starts there from now on exit with 1.  Return those that have."""
    crashed = []
    provider = world.at[provider]
    start = provider.lives.start

    def start_and_crash(session, context):
        known = len(provider.lives.started)
        answer = start(session, context)
        if len(provider.lives.started) > known:
            life = provider.lives.started[-1]
            world.after(seconds, lambda: crash(life))
        return answer

    def crash(life):
        if life in provider.lives.running and applies(life.identity.node):
            provider.exit(life.identity, 1)
            crashed.append(life)

    provider.lives.start = start_and_crash
    return crashed
