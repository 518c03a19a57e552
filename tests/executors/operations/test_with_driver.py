"""The real driver, executors and memory provider together, stepped.

After every step the world checks that the driver knows of every machine.
"""

from datetime import timedelta

import pytest

from cluster_reconciler.actors.testing.words import NO_JITTER, group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import RetryPolicy
from tests.kits.internals import attempt_count, operation_count


def world_of(count=1, settle=0, retry=NO_JITTER):
    return SteppingWorld(shape(group(count=count)), retry=retry, settle_time=settle)


def remove_all(world):
    world.cluster.update_desired(shape(group(count=0), generation=2))


def test_a_killed_executor_neither_duplicates_its_machine_nor_delays_other_nodes():
    world = world_of(3)
    world.provider.script.create("g-1").fail_after_effect(SystemExit("killed"))
    world.settle()
    ready = {node_id: node.record.ready for node_id, node in world.cluster.state.nodes.items()}
    assert ready == {"g-0": True, "g-1": False, "g-2": True}
    world.run(5)
    assert world.cluster.converged
    assert world.provider.world.creations("g-1") == 1
    remove_all(world)
    world.settle()
    assert (world.provider.world.live, world.cluster.state.nodes) == (frozenset(), {})
    assert (attempt_count(world.executors), operation_count(world.executors)) == (0, 0)


def test_scaling_to_zero_after_a_lost_create_reply_finds_and_destroys_the_machine():
    world = world_of(settle=5)
    world.provider.script.create().lose_reply()
    world.provider.read_lag = timedelta(seconds=4)
    world.settle()
    remove_all(world)
    world.settle()
    assert len(world.provider.world.live) == 1
    world.run(10)
    assert (world.provider.world.live, world.cluster.state.nodes) == (frozenset(), {})
    assert world.provider.world.creations() == 1


@pytest.mark.parametrize("fault", ["lose_reply", "close_early", "fail_later", "answer"])
def test_the_cluster_recovers_from_each_kind_of_node_startup_failure(fault):
    world = world_of(2)
    options = {"value": "started", "effect": True} if fault == "answer" else {}
    getattr(world.provider.script.start("g-0", 1), fault)(**options)
    world.run(10)
    assert world.cluster.converged
    assert (len(world.provider.world.live), world.provider.world.sessions) == (2, ())


def test_repeated_start_failures_leak_no_machines_or_executor_records():
    delay = timedelta(milliseconds=10)
    world = world_of(retry=RetryPolicy(jitter=0.0, initial_delay=delay, max_delay=delay))
    world.provider.script.start().fail_later(times=None)
    world.run_until(lambda: world.cluster.state.next_attempt_id >= 50, within=60)
    assert len(world.provider.world.live) <= 1
    assert attempt_count(world.executors) <= 1
    assert operation_count(world.executors) <= 32
