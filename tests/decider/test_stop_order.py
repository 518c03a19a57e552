"""Nodes that name a node stop before it, and never keep it for long."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runtime.drain_time import (
    default_drain_timeout,
    dependency_wait_limit,
)
from cluster_reconciler.actors.testing.words import NO_JITTER, T0, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider.stop_order import max_wait_for_clients
from cluster_reconciler.messages import BootSpec, Budget, Drain, Lifecycle, ProviderLimits
from tests.kits.decider.broken.budget import Rented
from tests.kits.decider.broken.stop_order import BROKEN_ORDER, HEAD, checked_plan, deleting, plain
from tests.kits.decider.lives_kit import World, gang, job, service
from tests.kits.trace.replay_kit import proved, trace_world

pytestmark = pytest.mark.usefixtures("quiet_log")

STOPS = ("cancel_bootstrap", "stop_command", "destroy_lease")


def takes(world, seconds, *nodes):
    """The first call that stops each of these nodes takes so long."""
    script = world.provider.script
    for node in nodes:
        world.slow((script.stop if world.node(node).life else script.destroy)(node), seconds)


def stops(world, seconds=200):
    """Let time pass.  Returns how many seconds from now each node's stop has begun."""
    begun, found = world.now, {}
    world.run(seconds)
    for call in reversed(world.provider.world.calls()):
        if call.kind in STOPS and call.at >= begun:
            found[call.identity.node] = (call.at - begun).total_seconds()
    return found


both = pytest.mark.parametrize("kind", [plain, service], ids=["plain", "with lives"])
ENDINGS = {
    "a drain": lambda world, kind: world.cluster.tell(Drain()),
    "removed groups": lambda world, kind: world.change(kind("other", 0)),
    "counts of 0": lambda world, kind: world.change(kind("head", 0), kind("w", 0, env=HEAD)),
    "stop": lambda world, kind: world.order("stop", "head", "w"),
    "changed groups": lambda world, kind: world.change(
        kind("head", env={"A": "b"}), kind("w", 2, env={**HEAD, "A": "b"})
    ),
}


@pytest.mark.slow
@both
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_head_node_is_stopped_only_after_all_workers_that_use_its_address_have_stopped(
    kind, ending
):
    world = World(kind("head"), kind("w", 2, env=HEAD))
    takes(world, 3, "w-0")
    takes(world, 7, "w-1")

    ENDINGS[ending](world, kind)

    assert stops(world) == {"w-0": 0, "w-1": 0, "head-0": 7}


@both
def test_status_shows_which_workers_must_stop_before_the_head_node_and_their_deadline(kind):
    world = World(kind("head"), kind("w", 2, env=HEAD))
    takes(world, 5, "w-0", "w-1")

    world.cluster.tell(Drain())
    world.run(1)

    head = world.status("head-0")
    assert (head.waits_for, head.until) == ("w-0, w-1 to stop first", T0 + timedelta(seconds=14))
    world.run(10)


def test_stopping_only_the_head_node_does_not_wait_for_running_workers():
    world = World(plain("head"), plain("w", env=HEAD))

    world.order("stop", "head")

    assert stops(world) == {"head-0": 0}


def test_a_chain_of_dependent_nodes_stops_in_reverse_order_and_each_node_gets_its_own_stop_timeout():
    world = World(plain("head"), plain("api", env=HEAD), service("web", env={"A": "address:api-0"}))
    takes(world, 9, "api-0", "web-0")

    world.cluster.tell(Drain())

    assert stops(world) == {"web-0": 0, "api-0": 9, "head-0": 18}


def test_the_head_node_stops_after_all_workers_even_if_only_two_workers_can_be_stopped_at_a_time():
    limits = {"memory": ProviderLimits(2)}
    world = Rented(plain("head"), plain("w", 5, env=HEAD), limits=limits)
    takes(world, 9, *(f"w-{n}" for n in range(5)))

    world.cluster.tell(Drain())

    assert stops(world)["head-0"] == 27


def test_a_node_stops_last_in_its_group_if_the_other_members_use_its_address():
    world = World(plain("head", 2, env=HEAD))
    takes(world, 3, "head-1")

    world.cluster.tell(Drain())

    assert stops(world) == {"head-1": 0, "head-0": 3}


def test_shutdown_stops_a_worker_before_any_member_of_the_gang_it_depends_on():
    world = World(service("head", 2, together=True), plain("w", env=HEAD))
    takes(world, 3, "w-0", "head-1")

    world.cluster.tell(Drain())

    assert stops(world) == {"w-0": 0, "head-0": 3, "head-1": 3}


def test_shutdown_stops_all_nodes_of_a_gang_scheduled_job_together_and_then_the_node_that_they_depend_on():
    world = World(plain("head"), gang("w", 2, env=HEAD))
    takes(world, 3, "w-1")

    world.cluster.tell(Drain())

    assert stops(world) == {"w-0": 0, "w-1": 0, "head-0": 3}


def test_nodes_with_a_circular_address_dependency_stop_at_the_same_time():
    # Given an old a-0 that names b-0, and a new b-0 that names a-0
    world = World(plain("a", env={"B": "address:b-0"}), plain("b"))
    a, b = (world.node(name) for name in ("a-0", "b-0"))
    spec = replace(b.record.desired, boot=BootSpec(env={"A": "address:a-0"}))
    b = replace(b, record=replace(b.record, desired=spec))

    plan = checked_plan(deleting(a, b))

    assert [action.node for action in plan.actions] == ["a-0", "b-0"]


@both
def test_an_unresponsive_worker_delays_stopping_the_head_node_only_until_the_workers_stop_timeout(
    kind,
):
    world = World(kind("head"), kind("w", env=HEAD))
    takes(world, 100, "w-0")

    world.cluster.tell(Drain())

    assert stops(world) == {"w-0": 0, "head-0": 14}


def test_a_failure_to_stop_a_worker_does_not_delay_stopping_the_head_node():
    world = World(plain("head"), plain("w", env=HEAD, stop_time=600))
    world.provider.script.destroy("w-0").refuse(times=5)

    world.cluster.tell(Drain())

    assert stops(world) == {"w-0": 0, "head-0": 0}


def test_shutdown_stops_the_head_node_after_a_timeout_if_a_worker_is_stuck_starting():
    world = World(plain("head"))
    world.slow(world.provider.script.start("w-0"), 100)
    world.change(plain("head"), plain("w", env=HEAD))

    world.cluster.tell(Drain())

    assert stops(world) == {"head-0": 14, "w-0": 100}


def test_the_head_node_stops_without_waiting_for_a_workers_output_fetch():
    world = World(plain("head"), job("w", env=HEAD, outputs=("model.pt",)))
    takes(world, 2, "w-0")
    world.slow(world.provider.script.fetch("w-0"), 100)

    world.cluster.tell(Drain())

    assert stops(world) == {"w-0": 0, "head-0": 2}


def test_a_second_shutdown_request_can_shorten_the_wait_for_slow_workers():
    world = World(plain("head"), plain("w", env=HEAD, stop_time=600))
    takes(world, 100, "w-0")
    world.cluster.tell(Drain())
    world.run(1)

    world.cluster.tell(Drain(timedelta(seconds=20)))

    assert stops(world) == {"head-0": 20}


def test_running_out_of_budget_stops_the_head_node_in_time_even_if_its_workers_are_slow_to_stop():
    budget = Budget(total=2.0, margin=timedelta(seconds=60))
    world = Rented(plain("head"), plain("w", env=HEAD, stop_time=600), budget=budget)
    takes(world, 100, "w-0")

    begun = stops(world, 4000)

    assert begun["head-0"] - begun["w-0"] == pytest.approx((54 - 14) * 0.8)


@pytest.mark.parametrize(
    ("limit", "boot", "wait"),
    [
        (114, BootSpec(), 80),
        (114, BootSpec(lifecycle=Lifecycle(outputs=("db",))), 50),
        (10, BootSpec(), 2),
        (60, BootSpec(stop_time=timedelta(seconds=60)), 0),
        (-1, BootSpec(), 0),
    ],
)
def test_waiting_for_workers_to_stop_leaves_enough_of_the_shutdown_timeout_to_stop_the_head_node(
    limit, boot, wait
):
    assert max_wait_for_clients(timedelta(seconds=limit), [boot]) == timedelta(seconds=wait)


def test_the_default_drain_timeout_allows_workers_and_head_to_stop_in_sequence():
    groups = plain("head", stop_time=96), plain("w", 2, env=HEAD, stop_time=596)
    nodes = shape(*groups).expand().values()

    limit = default_drain_timeout(nodes, {})

    assert limit == timedelta(seconds=600 + 100 + 60)
    assert dependency_wait_limit(limit, nodes, {}) == timedelta(seconds=630)
    assert dependency_wait_limit(timedelta(seconds=200), nodes, {}) == timedelta(seconds=80)


def test_the_trace_of_ordered_stops_replays_identically(tmp_path):
    world = SteppingWorld(shape(plain("head"), plain("w", env=HEAD)), retry=NO_JITTER)
    writer = trace_world(world, path := tmp_path / "trace.jsonl", NO_JITTER)
    world.settle()
    world.cluster.tell(Drain(timedelta(seconds=30)))
    world.settle()
    writer.close()

    proved(path)


# -- the checks -----------------------------------------------------------------------------------


@pytest.mark.parametrize(("said", "check"), BROKEN_ORDER)
def test_invariant_checks_report_plans_that_violate_the_stop_order(said, check):
    with pytest.raises(AssertionError, match=said):
        check()
