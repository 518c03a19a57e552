"""Machines that no node has, in a run that is too short for a regular listing."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster_reconciler.actors import DrainIncomplete
from cluster_reconciler.executors.providers.memory import CallKind, MemoryProvider
from tests.process.process_kit import wait_until
from tests.runtime.cluster_kit import identity, nodes, started
from tests.runtime.test_lease_check import make

pytestmark = pytest.mark.usefixtures("quiet_log")


def left_by(end):
    with pytest.raises(DrainIncomplete, match="machines of this run that no node has") as raised:
        end()
    return [left.lease_id for left in raised.value.left]


@pytest.mark.parametrize("lease_check", [30, 0.01])
def test_a_drain_names_such_a_machine_until_somebody_has_ended_it(lease_check):
    provider = MemoryProvider(settle_time=60)
    with started(provider, lease_check=lease_check) as cluster:
        stray, lease_id = make(provider, 9, "stray-0")

        assert left_by(cluster.drain) == [lease_id]
        if lease_check < 1:  # Later listings don't take it back.
            listed = len(provider.world.calls(CallKind.LIST_LEASES))
            wait_until(lambda: len(provider.world.calls(CallKind.LIST_LEASES)) > listed + 2, "more")
        assert [left.lease_id for left in cluster.possibly_left()] == [lease_id]

        provider.remove(stray)
    assert cluster.possibly_left() == ()


def test_a_listing_that_lags_behind_confirmed_ends_is_only_a_warning():
    # given a reclaimed machine and that of a node, which both stay listed
    provider = MemoryProvider()
    make(provider, 1)
    earlier = provider.list_leases(7)
    with started(provider, reclaim_leftovers=True) as cluster:
        provider.script.list().answer((*earlier, *provider.list_leases(7)), times=None)
        cluster.drain()
        [warning] = cluster.status().warnings
    assert warning.endswith("see that they go: memory-7-g-0-1, memory-7-g-0-2")


@pytest.mark.parametrize("hangs", [False, True])
def test_a_listing_that_fails_or_hangs_is_only_a_warning(hangs):
    provider = MemoryProvider()
    with started(provider, count=0) as cluster:
        if hangs:
            provider.script.list().hang()
        else:
            provider.script.list().fail(OSError("down"))
        cluster.drain(timeout=1)
        [warning] = cluster.status().warnings
        provider.script.clear()
    assert warning.startswith("provider memory could not list its machines at the end: ")


def test_a_close_without_a_drain_ends_the_wait_for_the_listing():
    provider = MemoryProvider()
    cluster = started(provider)
    provider.close = lambda: None  # So that nothing releases the call.
    hang = provider.script.list().hang()
    with ThreadPoolExecutor() as threads:
        draining = threads.submit(cluster.drain)
        assert hang.wait_until_reached()
        cluster.close(drain=False)
        draining.result(timeout=2)
    hang.release()


@pytest.mark.parametrize("made", [False, True])
@pytest.mark.parametrize("finds_right", [False, True])
def test_a_machine_behind_an_answer_with_a_neighbours_id_is_ended_or_named(made, finds_right):
    # given a create, and perhaps a look, that is answered with the machine of g-0
    provider = MemoryProvider()
    cluster = started(provider)
    neighbours = provider.find_lease(identity("g-0", 1))
    provider.script.create().answer(neighbours, effect=made)
    if not finds_right:
        provider.find_lease = lambda _identity: neighbours

    cluster.update_desired(nodes(2, generation=2))
    cluster.wait_converged(timeout=20)

    # then g-0 keeps its machine, and none is left without a word
    assert identity("g-0", 1) in provider.world.live
    if made and not finds_right:
        assert left_by(cluster.close) == ["memory-7-g-1-2"]
    else:
        assert provider.world.size == 2
        cluster.close()
