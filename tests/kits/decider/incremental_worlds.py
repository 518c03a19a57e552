"""Worlds that compare each incremental plan with a full one."""

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider import (
    ClusterState,
    IncrementalReconciler,
    expand_shape,
    is_converged,
    is_overdue,
    reconcile,
)
from cluster_reconciler.messages import LeaseCreated, LogicalNodeId, MachineGone
from cluster_reconciler.messages.group import REPAIR_SHARE
from tests.kits.decider.decider_words import at, but, fold, group, lost, ready, shape
from tests.kits.decider.decider_world import Step, World
from tests.kits.decider.kept_decisions import kept_by
from tests.kits.decider.product import cases


class Watched:
    """An incremental reconciler that is compared with the full one."""

    def __init__(self):
        self.incremental = IncrementalReconciler()
        self.nodes = {}  # changed in place, as by the driver

    def put(self, node_id, node):
        if node is None:
            self.nodes.pop(node_id, None)
        else:
            self.nodes[node_id] = node
        self.incremental.touch(node_id)

    def compare(self, desired, seconds, next_attempt):
        """The plan, convergence, and what is kept, beside a reconciler that starts anew."""
        ours, now = self.incremental, at(seconds)
        state = ClusterState(0, next_attempt, self.nodes)
        plan = ours.reconcile(state, desired, now)
        assert replace(plan, held_back=ours.held_back()) == reconcile(state, desired, now)
        anew = IncrementalReconciler()
        assert anew.reconcile(state, desired, now) == plan
        assert kept_by(ours) == kept_by(anew)
        assert ours.is_converged(state, desired) == is_converged(state, desired)

    def compare_overdue(self, seconds):
        """What is overdue.  Asking decides about these nodes again, which can hide a fault of the next
        plan, so it is not asked before each."""
        now = at(seconds)
        every = sorted(n for n, node in self.nodes.items() if is_overdue(node, now))
        assert self.incremental.overdue(ClusterState(nodes=self.nodes), now) == every


class WatchedWorld(World):
    """A world of two providers with limits, whose every change is reported."""

    def __init__(self, asked, first_attempt):
        super().__init__()
        self.state = ClusterState(next_attempt_id=first_attempt)
        self.watched = Watched()
        self._asked = asked
        self._steps = 0

    def put(self, node_id, node):
        super().put(node_id, node)
        self.watched.put(node_id, node)

    def take(self, step, number):
        super().take(step, number)
        if self._steps in self._asked:
            self.compare()
        elif number % 2:
            self.watched.compare_overdue(self._seconds)
        self._steps += 1

    def reconcile(self):
        self.compare()
        done = super().reconcile()
        live = replace(self.state, nodes=self.watched.nodes)
        converged = self.watched.incremental.is_converged(live, self.desired)
        assert converged == is_converged(self.state, self.desired)
        return done

    def compare(self):
        assert self.watched.nodes == self.state.nodes
        self.watched.compare(self.desired, self._seconds, self.state.next_attempt_id)

    @property
    def _seconds(self):
        return (self.now - at(0)).total_seconds()

    def reshape(self, step, number):
        """Other counts, another spec, and other limits."""
        self.generation += 1
        first = number % 4 if step is Step.RESIZE else len(self.desired.nodes)
        groups = (
            group(count=first, command=str(number % 2) if step is Step.CHANGE else ""),
            group("h", count=number % 3, provider="other"),
        )
        limits = {"memory": 1 + number % 2, "other": 1}
        wanted = shape(*groups, generation=self.generation, limits=limits)
        self.desired = expand_shape(wanted, self.desired)

    def happen(self, effect):
        outcome = super().happen(effect)
        if isinstance(outcome, LeaseCreated):
            provider = self.state.nodes[effect.node].record.desired.provider
            outcome = replace(outcome, lease=replace(outcome.lease, provider=provider))
        return outcome


GROUPS = {"g": "memory", "h": "other"}
NAMES = tuple(f"{name}-{n}" for name in GROUPS for n in range(3))


class Put(Struct, frozen=True):
    node: LogicalNodeId
    case: int
    failures: int


class Take(Struct, frozen=True):
    node: LogicalNodeId


class Wait(Struct, frozen=True):
    seconds: float


class Want(Struct, frozen=True):
    """Another shape."""

    counts: tuple[int, int]
    command: str
    in_flight: tuple[int, int]
    repair_share: float = REPAIR_SHARE


class Lose(Struct, frozen=True):
    """All nodes of a group were ready and are lost, and some of the losses are confirmed."""

    group: str
    confirmed: frozenset[int]


class Reload(Struct, frozen=True):
    """The state has another dict of nodes from now on."""


class Plan(Struct, frozen=True):
    """A plan that nobody applies."""


class Judge(Struct, frozen=True):
    """What is overdue?"""


class MadeStates:
    """Nodes of any consistent kind, which are only put and taken away."""

    def __init__(self):
        self.watched = Watched()
        self.desired = expand_shape(shape(group(), limits={"memory": 1}))
        self.seconds = 98.0
        self.generation = 1

    def take(self, act, next_attempt):
        if isinstance(act, Put):
            self.watched.put(act.node, made(act))
        elif isinstance(act, Lose):
            for number in range(3):
                name = f"{act.group}-{number}"
                node = placed(lost(ready()), name, 1)
                is_confirmed = number in act.confirmed
                self.watched.put(name, fold(node, MachineGone()) if is_confirmed else node)
        elif isinstance(act, Take):
            self.watched.put(act.node, None)
        elif isinstance(act, Wait):
            self.seconds += act.seconds
        elif isinstance(act, Want):
            self._want(act)
        elif isinstance(act, Reload):
            self.watched.nodes = dict(self.watched.nodes)
        elif isinstance(act, Judge):
            self.watched.compare_overdue(self.seconds)
        else:
            self.watched.compare(self.desired, self.seconds, next_attempt)

    def _want(self, act):
        self.generation += 1
        groups = (
            group(name, count, provider=provider, command=act.command)
            for (name, provider), count in zip(GROUPS.items(), act.counts, strict=True)
        )
        groups = (replace(one, repair_share=act.repair_share) for one in groups)
        limits = dict(zip(GROUPS.values(), act.in_flight, strict=True))
        wanted = shape(*groups, generation=self.generation, limits=limits)
        self.desired = expand_shape(wanted, self.desired)


MADE = tuple(cases().values())


def made(act):
    """The node of that case, in that slot and with its provider."""
    return placed(MADE[act.case], act.node, act.failures)


def placed(node, name, failures):
    group_id = name[0]
    join = replace(node.record.desired.swarm_join, expected_logical_node_id=name)
    names = {"logical_node_id": name, "group_id": group_id}
    provider = GROUPS[group_id]
    desired = replace(node.record.desired, provider=provider, swarm_join=join, **names)
    lease = node.record.lease and replace(node.record.lease, provider=provider)
    facts = {"attempt": 1, "consecutive_failures": failures, "lease": lease}
    return but(node, desired=desired, **names, **facts)
