"""A stepped world in which faults find their place: at a dispatch, a cycle, or a message.

Every message to the driver and to an executor's actor passes a gate, where a fault may drop, hold,
double or change it. Cycles and dispatches are counted, so that a fault planted at one point of a run
finds that point in the next run.
"""

from collections import defaultdict, deque
from datetime import timedelta

from msgspec import Struct
from msgspec.structs import astuple

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import RetryPolicy, later
from cluster_reconciler.executors import MemoryProvider

POLICY = RetryPolicy(jitter=0.0)
SETTLE = timedelta(seconds=15)
"""Longer than six stale reads at the probe interval of 2 s, which pairs of faults may bring."""
TICK = 240.0
"""Two safety ticks pass before the join deadline: a lost cycle must end no attempt."""
JOIN_DELAY = 60.0
ENDLESS = 10_000.0
RUN = 7


class Point(Struct, frozen=True):
    """One dispatch of a run, counted from 1 on."""

    number: int
    told_cycle: int
    """Which RunPass of the run dispatched it."""
    effect: msg.PlannedEffect
    looks: bool
    """An earlier call's outcome is unknown: the executor looks before it makes anything."""

    @property
    def kind(self):
        return msg.kind_of(self.effect.command)

    @property
    def adopt_only(self):
        """Whether it may only find, never make."""
        return msg.is_adopt_only(self.effect.command)


class Grant(Struct, frozen=True):
    """The most that a fault may cost: more attempts and machines of each node; over all nodes, more
    failed attempts and retries that are told of; and seconds, backoff not counted."""

    attempts: int = 0
    machines: int = 0
    failed: int = 0
    retries: int = 0
    seconds: float = 0.0


def total(grants):
    return Grant(*map(sum, zip(*map(astuple, [Grant(), *grants]), strict=True)))


class _GatedActor:
    """An executor's actor that gets its messages when the world pumps; until then it may be held,
    or killed."""

    def __init__(self, actor, died):
        self._actor, self._died, self.stop = actor, died, actor.stop
        self._waiting = deque()
        self.held = self._dead = False

    def tell(self, message):
        if not self._dead:
            self._waiting.append(message)

    def kill(self):
        self._dead = True
        self._waiting.clear()
        self._died("killed while its message waited")

    def flush(self):
        while self._waiting and not self.held:
            self._actor.tell(self._waiting.popleft())


class _LateJoiner(MemoryProvider):
    """Its sessions join some time after they were started, if they still run."""

    after = None

    def start_bootstrap(self, session, context):
        self.after(JOIN_DELAY, lambda: self.join(context.identity))
        return super().start_bootstrap(session, context)


class PointWorld(SteppingWorld):
    def __init__(self, *groups, in_flight=None, joins_late=False, script=lambda _provider: None):
        """`script` is given the first provider, to say what goes wrong in the scenario itself."""
        self.points, self.granted = [], []
        self.crowded = False
        """More than one fault is planted."""
        self.struck = 0
        """How many planted faults found something to happen to."""
        self.latest = {}
        """The operation of each attempt that was dispatched last."""
        self.attempts = defaultdict(set)
        self.waits = JOIN_DELAY if joins_late else 0.0
        """Seconds that an attempt needs from its start to ready, without any fault."""
        self.times = []
        self.allowed = lambda _nth: ENDLESS
        """How long the nth `converge` may take."""
        self.generation = 1
        self._cycles_told, self._cycles_queued, self._cycles_seen = 1, deque((1,)), 0
        self._at_cycle, self._at_dispatch = defaultdict(list), defaultdict(list)
        self._filters, self._awaited = [], []
        self._kinds = {}
        self._heard = None
        """Where messages to the driver go instead, when somebody listens."""
        self._gate_failed = None
        make = _LateJoiner if joins_late else MemoryProvider
        limits = {"memory": msg.ProviderLimits(in_flight)} if in_flight else {}
        kinds = sorted({"memory", *(group.provider for group in groups)})
        super().__init__(
            msg.ClusterShape(RUN, 1, groups, limits),
            retry=POLICY,
            providers=lambda now: [
                make(kind, now=now, settle_time=SETTLE, auto_join=not joins_late) for kind in kinds
            ],
            safety_tick=TICK,
        )
        self._put_gates()
        for provider in self.providers:
            provider.after = self.after
        script(self.provider)

    # -- the gates --------------------------------------------------------------------------------

    def _put_gates(self):
        self.gates = {}
        spawn, tell, step = self._spawner.spawn, self.cluster._actor.tell, self.cluster.step

        def gated_spawn(name, behaviour, died):
            self.gates[name] = _GatedActor(spawn(name, behaviour, died), died)
            return self.gates[name]

        def gated_tell(message):
            try:
                for passed in self._passed(message):
                    tell(passed)
            except Exception as error:
                # Executors and driver would contain it, as if it were a defect of the product.
                self._gate_failed = error
                raise

        def watched_step():
            effects = step()
            self._stepped(effects)
            return effects

        self._spawner.spawn, self.cluster.step = gated_spawn, watched_step
        self.cluster._actor.tell = self.cluster._world.tell = gated_tell

    def gate_of(self, effect):
        return self.gates[f"executor-{effect.node}-{effect.operation.attempt}"]

    def _passed(self, message):
        """What the driver gets instead of this message."""
        if not isinstance(message, msg.RunPass):
            return self._filtered(message, list(self._filters))
        self._cycles_told += 1
        ahead = [m for act in self._at_cycle.pop(self._cycles_told, ()) for m in act()]
        passed = [] if message in ahead else self._filtered(message, list(self._filters))
        self._cycles_queued.extend(self._cycles_told for m in passed if m == message)
        return [*(m for m in ahead if m != message), *passed]

    def _filtered(self, message, filters):
        if self._heard is not None:
            self._heard.append(message)
            return ()
        for nth, look in enumerate(filters, start=1):
            answer = look(message) if look in self._filters else None
            if answer is not None:
                return [m for made in answer for m in self._filtered(made, filters[nth:])]
        return (message,)

    def _stepped(self, effects):
        self._raise_what_a_gate_raised()
        told_cycle = 0
        if self.cluster.passes != self._cycles_seen:
            self._cycles_seen = self.cluster.passes
            told_cycle = self._cycles_queued.popleft()
        nodes = self.cluster.state.nodes
        for node_id, node in nodes.items():
            self.attempts[node_id].add(node.attempt)
            self._kinds[node_id] = node.record.desired.provider
        for effect in effects:
            self.latest[effect.operation.attempt] = effect.operation
            looks = nodes[effect.node].retry.ambiguous_operation is not None
            self.points.append(Point(len(self.points) + 1, told_cycle, effect, looks))
            for act in self._at_dispatch.pop(effect.operation, ()):
                act()
        self.check_machines()
        for awaited in [pair for pair in self._awaited if pair[0]()]:
            self._awaited.remove(awaited)
            awaited[1]()

    def _raise_what_a_gate_raised(self):
        if self._gate_failed is not None:
            raise self._gate_failed

    def check(self):
        self._raise_what_a_gate_raised()
        super().check()

    def pump(self):
        for gate in self.gates.values():
            gate.flush()
        return super().pump()

    # -- what a fault asks for --------------------------------------------------------------------

    def ahead_of_cycle(self, number, act):
        """What this answers goes ahead of the nth RunPass. A RunPass in the answer takes it away."""
        self._at_cycle[number].append(act)

    def at_dispatch(self, point, act):
        """Right after that dispatch, before any executor has begun it."""
        self._at_dispatch[point.effect.operation].append(act)

    def intercept(self, point, wanted, act):
        """After that dispatch, the next message that is wanted becomes what `act` answers."""

        def filter_once(message):
            if not wanted(message):
                return None
            self._filters.remove(filter_once)
            return act(message)

        self.at_dispatch(point, lambda: self._filters.append(filter_once))

    def on_answer(self, point, act):
        """The same for the answer to the point's operation."""
        operation = point.effect.operation
        answers = lambda m: isinstance(m, msg.ExecutorResult) and m.operation == operation
        self.intercept(point, answers, act)

    def hear(self, act):
        heard = self._heard = []
        try:
            act()
        finally:
            self._heard = None
        return heard

    def once(self, condition, act):
        """When it is first so, after some step."""
        self._awaited.append((condition, act))

    def tell_later(self, seconds, message):
        self.after(seconds, lambda: self.cluster.tell(message))

    def strike(self, *grants):
        """A planted fault has found something to happen to, and may cost this."""
        self.struck += 1
        self.granted.extend(grants)

    def another_shape(self, groups, limits=None):
        """The message that asks for it, in the next generation."""
        self.generation += 1
        limits = dict(self.cluster.desired.limits) if limits is None else limits
        return msg.UpdateDesired(msg.ClusterShape(RUN, self.generation, groups, limits))

    # -- moves of a scenario ----------------------------------------------------------------------

    def converge(self):
        """Let time pass until the cluster is as wanted. Raises AssertionError when it takes longer
        than is allowed."""
        begun, nth = self.now, len(self.times)
        self.settle()
        while self.cluster.queued or not self.cluster.converged:
            due, allowed = self.due_at, self.allowed(nth)
            assert due is not None, "a wedge: not converged, and nothing is due ever again"
            took = (due - begun).total_seconds()
            assert took <= allowed, (
                f"a wedge: not converged within {allowed:g} s, the next thing is due after "
                f"{took:g} s: {self.cluster.status().nodes}"
            )
            self._advance_to(max(due, self.now))
        self.times.append((self.now - begun).total_seconds())

    def until(self, reached, seconds=1000.0):
        """Let time pass until it is so, or for so long: a fault may have led elsewhere."""
        end = later(self.now, timedelta(seconds=seconds))
        self.settle()
        while not reached() and (due := self.due_at) is not None and due <= end:
            self._advance_to(max(due, self.now))

    # -- what came out ----------------------------------------------------------------------------

    def is_live(self, effect):
        """Whether the effect's attempt is to become ready; also if the cycle that installs it is not
        over."""
        node = self.cluster.state.nodes.get(effect.node)
        if node is None or node.attempt < effect.operation.attempt:
            return True
        active = node.intent is msg.NodeIntent.ACTIVE and node.record.failed_at is None
        return active and node.attempt == effect.operation.attempt

    def is_over(self, effect):
        """Whether the node has another attempt, or is gone."""
        node = self.cluster.state.nodes.get(effect.node)
        return node is None or node.attempt != effect.operation.attempt

    def machines(self, node):
        return sum(provider.world.creations(node) for provider in self.providers)

    def provider_of(self, node):
        """Where the node is made, was made, or will be."""
        kind = self._kinds.get(node) or self.cluster.desired.expand()[node].provider
        return next(provider for provider in self.providers if provider.kind == kind)
