"""A stepped cluster: nodes do not hinder one another, and nothing is asked too often."""

from datetime import timedelta
from itertools import pairwise

import pytest

from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.testing.words import NO_JITTER, group
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors.providers.memory import CallKind
from cluster_reconciler.messages import ClusterShape, NodeIntent, ProviderLimits
from tests.kits.driver.driver_kit import World, texts
from tests.kits.internals import forget_events

pytestmark = pytest.mark.usefixtures("quiet_log")

FOREVER = timedelta(days=30).total_seconds()


def test_nodes_start_up_to_the_provider_capacity_and_the_rest_follow_when_it_grows():
    # given a provider with room for two of five machines, and for all after a minute
    world = World(5)
    world.provider.capacity = 2
    world.after(60, lambda: setattr(world.provider, "capacity", None))
    world.settle()
    assert (len(world.ready), len(world.live)) == (2, 2)
    world.run(130)
    assert (world.cluster.converged, world.made()) == (True, 5)


def test_a_node_that_cannot_be_destroyed_does_not_block_the_others():
    world = World(8)
    world.settle()
    world.slow(world.script.destroy("g-0"), seconds=FOREVER, times=None)
    world.scale(0)
    world.settle()
    assert (list(world.cluster.state.nodes), len(world.live)) == (["g-0"], 1)

    # the status says what it does, and that it has failed
    world.run(1000)
    [status] = world.cluster.status().nodes
    assert (status.intent, status.consecutive_failures > 1) == (NodeIntent.DELETING, True)
    assert "end its machine" in status.last_error
    world.close()


@pytest.mark.parametrize("limit", [64, 3])
def test_hanging_calls_to_destroy_machines_do_not_delay_the_start_of_new_nodes(limit):
    def wanted(a, b, generation):
        limits = {"memory": ProviderLimits(in_flight=limit)}
        return ClusterShape(7, generation, (group("a", a), group("b", b)), limits)

    world = SteppingWorld(wanted(3, 2, 1), retry=NO_JITTER)
    world.settle()
    world.slow(world.provider.script.destroy(), seconds=FOREVER, times=None)
    world.cluster.update_desired(wanted(0, 2, 2))
    world.run(3600)
    world.cluster.update_desired(wanted(0, 20, 3))
    world.settle()
    assert world.ready == {f"b-{index}" for index in range(20)}
    world.close()


def test_a_node_that_never_joins_is_replaced_after_the_join_timeout():
    world = World(retry=RetryPolicy(jitter=0.0, join_timeout=timedelta(minutes=15)))
    world.script.start("g-0", 1).never_join()
    world.run(899)
    first = world.identity("g-0")
    assert world.live == {first}
    world.run(1.5)
    [status] = world.cluster.status().nodes
    assert world.live == frozenset()
    assert status.last_error == (
        "it did not connect within join_timeout (900 s), last step: its command runs"
    )
    world.run(1)
    assert (world.cluster.converged, world.identity("g-0").attempt) == (True, first.attempt + 1)


def test_repeating_a_scale_down_during_slow_destroys_removes_no_extra_nodes():
    # given six nodes, of which two are being destroyed while four are asked for again
    world = World(6)
    world.settle()
    world.slow(world.script.destroy(), seconds=50, times=None)
    for generation in (2, 3):
        world.scale(4, generation)
        world.run(10)
    assert len(world.cluster.state.nodes) == 6
    world.run(40)
    assert (world.cluster.converged, world.made()) == (True, 6)
    assert world.ready == {"g-0", "g-1", "g-2", "g-3"}


def test_a_machine_that_is_slow_to_be_destroyed_is_polled_at_growing_intervals():
    # given a provider that always answers that the machine is still there
    world = World(6)
    world.settle()
    world.script.destroy("g-5").unfinished(times=None)
    world.scale(5)

    # when there is something new in each second of ten minutes
    for _ in range(600):
        world.cluster.trigger()
        world.run(1)

    # then the first waits are the probe interval, and the last one is a minute
    asked = [call.at for call in world.calls(CallKind.DESTROY_LEASE)]
    waits = [(later - earlier).total_seconds() for earlier, later in pairwise(asked)]
    assert (waits[:5], waits[-1], waits == sorted(waits)) == ([2] * 5, 60, True)
    assert len(waits) < 30


def test_a_converged_cluster_runs_only_periodic_check_cycles_and_calls_no_provider():
    world = World(50, safety_tick=timedelta(seconds=30))
    world.settle()
    assert world.cluster.converged
    world.provider.world.forget()
    forget_events(world.cluster)
    passes = world.cluster.passes
    world.run(600)
    assert (world.cluster.passes - passes, world.calls(), world.cluster.events) == (20, (), ())


def test_a_refused_machine_request_is_retried_with_exponential_backoff_unaffected_by_other_nodes():
    world = World(10)
    world.script.create("g-0").refuse("no such image", times=8)
    world.run(400)
    creates = world.calls(CallKind.CREATE_LEASE, "g-0")
    waits = [(b.at - a.at).total_seconds() for a, b in pairwise(creates)]
    assert (waits, world.cluster.converged) == ([1, 2, 4, 8, 16, 32, 60, 60], True)
    assert {create.identity for create in creates} == {world.identity("g-0", 1)}


def test_a_node_whose_startup_always_fails_waits_for_its_backoff_before_every_restart():
    # given a bootstrap that fails after 100 ms each time, and is reported twice
    world = World()
    world.script.start().never_join(times=None)
    restart_at, began = {}, {}

    # when an hour passes
    end = world.now + timedelta(hours=1)
    while world.now < end:
        world.settle()
        node = world.node("g-0")
        if node.active_bootstrap is not None:
            began[node.attempt] = world.now
            world.run(0.1)
            world.lose("g-0", "exit code 1")
            world.provider.end_session(world.identity("g-0"), "exit code 1")
            world.cluster.drive()
            restart_at[node.attempt] = world.node("g-0").retry.restart_at
        world.run_to_next()

    # then no attempt began early, and there are as many as the longest wait allows
    assert all(began[n] >= restart_at[n - 1] for n in began if n > 1)
    assert len(texts(world.cluster, EventKind.FAILED)) == len(restart_at)
    assert 60 <= len(began) <= 67
    assert world.cluster.state.next_attempt_id - 1 - len(began) in (0, 1)


def test_the_cluster_recovers_within_a_minute_after_a_long_provider_outage():
    class NeverSeenBeforeError(Exception):
        pass

    world = World()
    for calls in (world.script.create(), world.script.find()):
        calls.fail(NeverSeenBeforeError("E-4711"), times=None)
    world.run(1800)
    [status] = world.cluster.status().nodes
    assert "E-4711" in status.last_error
    world.script.clear()
    assert world.run_until(lambda: world.cluster.converged, within=180) <= 61
