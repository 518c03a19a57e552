"""A stepped cluster whose job lists providers and reuses machines.  Commands end by themselves."""

from collections import Counter
from datetime import timedelta
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import NO_JITTER, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.machines import NoRoom
from cluster_reconciler.messages import NEXT_GENERATION, Room
from tests.kits.decider.lives_kit import World
from tests.kits.decider.queueing import Scheduler
from tests.kits.decider.renting import Renting
from tests.kits.decider.several_providers import sweep

PAID = "spot", "demand"
RETRY = replace(
    NO_JITTER, endpoint_probe_interval=timedelta(seconds=10), endpoint_timeout=timedelta(minutes=10)
)


def machines_at(provider):
    return [lease for lease in provider.world.leases if lease.machine is None]


class Hosts(MemoryProvider):
    slots = 99

    def room_for(self, identity, spec):
        return Room.FREE if len(machines_at(self)) < self.slots else Room.FULL

    def create_lease(self, identity, spec):
        if len(machines_at(self)) >= self.slots:
            raise NoRoom("all slots are taken", retry_after=20)
        return super().create_lease(identity, spec)


class Cloud(Renting, Hosts):
    pass


class Batch(Scheduler):
    """Queues only machines, and not the tasks that take turns on them."""

    def lookup_endpoint(self, identity, lease):
        base = MemoryProvider if identity in self._lent else Scheduler
        return base.lookup_endpoint(self, identity, lease)

    def _build_lease_created(self, lease):
        base = MemoryProvider if lease.machine else Scheduler
        return base._build_lease_created(self, lease)


def reusing(count, *entries, setup="install", **keys):
    """A sweep with `reuse`.  As a local kind does, `desk` ignores that key, and it has no setup."""

    def on_its_provider(alone):
        if alone.provider != "desk":
            return alone
        lifecycle = replace(alone.boot.lifecycle, reuse=False, setup="")
        return replace(alone, boot=replace(alone.boot, lifecycle=lifecycle))

    group = sweep(count, *entries, **{"reuse": True, "setup": setup, **keys})
    return group.changed_on_each_provider(on_its_provider)


class Pools(World):
    """`work`, `setup` and a rental's `boot` are in seconds.  `slots` limits a provider's machines."""

    def __init__(self, *groups, work=100, setup=10, boot=0, budget=None, **slots):
        def providers(now):
            return [
                *(Hosts(kind=kind, now=now) for kind in ("desk", "lab")),
                Batch(now, 0, "batch"),
                *(Cloud(kind=kind, now=now) for kind in PAID),
            ]

        self.budget = budget
        self.work = work
        self.setup = setup
        self.bad_commands = set()
        self.bad_setups = set()
        self.done = []
        """The node and the provider of each command that has succeeded."""
        first = replace(shape(*groups), budget=budget)
        SteppingWorld.__init__(self, first, retry=RETRY, providers=providers)
        self.began_at = self.now
        self.at = {provider.kind: provider for provider in self.providers}
        self.cluster._driver.policies.budget.paid.update(PAID)
        for kind in PAID:
            self.at[kind].endpoint_delay = timedelta(seconds=boot)
        for kind, count in slots.items():
            self.at[kind].slots = count
        for provider in self.providers:
            provider.lives.start = partial(self._start, provider, provider.lives.start)

    def _start(self, provider, start, session, context):
        before = len(provider.lives.started)
        answer = start(session, context)
        if len(provider.lives.started) > before:
            is_setup = session.life.is_setup
            fails = provider.kind in (self.bad_setups if is_setup else self.bad_commands)
            seconds = self.setup if is_setup else self.work
            end = partial(self._end, provider, provider.lives.started[-1], int(fails))
            self.after(2 if fails else seconds, end)
        return answer

    def _end(self, provider, life, code):
        has_ended = life in provider.lives.running and provider.exit(life.identity, code)
        if has_ended and not (code or life.session.life.is_setup):
            self.done.append((life.identity.node, provider.kind))

    def edited(self, *groups):
        return replace(shape(*groups, generation=NEXT_GENERATION), budget=self.budget)

    def change(self, *groups, restart=True):
        self.cluster.update_desired(self.edited(*groups), restart=restart)
        self.settle()

    def finish(self, within=6000):
        """Run until the jobs have ended, and return how many tasks each provider has done."""
        driver = self.cluster._driver
        self.settle()
        self.run_until(lambda: driver.planning.have_finished(driver.state, driver.desired), within)
        return Counter(kind for _, kind in self.done)

    def machines(self, kind):
        return sorted(lease.identity.node for lease in machines_at(self.at[kind]))

    def on(self, kind):
        """The tasks whose commands run there."""
        lives = (life for life in self.at[kind].lives.running if not life.session.life.is_setup)
        return sorted(life.identity.node for life in lives)

    def setups(self, kind):
        lives = (life for life in self.at[kind].lives.started if life.session.life.is_setup)
        return [life.session.boot.start_swactor_command for life in lives]

    def entry(self, kind):
        return next(entry for entry in self.status().entries if entry.provider == kind)

    @property
    def rentals(self):
        return sum(len(self.at[kind].ledger) for kind in PAID)

    @property
    def seconds(self):
        return (self.now - self.began_at).total_seconds()
