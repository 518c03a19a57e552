"""A stepped cluster whose job lists providers: some with slots, two schedulers and a cloud."""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import NO_JITTER, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.machines import NoRoom
from cluster_reconciler.messages import Room
from cluster_reconciler.messages.group import ListedProvider
from tests.kits.decider.lives_kit import World, job
from tests.kits.decider.queueing import Scheduler
from tests.kits.decider.renting import RentingProvider


class Slots(MemoryProvider):
    slots = 0

    def room_for(self, identity, spec):
        return Room.FREE if self.world.size < self.slots else Room.FULL

    def create_lease(self, identity, spec):
        if self.world.size >= self.slots:
            raise NoRoom("all slots are taken", retry_after=10)
        return super().create_lease(identity, spec)


def entry(provider, parallel=None, wait=0, failover=False):
    return provider, {"parallel": parallel, "wait": timedelta(seconds=wait), "failover": failover}


def sweep(count, *entries, **keys):
    group = job(count=count, **keys)
    rows = [entry(row) if isinstance(row, str) else row for row in entries]
    providers = tuple(ListedProvider(name, group.shape, group.boot, **own) for name, own in rows)
    return replace(group, provider=providers[0].provider, providers=providers)


class Several(World):
    """Nothing happens before the first `run`.  `slots` gives the size of each free provider."""

    def __init__(self, *groups, budget=None, limits=None, **slots):
        def providers(now):
            return [
                MemoryProvider(now=now),
                *(Slots(kind=kind, now=now) for kind in ("desk", "lab")),
                *(Scheduler(now, 0, kind) for kind in ("batch", "grid")),
                *(RentingProvider(kind=kind, now=now) for kind in ("spot", "demand")),
            ]

        first = replace(shape(*groups), budget=budget, limits=limits or {}, code={"g": "first"})
        SteppingWorld.__init__(self, first, retry=NO_JITTER, providers=providers)
        self.at = {provider.kind: provider for provider in self.providers}
        self.cluster._driver.policies.budget.paid.update(("spot", "demand"))
        for kind, count in slots.items():
            self.at[kind].slots = count

    def on(self, provider):
        """The tasks whose command or setup runs there."""
        return sorted(life.identity.node for life in self.at[provider].lives.running)

    def exit(self, *nodes, code=0):
        for node in nodes:
            self.end_command(node, code)
        self.run(10)

    def work(self, broken=(), rounds=60):
        """Ends all commands until the run is over.  They fail on the `broken` providers."""
        for _ in range(rounds):
            self.run(20)
            if {*self.states.values()} <= {"succeeded", "failed", "skipped"}:
                return
            for kind in self.at:
                for node in self.on(kind):
                    self.end_command(node, int(kind in broken))

    @property
    def backlog(self):
        return self.cluster.state.backlogs["g"]

    @property
    def entries(self):
        return [str(state.availability) for state in self.backlog.entries.values()]
