"""An incremental reconciler that is told of every change, and whose plans are all compared."""

from contextlib import contextmanager

from msgspec.structs import replace

from cluster_reconciler.decider import (
    ClusterState,
    Dispatch,
    IncrementalReconciler,
    expand_shape,
    reconcile,
    reconcile_node,
)
from cluster_reconciler.decider.transitions import apply
from tests.kits.decider.decider_words import POLICY, SPEC, at, but, group, shape


class Life:
    """Some nodes of group g, and their incremental reconciler."""

    def __init__(self, *nodes, count=None, in_flight=64, next_attempt):
        self.nodes = {node.record.logical_node_id: node for node in nodes}
        self.next_attempt = next_attempt
        self.incremental = IncrementalReconciler()
        self.in_flight = in_flight
        self.desired = self.wanted(1, len(nodes) if count is None else count)

    def wanted(self, generation, count, previous=None):
        limits = {"memory": self.in_flight}
        return expand_shape(
            shape(group(count=count), generation=generation, limits=limits), previous
        )

    def put(self, *nodes):
        for node in nodes:
            self.nodes[node.record.logical_node_id] = node
            self.incremental.touch(node.record.logical_node_id)

    def remove(self, *names):
        for name in names:
            del self.nodes[name]
            self.incremental.touch(name)

    @property
    def state(self):
        return ClusterState(0, self.next_attempt, self.nodes)

    def plan(self, seconds=0):
        """The plan of what has changed, which must equal the plan of all nodes."""
        plan = self.incremental.reconcile(self.state, self.desired, at(seconds))
        named = replace(plan, held_back=self.incremental.held_back())
        assert named == reconcile(self.state, self.desired, at(seconds))
        return named

    def dispatch(self, plan, seconds=0):
        """Apply every effect of the plan."""
        for action in plan.actions:
            self.put(apply(self.nodes[action.node], action, at(seconds), POLICY))


def named(node, number):
    """The node in slot g-NUMBER, as attempt NUMBER + 1."""
    name = f"g-{number}"
    join = replace(SPEC.swarm_join, expected_logical_node_id=name)
    desired = replace(node.record.desired, logical_node_id=name, swarm_join=join)
    return but(node, attempt=number + 1, logical_node_id=name, desired=desired)


def many(node, count):
    return tuple(named(node, number) for number in range(count))


def told(plan):
    """The name and node of each action."""
    return [
        (type(a.effect.command if isinstance(a, Dispatch) else a).__name__, a.node)
        for a in plan.actions
    ]


@contextmanager
def decisions(monkeypatch):
    """The nodes that are decided about inside the `with`."""
    decided = []

    def watched(node, spec, now):
        decided.append(node.record.logical_node_id)
        return reconcile_node(node, spec, now)

    with monkeypatch.context() as patch:
        patch.setattr("cluster_reconciler.decider.rule_choice.reconcile_node", watched)
        yield decided
