"""Plans that break the order of stops."""

from datetime import timedelta
from functools import partial

from msgspec.structs import replace

from cluster_reconciler import decider as d
from cluster_reconciler.actors.testing import words
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, shape
from cluster_reconciler.decider.invariants.plan import check_actions
from cluster_reconciler.decider.transitions import apply
from cluster_reconciler.messages import BootSpec
from tests.kits.decider.lives_kit import World

HEAD = {"HEAD": "address:head-0"}


def plain(name, count=1, env=None, stop_time=10, **keys):
    boot = BootSpec("", (), "run", env=env or {}, stop_time=timedelta(seconds=stop_time))
    return replace(words.group(name, count), boot=boot, **keys)


NO_NODES = d.expand_shape(replace(shape(), groups=()))


def deleting(*nodes):
    ends = ((node, d.BeginDelete(node.record.logical_node_id, node.attempt)) for node in nodes)
    return d.ClusterState(1, 9, {end.node: apply(node, end, T0, NO_JITTER) for node, end in ends})


def checked_plan(state):
    plan = d.reconcile(state, NO_NODES, T0)
    d.check_plan(state, NO_NODES, T0, plan)
    return plan


def planned_without(rule):
    world = World(plain("head"), plain("w", env=HEAD))
    state = deleting(world.node("head-0"), world.node("w-0"))
    if rule == "the order":
        # Plan for the head as if its client did not exist.
        plan = checked_plan(deleting(world.node("head-0")))
    else:
        plan, state = checked_plan(state), replace(state, ordered_until=T0 + timedelta(seconds=5))
    check_actions(state, NO_NODES, T0, plan)


BROKEN_ORDER = [
    ("stops before a node that names it", partial(planned_without, "the order")),
    ("is awaited beyond", partial(planned_without, "its limit")),
]
