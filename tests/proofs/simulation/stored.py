"""A world whose reconciler keeps a state file, and can be ended and started again."""

from datetime import timedelta

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.driver.actor import DriverActor
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.job_ends import JobResultReporter
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.store import first_state, writer
from cluster_reconciler.actors.store.file import encode_state
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.actors.system.actor import ActorSystem
from cluster_reconciler.actors.system.spawning import SteppingSpawner
from cluster_reconciler.executors import Executors
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.memory_world import CallKind
from tests.kits.decider.lives_kit import decode_state
from tests.proofs.simulation.offers import RUN
from tests.proofs.simulation.world import SimulatedWorld

UNATTENDED = timedelta(minutes=10)


class StoredWorld(SimulatedWorld):
    def __init__(self, life, keep=None, **options):
        self._is_down, self._late_call = False, None
        super().__init__(life, keep, **options)
        self._files, self._was_forgetful = [], False
        self._follow(first_state.build_takeover_state(None, {}, life.shape))

    # -- the file ---------------------------------------------------------------------------------

    def _follow(self, first):
        self._record = StoredStateTracker(DriverView(self.cluster._driver), first)
        self.cluster._actor.changed = self._changed
        self.executors.inherited, self.executors.before = first.leases, self._before
        self._write()

    def _write(self):
        self._files.append(self._record.file_content())
        self._written = self._record.version

    def _before(self, effect):
        needed = self._record.versions.get(effect.node, 0)
        if writer.needs_saved_state(effect) and needed > self._written:
            self._write()

    def _changed(self, touched):
        self._record.track_changes(touched)

    # -- what outlasts a process ------------------------------------------------------------------

    def call_fault(self, call, provider):
        what, self._late_call = super().call_fault(call, provider), call
        return what

    def observed(self, message):
        if not self._is_down:
            super().observed(message)

    def late_effect(self, provider, effect):
        """A late create outlasts its process. A session does not."""
        executors, creates = self.executors, self._late_call.kind is CallKind.CREATE_LEASE
        super().late_effect(provider, lambda: (creates or not executors._closed) and effect())

    # -- the end of a process, and the next one ---------------------------------------------------

    def _step_on(self, name, at_next_deadline, steps):
        """So many single steps of the driver and the executors."""
        if at_next_deadline:
            self.settle()
            self.cluster.sleep(self.at_most(self.due_at - self.now))
        for step in range(steps):
            if not (self.chance.hit(f"{name}/{step}", 400) and self.pump()):
                self.cluster.step() if self.cluster.depth else self.pump()

    def _take_down(self, name, file, listing, down):
        """End the process. The file and the listings that the next one finds."""
        stored = self._files[-1]
        if file in ("stale", "lost"):
            # Only the listings know the machines, so they must be complete.
            self._was_forgetful = True
            down += max(draw.settle_time for draw in self.life.providers)
            older = 1 + self.chance.below(f"{name}/older", len(self._files))
            del self._files[older if file == "stale" else 0 :]
            listing, stored = "true", self._files[-1] if self._files else None
        self._end_process(down)
        stored = stored and decode_state(encode_state(stored), "the file")
        return stored, {one.kind: self._listing(one, listing) for one in self.providers}

    def _end_process(self, down):
        self._is_down = True
        self.executors._reply = lambda _message: None
        self.executors.close(timedelta(0))
        self._calls.finish_all()
        tell = self.cluster.tell
        self._planned = [one for one in self._planned if getattr(one.act, "func", None) != tell]
        for provider in self.providers:
            for session in provider.world.sessions:
                provider.world.end(session, "cancelled")
            provider.world._sessions.clear()
        self.swarm.members.clear()
        self._advance_clock(self.at_most(down), self.cluster.sleep)
        self._is_down = False

    def _listing(self, provider, how):
        leases = tuple(
            ListedLease(
                lease.identity,
                lease.facts,
                digest=digest_of(lease.spec),
                turn=provider.turns.get(lease.facts.lease_id),
            )
            for lease in provider.world.leases
            if how == "true" and provider._is_visible(lease) and lease.machine is None
        )
        return first_state.ProviderListing(None if how == "fails" else leases, UNATTENDED)

    def _start_process(self, shape, first):
        cluster, policy = self.cluster, self.cluster._driver._retry
        system = ActorSystem("again", cluster.clock, ticks=lambda: 0.0)
        self._spawner, self._started_at = SteppingSpawner(system), self.now
        ticket = self.executors._ticket
        self.executors = Executors(
            RUN, self.providers, self._spawner, self.deliver, cluster.clock.now, ticket
        )
        cluster._world.recording = None
        driver = Driver(shape, policy, first_attempt=first.first_attempt, check_invariants=True)
        if self._plans_alone:
            driver._guard = None
        driver.inherit(first.inherited, self.now)
        actor = DriverActor(system, driver, cluster._world, cluster._after_message)
        cluster._driver, cluster._actor, cluster._ends = driver, actor, JobResultReporter(driver)
        cluster._world.note, cluster._world.tell, cluster._world.wake = actor.note, actor.tell, None
        self._follow(first)
        if self.drained:
            cluster.tell(msg.Drain())
        cluster.trigger()
