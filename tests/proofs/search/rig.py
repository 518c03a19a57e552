"""The real driver and the real executors, put at a place and read off again.

This file alone touches what they hold privately. A call that has not returned cannot be kept as a
value. So what stood before it began is kept, and the operation is run again when the call returns:
up to the call it sees the same values at the same time, and after it what is true by then.
"""

from contextlib import suppress

from msgspec.structs import astuple, replace

from cluster_reconciler.actors.driver.admission import validate_node_message
from cluster_reconciler.actors.driver.carry_out import execute_driver_outputs
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.decider import ClusterState, IncrementalReconciler, expire, reconcile
from cluster_reconciler.decider.folding.observe import refusal
from cluster_reconciler.executors.operations import ledger
from cluster_reconciler.executors.operations.checked_provider import CheckedProvider
from cluster_reconciler.executors.operations.executor import Attempt, Executors, Worker
from cluster_reconciler.executors.operations.ledger import OperationState
from cluster_reconciler.executors.operations.provisioner import Provisioner
from cluster_reconciler.executors.operations.session_context import SessionCallbacks, SessionIds
from cluster_reconciler.executors.provider import SwarmTicket
from cluster_reconciler.messages import ExecutorResult, FetchOutputs, RunPass, StopCommand
from tests.kits.decider.decider_words import T0
from tests.kits.decider.kept_decisions import keep_the_same, kept_by
from tests.proofs.search.canonical import deadlines, latest_start
from tests.proofs.search.place import NOTHING, POLICY, Operation, Place, Side
from tests.proofs.search.provider import SearchProvider, Suspended, ThreadKilled

TICKET = SwarmTicket("127.0.0.1:1", "a token of no swarm")


def _nobody_listens(*_values, **_options):
    return None


class _Actor:
    """An executor's actor. What waits for it is read from the attempt."""

    tell = stop = _nobody_listens


class _Spawner:
    """Starts actors, unless `fails`."""

    fails = False

    def spawn(self, name, behaviour, died):
        if self.fails:
            raise RuntimeError("no thread can be started")
        return _Actor()


class Rig:
    """One driver with its executors. It is the driver's host, too."""

    happened = cycle_done = _nobody_listens
    tell_driver = _nobody_listens
    """A queued cycle is taken when the search says so."""

    def __init__(self, setting):
        self.setting = setting
        self.provider, self.spawner, self.session_ids = SearchProvider(), _Spawner(), SessionIds()
        self.told = []
        self._woken, self._now = None, T0
        self._place = Place((), 1, 0, T0)
        shape = setting.shapes[0].shape
        self.executors = Executors(
            shape.run_id, (self.provider,), self.spawner, self._hear, self.now, lambda _who: TICKET
        )
        self.driver = Driver(shape, POLICY, check_invariants=True)
        self.submit = self.executors.submit
        self.withdraw, self.expire = self.executors.withdraw, self.executors.expire
        self._anew = IncrementalReconciler()
        """Sees each place for the first time."""
        self.kept_right = 0
        """Steps after which what the driver kept was right."""
        self._listener = SessionCallbacks(
            observed=self._hear,
            output=_nobody_listens,
            dropped=_nobody_listens,
            ticket=lambda _identity: TICKET,
            is_over=lambda: False,
        )

    def now(self):
        return self._now

    def retire(self, identity):
        self.executors.retire(identity.attempt)

    def wake_at(self, moment):
        self._woken = moment

    def _hear(self, message):
        if isinstance(message, ExecutorResult):
            self.told.append(message)

    # -- putting and reading ----------------------------------------------------------------------

    def stand(self, place):
        self._stand_driver(place)
        attempts = {side.identity.attempt: self._attempt(side) for side in place.sides}
        self.executors._attempts = attempts
        self.executors._retired = retired = ledger.RetiredAttempts()
        retired._starts, retired._ends = map(list, place.retired)
        self.provider.stand(dict(place.things))
        self.spawner.fails = False

    def _stand_driver(self, place):
        self._place, self._now, self._woken = place, place.now, None
        driver = self.driver
        driver.state = ClusterState(0, place.next_attempt, dict(place.nodes))
        driver.desired = self.setting.shapes[place.wanted]
        driver.queued = False
        driver._handled_at = place.now  # A jump from another place is no standstill.
        self.told = list(place.unread)

    def after_news(self, place, news):
        """The place after the driver has read this; None: it was refused. The executors need not be
        put there, since news does nothing to them."""
        self._stand_driver(place)
        node_id, attempt, observation = validate_node_message(news)
        node = self.driver.state.nodes.get(node_id)
        if node is None or node.attempt != attempt or refusal(node, observation):
            self._handle(news)
            assert self.driver.state.nodes.get(node_id) is node, f"refused, and folded: {news}"
            return None
        self.handle(news)
        self._read_stale()
        after = self.driver.state.nodes[node_id]
        pending = after.pending and after.pending.id
        for side in place.sides:
            over = side.answered if side.identity.attempt == after.attempt else None
            if over is not None and over.effect.operation != pending:
                place = with_side(place, replace(side, answered=None))
        nodes = tuple((name, after if name == node_id else other) for name, other in place.nodes)
        return replace(place, nodes=nodes, unread=tuple(self.told))

    def leave(self, *, faults=0):
        self._read_stale()
        state, place, retired = self.driver.state, self._place, self.executors._retired
        pending = {node.attempt: node.pending.id for node in state.nodes.values() if node.pending}
        condition = {side.identity: side.running for side in place.sides}
        return Place(
            nodes=tuple(sorted(state.nodes.items())),
            next_attempt=state.next_attempt_id,
            wanted=place.wanted,
            now=self._now,
            sides=tuple(
                _side_of(attempt, pending.get(attempt_id), condition.get(attempt.identity))
                for attempt_id, attempt in sorted(self.executors._attempts.items())
            ),
            things=tuple(sorted(p for p in self.provider.things.items() if p[1] != NOTHING)),
            unread=tuple(self.told),
            retired=(tuple(retired._starts), tuple(retired._ends)),
            kills_left=place.kills_left,
            succeeded=place.succeeded,
            forgot=place.forgot,
            faults_left=max(place.faults_left - faults, -1) if place.faults_left >= 0 else -1,
        )

    def _read_stale(self):
        """Read at once every result that no node waits for, and second copies: they must change
        nothing, ever."""
        kept = []
        for result in self.told:
            node = self.driver.state.nodes.get(result.node)
            if result in kept:
                continue
            if node is not None and node.pending and node.pending.id == result.operation:
                kept.append(result)
                continue
            before = dict(self.driver.state.nodes)
            self._tell(result)
            assert self.driver.state.nodes == before, f"a late result was folded: {result}"
        self.told = kept

    def _attempt(self, side):
        provider = CheckedProvider(self.provider, self.provider.kind, side.identity)
        provisioner = Provisioner(
            side.identity,
            provider,
            self.provider.settle_time,
            self.now,
            self.session_ids,
            self._listener,
        )
        provisioner.lease, provisioner.session, provisioner._starts = (
            side.lease,
            side.session,
            side.starts,
        )
        provisioner._done = {kind: (command, outcome) for kind, command, outcome in side.done}
        provisioner._done |= {type(one[0]): one for one in (side.stopped, side.fetched) if one}
        provisioner._latest_start = latest_start(side)
        attempt = Attempt(side.identity, provisioner, ledger.OperationLedger())
        for operation in (side.answered, side.running, side.waiting):
            if operation is not None:
                record = ledger.RecordedOperation(*astuple(operation)[:5])
                attempt.ledger._records[operation.effect.operation.sequence] = record
                if operation is side.running:
                    attempt.running = record
                elif operation is side.waiting:
                    attempt.waiting = record
        if attempt.running or attempt.waiting:
            attempt.worker = worker = Worker(self.executors, attempt)
            worker.spawning, worker.actor = True, _Actor()
        return attempt

    # -- letting real code run --------------------------------------------------------------------

    def handle(self, message):
        """The driver, which has seen this place before, handles one message."""
        self._keep()
        self._handle(message)
        self._compare()

    def _tell(self, message):
        execute_driver_outputs(self.driver.handle(message, self._now), self.driver, self._now, self)

    def _handle(self, message):
        before = dict(self.driver.state.nodes)
        self._tell(message)
        if isinstance(message, RunPass):
            self._check_awake()
        elif self.driver.state.nodes != before:
            assert self.driver.queued, f"something has changed, and no cycle is queued: {message}"

    def go_on(self, place, to):
        """Only the time or the shape changes: what the driver keeps must be right there as well."""
        self._stand_driver(place)
        self._keep()
        self._now, self.driver.desired = to.now, self.setting.shapes[to.wanted]
        self._compare()

    def keep_at(self, place):
        """The driver's plan when it sees this place for the first time: it must be the full one."""
        self._stand_driver(place)
        planning, state, desired = self.driver.planning, self.driver.state, self.driver.desired
        plan = planning.decide(state, desired, self._now)
        assert planning.differences == 0, "this place's own plan is not the full one"
        return plan

    def _keep(self):
        """Decide everything. The map of nodes is a new one, of which nothing is kept yet."""
        self.driver.planning.reconcile(self.driver.state, self.driver.desired, self._now)

    def _compare(self):
        """The plan from what is kept, and what is kept then, must be those of a reconciler that sees
        the place for the first time."""
        planning, state, desired = self.driver.planning, self.driver.state, self.driver.desired
        assert planning.differences == 0, "the cycle has gone by the full plan"
        plan = planning.reconcile(state, desired, self._now)
        anew = self._anew.reconcile(state, desired, self._now)
        assert plan == anew, f"a defect: planned is {plan}, and should be {anew}"
        if not keep_the_same(planning, self._anew):
            kept, right = kept_by(planning), kept_by(self._anew)
            raise AssertionError(f"a defect: kept is {kept}, and should be {right}")
        self.kept_right += 1

    def _check_awake(self):
        """After a cycle another one is queued, or the driver wakes before time alone changes
        anything. So the search may take a cycle and let time go whenever it likes."""
        driver, nodes = self.driver, self.driver.state.nodes.values()
        if driver.queued:
            return
        dues = {due for node in nodes for due in deadlines(node)}
        for moment in (self._now, *sorted(due for due in dues if due and due > self._now)):
            left = reconcile(driver.state, driver.desired, moment).actions
            if left or any(expire(node, moment, POLICY) is not node for node in nodes):
                awake = self._woken is not None and self._woken <= moment
                assert awake, f"something is due at {moment}, the driver wakes at {self._woken}"
                return

    def submit_again(self):
        """What waits is submitted once more: it must be known, and wait once."""
        for attempt in self.executors._attempts.values():
            waiting, recorded = attempt.waiting, len(attempt.ledger)
            if waiting is not None:
                self.executors.submit(waiting.effect)
                same = attempt.waiting is waiting and len(attempt.ledger) == recorded
                assert same, f"{waiting.effect.operation} was taken twice"

    def begin(self, identity):
        """What waits begins. The call that it makes, or nothing when it needs none."""
        attempt = self.executors._attempts[identity.attempt]
        self.provider.suspends = True
        try:
            self.executors.run(attempt.worker, attempt.waiting.effect)
        except Suspended as suspended:
            return str(suspended)
        finally:
            self.provider.suspends = False
        return ""

    def finish(self, identity, *fates):
        """The call that has not returned does, with this fate. How many calls the operation makes."""
        attempt, provider = self.executors._attempts[identity.attempt], self.provider
        running, waiting = attempt.running, attempt.waiting
        expired, returned_at = running.expired, self._now
        self._now = running.began_at
        running.state, running.expired = OperationState.WAITING, False
        attempt.waiting, attempt.running = running, None

        def returning():
            self._now = returned_at
            attempt.waiting, running.expired = waiting, expired

        stood = next(side.running for side in self._place.sides if side.identity == identity)
        provider.fates, provider.returning, provider.acted = list(fates), returning, stood.acted
        with suppress(ThreadKilled):
            attempt.worker.handle(running.effect)
        assert provider.calls[:1] == [stood.call], f"{identity}: called {provider.calls}"
        return len(provider.calls)

    def die(self, identity):
        """The attempt's executor dies before what waits has begun."""
        self.executors.worker_died(self.executors._attempts[identity.attempt].worker, "killed")


def _side_of(attempt, pending, condition):
    """`pending`: the operation that the node waits for; `condition`: the one that ran before."""
    provisioner = attempt.provisioner
    records = attempt.ledger._records.values()
    over = [one for one in records if one.effect.operation == pending and one.result is not None]
    done = dict(provisioner._done)
    stopped, fetched = done.pop(StopCommand, None), done.pop(FetchOutputs, None)
    return Side(
        attempt.identity,
        provisioner.lease,
        provisioner.session,
        provisioner._starts,
        tuple((kind, *answer) for kind, answer in done.items()),
        attempt.running and replace(condition, expired=attempt.running.expired),
        attempt.waiting and _operation(attempt.waiting),
        _operation(over[-1]) if over else None,
        stopped,
        fetched,
    )


def _operation(record):
    return Operation(record.effect, record.state, record.expired, record.began_at, record.result)


def with_side(place, side):
    """The place with the side of that attempt replaced."""
    sides = (side if old.identity == side.identity else old for old in place.sides)
    return replace(place, sides=tuple(sides))
