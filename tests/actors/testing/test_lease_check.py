"""A `SteppingWorld` with `lease_check` lists its providers' machines, as a real cluster does."""

import pytest

from cluster_reconciler.actors import NotConverged
from cluster_reconciler.actors.testing.words import NO_JITTER
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors.providers.memory import CallKind, MemoryProvider
from tests.kits.runtime.cluster_kit import nodes, started
from tests.kits.waiting import until


def converged_world(count=2, **options):
    world = SteppingWorld(nodes(count), **{"retry": NO_JITTER, "lease_check": 30} | options)
    world.cluster.wait_converged()
    return world


def attempts(cluster):
    return [node.attempt for node in cluster.status().nodes if node.ready]


def listings(world):
    return len(world.provider.world.calls(CallKind.LIST_LEASES))


def test_by_default_no_machines_are_listed_and_the_schedule_ends():
    world = converged_world(lease_check=None)

    world.provider.remove(world.identity("g-1"))
    world.run(3600)

    assert (attempts(world.cluster), listings(world), world.run_to_next()) == ([1, 2], 0, False)


def test_a_vanished_machine_is_replaced_after_two_listings():
    world = converged_world()

    world.provider.remove(world.identity("g-1"))

    assert world.run_until(lambda: not world.cluster.converged, within=90) == 60
    world.cluster.wait_converged()
    assert attempts(world.cluster) == [1, 3]


def test_all_machines_are_replaced_if_all_have_vanished():
    world = converged_world(3)

    for node in world.ready:
        world.provider.remove(world.identity(node))
    world.run(120)

    assert (sorted(attempts(world.cluster)), world.cluster.status().warnings) == ([4, 5, 6], ())


def test_listings_that_are_wrongly_empty_cost_no_machine():
    world = converged_world()

    world.provider.script.list().empty(times=None)
    world.run(3600)

    assert attempts(world.cluster) == [1, 2]
    assert "does not list machines" in world.cluster.status().warnings[0]


@pytest.mark.slow
def test_a_failing_listing_gives_the_warning_of_a_real_cluster_and_delays_the_repair():
    # given the warnings of a real cluster whose listings fail
    provider = MemoryProvider()
    with started(provider, lease_check=0.01) as real:
        provider.script.list().refuse("503", times=None)
        until(lambda: real.status().warnings)
        warnings = real.status().warnings
        provider.script.clear()

    # when ten listings fail in a world that has lost a machine
    world = converged_world()
    world.provider.remove(world.identity("g-1"))
    world.provider.script.list().refuse("503", times=10)
    world.run(300)

    # then it warns once, and repairs the node when the listings work again
    assert (world.cluster.status().warnings, attempts(world.cluster)) == (warnings, [1, 2])
    assert tuple(e.text for e in world.cluster.events if e.kind == "warning") == warnings
    world.run(90)
    assert (world.cluster.status().warnings, attempts(world.cluster)) == ((), [1, 3])


def test_the_interval_begins_when_a_slow_listing_has_answered():
    world = converged_world()
    world.slow(world.provider.script.list(), seconds=20, times=None)

    world.provider.remove(world.identity("g-1"))

    assert world.run_until(lambda: not world.cluster.converged, within=200) == 100
    assert world.cluster.status().warnings == ()
    world.cluster.close()


def test_waits_end_although_another_listing_is_always_scheduled():
    world = converged_world()
    world.provider.script.list().refuse(times=None)

    assert world.run_to_next()
    with pytest.raises(AssertionError, match="no event came in a day"):
        next(world.cluster.events())
    with pytest.raises(AssertionError, match="not reached within 100"):
        world.run_until(lambda: False, within=100)
    world.provider.script.create().refuse(times=None)
    world.cluster.scale(g=3)
    with pytest.raises(NotConverged):
        world.cluster.wait_converged(600)
    world.cluster.close()

    assert (world.live, world.run_to_next()) == (frozenset(), False)


@pytest.mark.parametrize("interval", [0, -1, "soon"])
def test_an_invalid_interval_is_refused(interval):
    with pytest.raises(ValueError, match="lease_check"):
        SteppingWorld(nodes(1), lease_check=interval)
