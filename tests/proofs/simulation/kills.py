"""Lives in which the reconciler is killed between any two steps, and started again.

All laws go on across a kill. So a node that was ready and alive must not be restarted, unless
`KilledWorld` excuses it: its provider or its session says that it has ended, or faults have kept it
from being attached in time.
"""

from datetime import timedelta

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.actors.driver.inherited import inherit
from cluster_reconciler.actors.runtime.driver_actor import DriverActor
from cluster_reconciler.actors.store import first_state, writer
from cluster_reconciler.actors.store.file import decoded, encoded
from cluster_reconciler.actors.store.run_record import RunRecord
from cluster_reconciler.actors.system.spawning import SteppingSpawner
from cluster_reconciler.actors.system.system import ActorSystem
from cluster_reconciler.actors.testing.words import T0
from cluster_reconciler.actors.testing.world import _WayOut
from cluster_reconciler.decider import expand_shape, later
from cluster_reconciler.decider.folding.sessions import is_mere_news
from cluster_reconciler.executors import Executors
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.memory_world import CallKind
from tests.proofs.simulation.faults import Chance
from tests.proofs.simulation.offers import RUN
from tests.proofs.simulation.schedule import STEPS_MAX, Move
from tests.proofs.simulation.world import SimulatedWorld

KILL = "kill the reconciler"
UNATTENDED = timedelta(minutes=10)
FILES = ("as late as allowed",) * 3 + ("up to date",) * 2 + ("stale", "lost")
LISTINGS = ("true", "true", "true", "empty", "fails")


def with_kills(life):
    """The life with kills after its moves. Some changes of the shape happen while nobody runs."""
    chance, moves, halfway = Chance(life.seed), [], dict(life.halfway)
    for move in life.moves:
        moves.append(move)
        for number in range(chance.pick(f"{move.name}/kills", (0, 1, 1, 2))):
            name, edited = f"{move.name}k{number}", None
            if moves[-1].kind == "reshape" and chance.hit(f"{name}/edited", 300):
                edited = moves.pop().values[0]
            else:
                halfway[moves[-1].name] = 0
            values = (
                chance.hit(f"{name}/later", 300),
                chance.below(f"{name}/steps", 4 * STEPS_MAX),
                chance.pick(f"{name}/file", FILES),
                chance.pick(f"{name}/listing", LISTINGS),
                chance.pick(f"{name}/down", (0.0, 0.0, 2.0, 100.0)),
                edited,
            )
            moves.append(Move(name, move.at, KILL, values))
    return replace(life, moves=tuple(moves), halfway=halfway, first_attempt=1, start=T0)


class KilledWorld(SimulatedWorld):
    def __init__(self, life, keep=None, **options):
        self._attaching = {}
        """Attempts that were ready: until when faults must not end them."""
        self._is_down, self._late_call = False, None
        super().__init__(life, keep, **options)
        self._files, self._was_forgetful = [], False
        self._follow(first_state.first_state(None, {}, life.shape))

    # -- the file ---------------------------------------------------------------------------------

    def _follow(self, first):
        self._record = RunRecord(self.cluster._driver, first)
        self.cluster._actor.changed = self._changed
        self.executors.inherited, self.executors.before = first.leases, self._before
        self._write()

    def _write(self):
        self._files.append(self._record.stored())
        self._written = self._record.version

    def _before(self, effect):
        needed = self._record.versions.get(effect.node, 0)
        if writer.must_be_stored(effect) and needed > self._written:
            self._write()

    def _changed(self, touched):
        self._record.look(touched)
        nodes = self.cluster._driver.state.nodes
        for identity, until in tuple(self._attaching.items()):
            node = nodes.get(identity.node)
            if node is not None and node.record.ready:
                del self._attaching[identity]
            elif self.now > until or (self.now == until and self.now > self._started_at):
                self.told_lost.add(identity)
            elif self.now < until and identity in self.live - self.told_lost:
                self._check_turn(identity, node)

    def _check_turn(self, identity, node):
        """A change that goes a few at a time ends no node that is being attached."""
        if node is not None and node.attempt == identity.attempt and not node.deleting_since:
            return
        del self._attaching[identity]
        spec = self.wanted.nodes.get(identity.node)
        if self._was_forgetful and node and (own := node.record.desired) != spec:  # noqa: SIM102
            if own.boot.env and not node.addresses:
                return  # Its addresses went with the file, so its old spec cannot be attached.
        if spec is not None and spec.group_id in self.wanted.max_unavailable:
            raise InvariantBroken(f"{identity.node} was ready, and is ended out of turn")

    # -- what excuses the end of a node that was ready --------------------------------------------

    def call_fault(self, call, provider):
        what, self._late_call = super().call_fault(call, provider), call
        until = self._attaching.get(call.identity)
        if what and until and (what.startswith("token refused") or until <= self.now):
            self.told_lost.add(call.identity)
        return what

    def submit(self, effect):
        identity, fired = self.identity(effect.node), self.faults.counts.total()
        try:
            return super().submit(effect)
        finally:
            if self.faults.counts.total() > fired and self._attaching.get(identity) == self.now:
                self.told_lost.add(identity)

    def session_fate(self, call, provider):
        contexts = self.contexts[call.identity.node]
        first, latest = next(one for one in contexts if one.identity == call.identity), contexts[-1]
        if first.env != latest.env:
            assert self._was_forgetful, f"{call.identity} is attached with other addresses"
            contexts[:] = [one for one in contexts if one.identity != call.identity] + [latest]
            self.swarm.lost(call.identity, "it was started with other variables")
        return None if call.identity in self._attaching else super().session_fate(call, provider)

    def observed(self, message):
        identity, news = (
            msg.AttemptIdentity(RUN, message.node, message.attempt),
            message.observation,
        )
        ends = not (isinstance(news, msg.SwactorJoined) or is_mere_news(news))
        if ends and identity in self._attaching and not self._is_handed_over(identity):
            self.told_lost.add(identity)
        if not self._is_down:
            super().observed(message)

    def _is_handed_over(self, identity):
        session = self.provider_of[identity].world.session(identity)
        return session is not None and session.end == "accepted"

    def late_effect(self, provider, effect):
        """A late create outlasts its process. A session does not."""
        executors, creates = self.executors, self._late_call.kind is CallKind.CREATE_LEASE
        super().late_effect(provider, lambda: (creates or not executors._closed) and effect())

    # -- the kill ---------------------------------------------------------------------------------

    def kill(self, oracle, move):
        at_next_deadline, steps, file, listing, down, edited = move.values
        if at_next_deadline:
            self.settle()
            self.cluster.sleep(self.at_most(self.due_at - self.now))
        for step in range(steps):
            if not (self.chance.hit(f"{move.name}/{step}", 400) and self.pump()):
                self.cluster.step() if self.cluster.depth else self.pump()
        self.faults.counts[f"killed, the file is {file}"] += 1
        if file == "up to date":
            self._write()
        stored, shape = self._files[-1], self.cluster.desired
        if edited is not None and not self.drained:
            shape = replace(edited, generation=shape.generation + 1).with_orders_of(shape)
        if file in ("stale", "lost"):
            # Only the listings know the machines, so they must be complete.
            self._was_forgetful = True
            down += max(draw.settle_time for draw in self.life.providers)
            older = 1 + self.chance.below(f"{move.name}/older", len(self._files))
            del self._files[older if file == "stale" else 0 :]
            listing, stored = "true", self._files[-1] if self._files else None
        self._end_process(down)
        stored = stored and decoded(encoded(stored), "the file")
        listings = {one.kind: self._listing(one, listing) for one in self.providers}
        first = first_state.first_state(stored, listings, shape, refused=stored is None)
        if file not in ("stale", "lost"):
            assert first.first_attempt >= self.cluster.state.next_attempt_id, "ids are used again"
        else:  # An id that neither file nor listing has may be used again.
            self.excused &= self.live
            self.told_lost |= self.provider_of.keys() - self.live
        self._excuse(stored, first.shape, file)
        self._start_process(first.shape, first)
        self.changes._stopped = set(first.shape.stopped)  # A stale file has old orders.
        self.excused -= {a.identity for a in first.attempts if a.is_listed or not a.node.ending}
        oracle.restarted()
        if not self._was_forgetful:
            self._check_addresses({one.attempt for one in stored.attempts})

    def _check_addresses(self, in_file):
        """A node knows what its command was given, so it need not wait for the nodes it names."""
        for node_id, node in self.cluster.state.nodes.items():
            # After a destroy that has lied, only a listing has the attempt.
            for context in self.contexts[node_id] if node.attempt in in_file else ():
                if context.identity.attempt == node.attempt and not node.deleting_since:
                    assert dict(node.addresses) == context.env, f"{node_id} has lost its addresses"

    def _end_process(self, down):
        self._is_down = True
        self.executors._reply = lambda _message: None
        self.executors.close(timedelta(0))
        self._calls.release()
        tell = self.cluster.tell
        self._planned = [one for one in self._planned if getattr(one.act, "func", None) != tell]
        for provider in self.providers:
            for session in provider.world.sessions:
                provider.world.end(session, "cancelled")
            provider.world._sessions.clear()
        self.swarm.members.clear()
        self._pass_time(self.at_most(down), self.cluster.sleep)
        self._is_down = False

    def _listing(self, provider, how):
        leases = tuple(
            ListedLease(lease.identity, lease.facts, digest=digest_of(lease.spec))
            for lease in provider.world.leases
            if how == "true" and provider._shows(lease)
        )
        return first_state.Listing(None if how == "fails" else leases, UNATTENDED)

    def _excuse(self, stored, shape, file):
        entries = {one.attempt: one for one in stored.attempts} if stored else {}
        wanted, before, self._attaching = expand_shape(shape).nodes, self._attaching, {}
        for node_id, node in self.cluster.state.nodes.items():
            identity, entry = self.identity(node_id), entries.get(node.attempt)
            if not (node.record.ready or identity in before):
                continue
            # A file that is behind may not say that it was ready.
            is_known = entry is None or entry.ready or (file == "up to date" and node.record.ready)
            self._attaching[identity] = later(self.now, UNATTENDED * is_known)
            if (
                self.drained
                or identity not in self.live
                or (not entry and wanted.get(node_id) != node.record.desired)
            ):
                self.told_lost.add(identity)

    def _start_process(self, shape, first):
        cluster, policy = self.cluster, self.cluster._driver._retry
        system = ActorSystem("again", cluster.clock, ticks=lambda: 0.0)
        self._spawner, self._started_at = SteppingSpawner(system), self.now
        ticket = self.executors._ticket
        self.executors = Executors(
            RUN, self.providers, self._spawner, self.deliver, cluster.clock.now, ticket
        )
        cluster._overheard.__init__(_WayOut(self))
        driver = Driver(shape, policy, first_attempt=first.first_attempt, check_invariants=True)
        inherit(driver, first.inherited, self.now, policy)
        actor = DriverActor(system, driver, cluster._world, cluster._after)
        cluster._driver, cluster._actor = driver, actor
        cluster._world.note, cluster._world.tell, cluster._world.wake = actor.note, actor.tell, None
        self._follow(first)
        if self.drained:
            cluster.tell(msg.Drain())
        cluster.trigger()
