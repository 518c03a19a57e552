"""Disturbs a listed job with `reuse`, and shows that its tasks and machines end."""

from functools import partial

from cluster_reconciler.messages import NodeLost, OrderNodes
from tests.kits.decider.listed_pools import reusing
from tests.kits.decider.several_providers import entry
from tests.proofs.simulation.lasting.pool_laws import PoolLaws
from tests.proofs.simulation.lasting.schedule import LOCAL, PAID
from tests.proofs.simulation.lasting.world import LastingWorld

TAKES_S = (10, 40, 40, 110, 400)
SETUP_S = 15
END_S = 1500
"""How long the job may take beyond its commands.  That is less than the half hour after which a task
stops waiting for a failover."""


class PoolWorld(LastingWorld):
    laws_type = PoolLaws

    def __init__(self, life, keep=None, **options):
        self.bad_setups = {*life.bad_setups}
        self.bad_commands = {*life.bad_commands}
        self._was_broken = set()
        """The providers at which a `setup` has failed."""
        self._has_lost_machine = False
        super().__init__(life, keep, **options)
        self.laws.is_disturbed = bool(self.bad_setups or self.bad_commands)

    def group(self, count):
        entries = (entry(row.kind, row.parallel, row.wait, row.failover) for row in self.rows)
        keys = self.life.keys
        if all(row.kind == "desk" for row in self.rows):  # The loader drops it for a local kind.
            keys = keys | {"idle_timeout": None}
        return reusing(count, *entries, command=self.command, **keys)

    def began(self, provider, life):
        self.laws.began(life)
        is_setup = life.session.life.is_setup
        if provider.kind in (self.bad_setups if is_setup else self.bad_commands):
            self.after(2, partial(self._end, provider, life, 1))
        else:
            seconds = SETUP_S if is_setup else self._takes(life.identity.node)
            self.after(seconds, partial(self._end, provider, life, 0))

    def _takes(self, task):
        return self.chance.pick(f"{task}/takes", TAKES_S)

    def _end(self, provider, life, code):
        if life in provider.lives.running and provider.exit(life.identity, code):
            self.laws.ended(life, code)
            if code and life.session.life.is_setup:
                self._was_broken.add(provider.kind)

    def report_lost(self, identity):
        self._has_lost_machine = True
        self.cluster.observe(identity.node, identity.attempt, NodeLost("it is silent"))

    # -- moves ------------------------------------------------------------------------------------

    def do_restart_the_pool(self):
        if any(row.kind != LOCAL for row in self.rows):
            self.cluster.tell(OrderNodes("restart", ("g.pool",)))

    def do_break_setup(self, kind):
        self.bad_setups.add(kind)

    def do_break_command(self, kind):
        self.bad_commands.add(kind)

    def do_resume(self, kind):
        self.bad_setups.discard(kind)
        self.cluster.tell(OrderNodes("resume", (kind,)))

    # -- the end ----------------------------------------------------------------------------------

    def _has_finished(self):
        driver = self.cluster._driver
        return driver.planning.have_finished(driver.state, driver.desired)

    def show(self):
        self.faults.on = False
        self.run(self.chance.pick("calm", (0, 0, 100, 450)))
        for provider in self.providers:
            provider.slots = max(provider.slots, 3)
        work = sum(self._takes(f"g-{index}") for index in range(self.count))
        found = self.reach(self._has_finished, END_S + work, "tasks never end")
        if not self.is_over:
            self._check_results()
        self.reach(lambda: not self.live, 100, "a machine stays after the last task")
        if not (self.laws.is_disturbed or self.faults.fired):
            self.laws.check_rentals()
        self.show_drain()
        return found

    def _check_results(self):
        laws = self.laws
        results = {node.node: node.result for node in self.status().nodes if node.is_job}
        left = {row.kind for row in self.rows} - self._was_broken - {*PAID * laws.is_spent}
        for name, result in results.items():
            if result == "succeeded":
                assert name in laws.succeeded, f"{name} counts as a success without one"
            elif result == "skipped":
                assert not left, f"{name} is skipped although {min(left)} is left"
                laws.seen["law: tasks are skipped when no entry is left"] += 1
            else:
                has_cause = name in laws.failed or self._has_lost_machine or not left
                assert has_cause, f"{name} has failed without a cause"
