"""Lives in which the reconciler is killed between any two steps, and started again.

All laws go on across a kill. So a node that was ready and alive must not be restarted, unless
`KilledWorld` excuses it: its provider or its session says that it has ended, or faults have kept it
from being attached in time.
"""

from msgspec.structs import replace

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.actors.store import first_state
from cluster_reconciler.actors.testing.words import T0
from cluster_reconciler.decider import expand_shape, later
from cluster_reconciler.decider.folding.sessions import is_progress_only
from tests.proofs.simulation.faults import Chance
from tests.proofs.simulation.offers import RUN
from tests.proofs.simulation.schedule import STEPS_MAX, Move
from tests.proofs.simulation.stored import UNATTENDED, StoredWorld

KILL = "kill the reconciler"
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


class KilledWorld(StoredWorld):
    def __init__(self, life, keep=None, **options):
        self._attaching = {}
        """Attempts that were ready: until when faults must not end them."""
        super().__init__(life, keep, **options)

    def _changed(self, touched):
        super()._changed(touched)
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
        what = super().call_fault(call, provider)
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
        ends = not (isinstance(news, msg.SwactorJoined) or is_progress_only(news))
        if ends and identity in self._attaching and not self._is_handed_over(identity):
            self.told_lost.add(identity)
        super().observed(message)

    def _is_handed_over(self, identity):
        session = self.provider_of[identity].world.session(identity)
        return session is not None and session.end == "accepted"

    # -- the kill ---------------------------------------------------------------------------------

    def kill(self, oracle, move):
        at_next_deadline, steps, file, listing, down, edited = move.values
        self._step_on(move.name, at_next_deadline, steps)
        self.faults.counts[f"killed, the file is {file}"] += 1
        if file == "up to date":
            self._write()
        shape = self.cluster.desired
        if edited is not None and not self.drained:
            shape = replace(edited, generation=shape.generation + 1).with_orders_of(shape)
        stored, listings = self._take_down(move.name, file, listing, down)
        first = first_state.build_takeover_state(stored, listings, shape, refused=stored is None)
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
