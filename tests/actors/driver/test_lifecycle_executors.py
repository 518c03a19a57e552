"""Driver and executors together, stepped: repeated submissions, slow calls and late answers."""

import pytest

from cluster_reconciler.executors.providers.memory import CallKind
from cluster_reconciler.messages import OperationKind
from tests.kits.driver.driver_kit import World


def test_submitting_the_same_create_operation_repeatedly_creates_only_one_machine():
    world = World()
    [create] = world.cluster.drive()
    world.executors.submit(create)
    world.settle()
    before = world.cluster.state
    assert world.cluster.converged
    world.executors.submit(create)
    world.settle()
    assert (world.cluster.state, world.made()) == (before, 1)


def test_provider_calls_of_different_nodes_run_concurrently_with_one_call_per_node():
    world = World(3)
    world.slow(world.script.create(), seconds=200, times=3)
    world.run(150)
    running = [(o.identity.node, o.kind) for o in world.executors.running]
    assert running == [(f"g-{i}", OperationKind.CREATE_LEASE) for i in range(3)]
    world.run(120)
    assert (world.cluster.converged, world.made()) == (True, 3)


def test_cleanup_of_a_machine_that_is_gone_succeeds_at_once():
    world = World()
    world.script.start().never_join()
    world.settle()
    world.provider.remove(world.identity("g-0"))
    world.scale(0)
    world.settle()
    assert world.cluster.state.nodes == {}
    assert world.provider.world.story()[-2:] == ["cancel_bootstrap", "destroy_lease"]


@pytest.mark.parametrize("seconds", [119, 121, 300, 1000])
def test_a_destroy_that_succeeds_after_its_deadline_is_not_repeated(seconds):
    world = World(3)
    world.provider.destroys_at_any_time = False
    world.settle()
    world.slow(world.script.destroy(), seconds, times=None)
    world.scale(2)
    for _ in range(seconds + 70):
        world.cluster.trigger()
        world.run(1)
        assert len(world.executors.running) <= 1
    [destroy] = world.calls(CallKind.DESTROY_LEASE)
    assert destroy.argument.lease_id == "memory-7-g-2-3"
    assert (world.cluster.converged, len(world.live)) == (True, 2)


def test_cancelling_a_nodes_startup_is_not_retried_if_the_call_succeeds_after_timing_out():
    world = World()
    world.script.start().never_join()
    world.settle()
    world.slow(world.script.cancel(), 130, times=None)
    world.scale(0)
    world.run(200)
    assert (world.cluster.converged, len(world.calls(CallKind.CANCEL_BOOTSTRAP))) == (True, 1)


def test_a_node_becomes_ready_even_if_the_last_provider_call_of_its_startup_finishes_late():
    world = World()
    world.slow(world.script.accept(), 130, times=None, late_reply=False)
    world.run(200)
    assert (world.cluster.converged, world.made()) == (True, 1)
    assert len(world.calls(CallKind.ACCEPT_CONVERGENCE)) == 1


def test_the_call_to_destroy_a_machine_is_repeated_until_the_machine_is_gone():
    world = World()
    world.settle()
    world.script.destroy().unfinished(times=3)
    world.scale(0)
    world.run(6)
    assert (world.cluster.converged, len(world.calls(CallKind.DESTROY_LEASE))) == (True, 4)
