"""A cluster whose node has lost its connection to the listener."""

from contextlib import contextmanager
from datetime import timedelta

import pytest

from cluster_reconciler.actors import EventKind, NotConverged
from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.testing.words import T0
from cluster_reconciler.executors.providers.memory import CallKind, MemoryProvider
from tests.kits.runtime.cluster_kit import first, identity, started
from tests.kits.swarm_kit import WELCOME, World
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, NEVER, until

pytestmark = pytest.mark.usefixtures("quiet_log")

NODE = identity("g-0", 1)


class TickingClock(ManualClock):
    """Once started, it moves a little with each reading.

    The listener would take a larger step for a stall of its process, and begin its graces anew.
    """

    tick = timedelta(0)

    def start(self):
        self.tick = timedelta(milliseconds=20)

    def now(self):
        return self.advance(self.tick)


@contextmanager
def connected(grace=NEVER, clock=None):
    world, provider = World(), MemoryProvider()
    world.listener = SwarmListener(heartbeat=0.05, grace=grace, reconnect_grace=0.05, clock=clock)
    with started(provider, swarm=world.listener) as cluster:
        assert world.present(identity=NODE)[1] == WELCOME
        yield world, provider, cluster
    for each in world.sockets:
        each.close()


def test_a_node_may_reconnect_late_if_its_machine_still_exists():
    with connected() as (world, provider, cluster):
        world.sockets[0].close()
        until(lambda: provider.world.calls(CallKind.LOOKUP_ENDPOINT), "a direct look")
        assert cluster.status().warnings[0].startswith("nothing is heard of g-0; ")

        assert world.present(identity=NODE)[1] == WELCOME

        assert cluster.wait_converged(timeout=DEADLINE_S).warnings == ()
        assert provider.world.live == {NODE}


def test_a_disconnected_node_fails_when_the_provider_cannot_find_its_machine():
    with connected() as (world, provider, cluster):
        events = cluster.events()
        provider.remove(NODE)
        world.sockets[0].close()
        assert "0.05 s, and a direct look does not find it" in first(events, EventKind.FAILED).text


@pytest.mark.parametrize("looks_fail", [True, *proofs(False)])
def test_a_node_that_never_reconnects_is_restarted_even_if_its_machine_exists_or_cannot_be_checked(
    looks_fail,
):
    clock = TickingClock(T0)
    with connected(grace=0.5, clock=clock) as (world, provider, cluster):
        events = cluster.events()
        if looks_fail:
            provider.script.lookup().refuse("the credentials have expired", times=None)
        world.sockets[0].close()
        clock.start()
        assert "did not come back within 2.55 s" in first(events, EventKind.FAILED).text
        provider.script.clear()
        assert first(events, EventKind.READY).attempt == 2


def test_losing_all_heartbeat_connections_at_once_restarts_one_node_instead_of_the_whole_cluster():
    world, provider = World(), MemoryProvider()
    clock = TickingClock(T0)
    world.listener = SwarmListener(heartbeat=0.05, grace=0.4, reconnect_grace=0.05, clock=clock)
    with started(provider, count=6, swarm=world.listener) as cluster:
        events, old = cluster.events(), set(provider.world.live)
        for node in old:
            world.present(identity=node)
            world.sockets[-1].close()
        clock.start()
        first(events, EventKind.READY)
        [warning] = cluster.wait_converged(timeout=DEADLINE_S).warnings
        assert "only one is restarted" in warning
        assert len(old & provider.world.live) == 5


def test_the_not_converged_error_says_when_a_node_waits_for_the_provider_to_check_its_machine():
    with connected() as (world, provider, cluster):
        hang = provider.script.lookup().hang()
        world.sockets[0].close()
        assert hang.wait_until_reached()
        with pytest.raises(NotConverged, match="g-0 is running; waits for a direct check"):
            cluster.wait_converged(timeout=0)
        hang.release()
