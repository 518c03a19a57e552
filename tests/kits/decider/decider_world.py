"""A small world for the decider: its effects succeed, fail or get lost, and its leases are counted.

There is no driver and no thread: a step applies a plan, ends an effect, or reports something.  After
each step all checks run, the input must be unchanged, and every lease must be known to the state.
"""

from datetime import timedelta
from enum import StrEnum, auto

import msgspec
from msgspec.structs import replace

from cluster_reconciler import messages as m
from cluster_reconciler.decider import (
    ClusterState,
    Dispatch,
    Insert,
    Restart,
    RetryPolicy,
    check_converged,
    check_dispatch,
    check_plan,
    check_state,
    check_step,
    expand_shape,
    expire,
    observe,
    reconcile,
)
from cluster_reconciler.decider.transitions import apply, why_action_is_stale
from tests.kits.decider.decider_words import ENDPOINT, MEMORY, T0, group, shape

POLICY = RetryPolicy(jitter=0.5, seed=3)
TICKS = (1, 10, 61, 130, 3600)


class Step(StrEnum):
    """What can happen; the number beside it says to which node, or how much."""

    CYCLE = auto()
    ANSWER = auto()
    REFUSE = auto()
    REFUSE_FOR_GOOD = auto()
    LOSE_REPLY = auto()
    LOSE_REQUEST = auto()
    TICK = auto()
    RESIZE = auto()
    CHANGE = auto()
    JOIN = auto()
    CLOSE = auto()
    BREAK = auto()
    VANISH = auto()


class World:
    """The state, the pending effects, and the leases and sessions that really exist."""

    def __init__(self):
        self.now = T0
        self.state = ClusterState()
        self.generation = 1
        self.desired = expand_shape(shape(group(count=1)))
        self.open = {}
        self.leases = set()
        self.sessions = {}
        self.creates = 0

    def run(self, trace):
        for step, number in trace:
            before, held = self.state, self.desired
            encoded = encode((before, held))
            self.take(step, number)
            assert encode((before, held)) == encoded, f"{step} changed its input"
            check_step(before, self.state)
            self.check_truth()

    def check_truth(self):
        """The state is sound, and every lease belongs to an attempt that the state knows."""
        check_state(self.state)
        check_converged(self.state, self.desired)
        for node_id, attempt in self.leases:
            node = self.state.nodes.get(node_id)
            known = node is not None and node.attempt == attempt
            assert known, f"leaked: the lease of {node_id}, attempt {attempt}"
            assert node.record.stage is not m.NodeStage.DESTROYED, f"leaked by {node_id}"
        assert self.sessions.keys() <= self.leases, "a session has no lease"

    def take(self, step, number):
        match step:
            case Step.CYCLE:
                self.reconcile()
            case Step.TICK:
                self.tick(timedelta(seconds=TICKS[number % len(TICKS)]))
            case Step.RESIZE | Step.CHANGE:
                self.reshape(step, number)
            case Step.JOIN | Step.CLOSE | Step.BREAK | Step.VANISH:
                self.report(step, number)
            case _:
                if self.open:
                    self.answer(step, sorted(self.open)[number % len(self.open)])

    def put(self, node_id, node):
        """A new state with that node, or without it."""
        nodes = {**self.state.nodes, node_id: node}
        if node is None:
            del nodes[node_id]
        self.state = replace(self.state, nodes=nodes)

    def reconcile(self):
        """Apply a plan; how many actions it had."""
        plan = reconcile(self.state, self.desired, self.now)
        check_plan(self.state, self.desired, self.now, plan)
        for action in plan.actions:
            assert why_action_is_stale(self.state, action) is None
            node_id = action.node
            self.put(node_id, apply(self.state.nodes.get(node_id), action, self.now, POLICY))
            if isinstance(action, Insert | Restart):
                following = self.state.next_attempt_id + 1
                self.state = replace(self.state, next_attempt_id=following)
            if isinstance(action, Dispatch):
                check_dispatch(self.state, action.effect)
                self.open[node_id] = action.effect
        self.state = replace(self.state, observed_generation=plan.observed_generation)
        return len(plan.actions)

    def tick(self, wait):
        """Let time pass.  Of the effects that expire, half have happened."""
        self.now += wait
        for node_id, node in list(self.state.nodes.items()):
            judged = expire(node, self.now, POLICY)
            effect = self.open.pop(node_id, None) if judged.pending is None else None
            if effect is not None and effect.operation.sequence % 2:
                self.happen(effect)
            if judged is not node:
                self.put(node_id, judged)

    def reshape(self, step, number):
        """Another count (0 to 3), or another spec."""
        self.generation += 1
        count = number % 4 if step is Step.RESIZE else len(self.desired.nodes)
        command = str(number % 2) if step is Step.CHANGE else ""
        wanted = shape(
            group(count=count, command=command), generation=self.generation, limits={"memory": 2}
        )
        self.desired = expand_shape(wanted, self.desired)

    def answer(self, step, node_id):
        """End the pending effect of that node."""
        effect = self.open.pop(node_id)
        operation = effect.operation
        if step in {Step.ANSWER, Step.LOSE_REPLY}:
            outcome = self.happen(effect)
            if step is Step.ANSWER:
                self.fold(node_id, m.OperationSucceeded(operation, outcome))
                return
        disposition = {
            Step.REFUSE: m.Disposition.DEFINITE,
            Step.REFUSE_FOR_GOOD: m.Disposition.ATTEMPT_ENDING,
        }.get(step, m.Disposition.AMBIGUOUS)
        self.fold(node_id, m.OperationFailed(operation, m.EffectError(str(step), disposition)))

    def fold(self, node_id, news):
        """Take the observation in, unless it is ignored."""
        node = self.state.nodes.get(node_id)
        if node is not None:
            self.put(node_id, observe(node, news, self.now, POLICY))

    def happen(self, effect):
        """Carry the effect out; a create or start first looks whether its result exists."""
        key = (effect.node, effect.operation.attempt)
        look = m.is_adopt_only(effect.command)
        match m.kind_of(effect.command):
            case m.OperationKind.CREATE_LEASE:
                if look and key not in self.leases:
                    return m.LeaseAbsent()
                self.creates += key not in self.leases
                self.leases.add(key)
                lease = m.LeaseFacts(MEMORY, f"{key[0]}/{key[1]}")
                return m.LeaseCreated(lease, ENDPOINT if key[1] % 2 else None)
            case m.OperationKind.LOOKUP_ENDPOINT:
                return m.EndpointLookup(ENDPOINT) if key in self.leases else m.LeaseAbsent()
            case m.OperationKind.START_BOOTSTRAP:
                if key not in self.sessions:
                    if look or key not in self.leases:
                        return m.BootstrapAbsent()
                    number = key[1] * 1000 + effect.operation.sequence
                    self.sessions[key] = number
                return m.BootstrapStarted(self.sessions[key])
            case m.OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED:
                return m.BootstrapConvergenceAccepted()
            case m.OperationKind.CANCEL_BOOTSTRAP:
                self.sessions.pop(key, None)
                return m.BootstrapCancelled()
            case m.OperationKind.DESTROY_LEASE:
                self.sessions.pop(key, None)
                self.leases.discard(key)
                return m.LeaseDestroyed()

    def report(self, step, number):
        """Something happens to a session or lease, and is reported."""
        if not self.leases:
            return
        key = sorted(self.leases)[number % len(self.leases)]
        if step is Step.VANISH:
            self.leases.discard(key)
            self.sessions.pop(key, None)
            if self.state.nodes[key[0]].attempt == key[1]:
                self.fold(key[0], m.NodeLost("vanished"))
                if number // 4:
                    self.fold(key[0], m.MachineGone())
        elif (session := self.sessions.get(key)) is not None:
            news = {
                Step.JOIN: m.SwactorJoined(session, key[0]),
                Step.CLOSE: m.BootstrapClosed(session),
                Step.BREAK: m.BootstrapFailed(session, "broke"),
            }
            self.fold(key[0], news[step])

    def settle(self, wanted):
        """From now on every effect succeeds and every session joins."""
        self.desired = wanted
        for _ in range(400):
            for node_id in sorted(self.open):
                self.answer(Step.ANSWER, node_id)
            for number in range(len(self.leases)):
                self.report(Step.JOIN, number)
            if not self.reconcile() and not self.open:
                due = reconcile(self.state, wanted, self.now).requeue_at
                if due is None:
                    return
                self.tick(max(due - self.now, timedelta(0)))
            self.check_truth()
        stages = {name: str(node.record.stage) for name, node in self.state.nodes.items()}
        raise AssertionError(f"not settled: {stages}")


def encode(value):
    return msgspec.json.encode(value)
