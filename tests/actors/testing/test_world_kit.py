"""The test kit `SteppingWorld`: its clock, its slow calls, and the faults that its checks find."""

import pytest

from cluster_reconciler.actors.testing.words import NO_JITTER, group, shape
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from tests.kits.driver.driver_kit import World


def test_the_cluster_simulator_can_advance_its_clock_from_one_deadline_straight_to_the_next():
    world, moments = World(), []
    world.script.create().refuse(times=3)
    begun = world.now
    while world.run_to_next():
        moments.append((world.now - begun).total_seconds())
    assert (moments, world.cluster.converged) == ([1, 3, 7], True)


def test_a_simulated_slow_machine_creation_delays_only_the_node_that_needs_the_machine():
    world = World(2)
    world.slow(world.script.create("g-0"), seconds=50)
    for seconds in (0, 49.9):
        world.run(seconds)
        assert (world.ready, world.made("g-0")) == ({"g-1"}, 0)
    world.run(0.1)
    assert world.ready == {"g-0", "g-1"}


def test_waiting_for_a_condition_in_the_cluster_simulator_raises_on_timeout():
    world = World()
    world.script.create().refuse(times=None)
    with pytest.raises(AssertionError, match="not reached within 30"):
        world.run_until(lambda: world.cluster.converged, within=30)


def test_closing_the_cluster_simulator_ends_provider_calls_that_are_still_running():
    world = World()
    world.slow(world.script.create(), seconds=86_400)
    world.settle()
    assert len(world.executors.running) == 1
    world.close()
    assert len(world.executors.running) == 0


def a_world_without_an_account():
    """Its provider has no `world`, so that the listing tells which machines exist."""
    hidden = []

    class Plain:
        def __getattr__(self, name):
            if name == "world":
                raise AttributeError(name)
            return getattr(hidden[0], name)

    def made(now):
        hidden.append(MemoryProvider(now=now))
        return [Plain()]

    return SteppingWorld(shape(group()), retry=NO_JITTER, providers=made), hidden


def with_account():
    world = World()
    return world, [world.provider]


@pytest.mark.parametrize("made", [with_account, a_world_without_an_account])
@pytest.mark.parametrize(
    ("attempt", "found"),
    [(99, r"machines that nobody knows of.*attempt=99"), (1, "two machines or sessions of one")],
)
def test_the_cluster_simulator_raises_when_a_machine_has_no_node_or_a_node_has_two_machines(
    made, attempt, found
):
    world, providers = made()
    world.settle()
    assert (world.cluster.converged, len(world.live)) == (True, 1)
    wrong = world.identity("g-0", attempt)
    machine = providers[0].world.create(wrong, world.node("g-0").record.desired)
    with pytest.raises(AssertionError, match=found):
        world.settle()
    if attempt == 1:  # Two machines are an error even when one of them is gone.
        providers[0].world.destroy(machine.facts.lease_id)
        with pytest.raises(AssertionError, match=found):
            world.settle()


def test_the_cluster_simulator_raises_when_a_machine_reported_as_destroyed_still_exists():
    world = World()
    world.settle()
    world.script.destroy().lie()
    world.scale(0)
    with pytest.raises(AssertionError, match="nobody knows of"):
        world.settle()


def test_the_cluster_simulator_allows_injecting_faults_only_into_the_in_memory_provider():
    world, _ = a_world_without_an_account()
    with pytest.raises(ValueError, match="cannot script"):
        _ = world.provider
