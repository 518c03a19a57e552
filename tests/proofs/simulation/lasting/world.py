"""Runs the real driver, executors and store for one group that lists providers."""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.messages import NEXT_GENERATION
from tests.kits.decider.listed_pools import machines_at
from tests.kits.decider.lives_kit import World
from tests.proofs.simulation.faults import Chance, Faults
from tests.proofs.simulation.lasting.provider import provider_at
from tests.proofs.simulation.lasting.schedule import PAID, POLL_S
from tests.proofs.simulation.liveness import Found

MESSAGES_MAX = 15_000


class LastingWorld(World):
    """A subclass has `laws_type`, `group`, `began`, `report_lost` and `show`."""

    host_judges = False
    is_down = False
    code = None
    """The first snapshot of the group's code, as in `ClusterShape.code`."""
    versions = None

    def __init__(self, life, keep=None, *, plans_alone=False):
        """`keep`: only faults of these names.  `plans_alone`: the invariants are off."""
        self.life = life
        self.chance = Chance(life.seed)
        self.faults = Faults(self.chance, keep)
        self.laws = self.laws_type(self)
        self.rows = life.rows
        self.command = "run"
        self.edited_at = -1.0
        self._plans_alone = plans_alone
        first = replace(shape(self.group(life.count)), budget=life.budget)
        SteppingWorld.__init__(
            self,
            replace(first, code=self.code or {}, versions=self.versions or {}),
            retry=life.retry,
            providers=lambda now: [provider_at(site, now, self) for site in life.providers],
            membership="host" if self.host_judges else "nodes",
        )
        self.at = {provider.kind: provider for provider in self.providers}
        self._prepare(self.cluster._driver)
        self.cluster.after_message = self._handled
        self.laws.edited()

    def _handled(self, _message):
        """Look at the driver within its step, out of which only an InvariantBroken gets."""
        self.laws.handled()
        self.laws.require(self.cluster.handled < MESSAGES_MAX, "the driver spins")
        if self.laws.broken:
            raise InvariantBroken(self.laws.broken[0])

    def _prepare(self, driver):
        driver.policies.budget.paid.update(self.at.keys() & PAID)
        if self._plans_alone:
            driver._guard = None
        return driver

    def new_driver(self, shape, retry, first_attempt):
        options = {"check_invariants": True, "host_judges": self.host_judges}
        return self._prepare(Driver(shape, retry, first_attempt=first_attempt, **options))

    def connected(self, provider, identity, session):
        """Note that the reconciler has started a node, or has attached to it after a takeover."""

    def check(self):
        if not self._plans_alone:
            super().check()

    def settle(self):
        super().settle()
        self.laws.at_rest()
        assert not self.laws.broken, self.laws.broken[0]

    def close(self):
        super().close()
        self.faults.counts.update(+self.laws.seen)

    # -- what there is ----------------------------------------------------------------------------

    @property
    def is_over(self):
        """Return whether the budget has ended the run."""
        return self.cluster._driver.draining

    @property
    def count(self):
        return sum(group.count for group in self.cluster.desired.groups)

    @property
    def cost(self):
        return sum(self.at[kind].cost for kind in self.at.keys() & PAID)

    @property
    def per_hour(self):
        return sum(self.at[kind].per_hour for kind in self.at.keys() & PAID)

    @property
    def commands_running(self):
        return [life for provider in self.providers for life in provider.lives.running]

    # -- moves ------------------------------------------------------------------------------------

    def play(self, move):
        if not self.is_over:
            self.laws.disturbed(move.kind)
            getattr(self, f"do_{move.kind.replace(' ', '_')}")(*move.values)

    def loses_reply(self, identity):
        name = f"create:{identity.node}:{identity.attempt}"
        return self.faults.decide(name, "create", self.life.lost_replies, ("reply lost",))

    def do_room(self, kind, slots):
        """Change how many machines the provider gives.  Those that exist stay."""
        self.at[kind].slots = slots

    def do_vanish(self, nth):
        machines = [(one, lease) for one in self.providers for lease in machines_at(one)]
        if machines:
            self._take_away(*machines[nth % len(machines)])

    def do_outage(self, kind):
        self.at[kind].slots = 0
        for lease in machines_at(self.at[kind]):
            self._take_away(self.at[kind], lease)

    def _take_away(self, provider, lease):
        guests = [one for one in provider.world.leases if one.machine == lease.facts.lease_id]
        provider.remove(lease.identity)
        self.laws.lost(lease.identity)
        for one in guests or [lease]:
            self.report_lost(one.identity)

    def do_list(self, rows):
        self.rows = rows
        self._edit(self.count)

    def do_command(self, command):
        self.command = command
        self._edit(self.count)

    def do_scale(self, count):
        self._edit(count)

    def _edit(self, count):
        groups = (self.group(count),)
        self.cluster.update_desired(
            replace(self.cluster.desired, groups=groups, generation=NEXT_GENERATION)
        )
        self.edited_at = self.laws.now - 1e-6
        self.laws.edited()

    def kill(self, _oracle, move):
        """Kill the reconciler some rounds into its next event, with the answers still unread."""
        rounds, down, has_file = move.values
        self.laws.disturbed(move.kind)
        if rounds and self.due_at:
            self.cluster.sleep(min(self.due_at - self.now, timedelta(seconds=POLL_S)))
            self._run_due_callbacks()
        for _ in range(rounds):
            self.round()
        if self.is_over:
            return
        stored = self.stored()
        self.laws.killed(down, has_file)
        self.is_down = True
        self._advance_clock(down, self.cluster.sleep)
        self.is_down = False
        if not has_file:  # A listing shows machines, and not the tasks on them.
            leases = (lease for provider in self.providers for lease in provider.world.leases)
            self.excused |= {lease.identity for lease in leases if lease.machine}
        self.take_over(has_file=has_file, old_file=stored)

    # -- the end ----------------------------------------------------------------------------------

    def reach(self, holds, within, breach):
        """Run until that holds, or the budget has ended the run."""
        self.settle()
        begun = self.laws.now
        end = self.now + timedelta(seconds=within)
        while not (self.is_over or holds()):
            assert self.due_at is not None and self.due_at <= end, breach
            self.run_to_next()
        return Found(f"not that {breach}", self.laws.now - begun, within)

    def show_drain(self):
        self.cluster.drain()
        self.settle()
        self.run_until(lambda: not self.live, 600)


class NoOracle:
    """The world checks its own laws whenever it rests."""

    def __init__(self, _world, *, plans_alone=False):
        pass

    def check(self):
        pass
