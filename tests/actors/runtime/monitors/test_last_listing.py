"""Machines that no node has, in a run that is too short for a regular listing."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster_reconciler.actors import DrainIncomplete
from cluster_reconciler.actors.runtime.driver_calls import DriverCalls
from cluster_reconciler.actors.runtime.monitors import leases as checks
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.memory import CallKind, MemoryProvider
from tests.kits.hangs import releasing
from tests.kits.runtime.cluster_kit import identity, nodes, started
from tests.kits.runtime.leases import make
from tests.kits.waiting import DEADLINE_S, NEVER, NEVER_S, until

pytestmark = pytest.mark.usefixtures("quiet_log")


def left_by(end):
    with pytest.raises(DrainIncomplete, match="machines of this run that no node has") as raised:
        end()
    return [left.lease_id for left in raised.value.left]


@pytest.mark.parametrize("lease_check", [30, 0.01])
def test_a_machine_that_belongs_to_no_node_is_reported_as_leftover_until_it_is_removed(lease_check):
    provider = MemoryProvider(settle_time=60)
    with started(provider, lease_check=lease_check) as cluster:
        stray, lease_id = make(provider, 9, "stray-0")

        assert left_by(cluster.drain) == [lease_id]
        if lease_check < 1:  # Later listings don't take it back.
            listed = len(provider.world.calls(CallKind.LIST_LEASES))
            until(lambda: len(provider.world.calls(CallKind.LIST_LEASES)) > listed + 2, "more")
        assert [left.lease_id for left in cluster.possibly_left()] == [lease_id]

        provider.remove(stray)
    assert cluster.possibly_left() == ()


def test_destroyed_machines_that_the_provider_still_lists_after_a_drain_cause_only_a_warning():
    # given a reclaimed machine and that of a node, which both stay listed
    provider = MemoryProvider()
    make(provider, 1)
    earlier = provider.list_leases(7)
    with started(provider, reclaim_leftovers=True) as cluster:
        provider.script.list().answer((*earlier, *provider.list_leases(7)), times=None)
        cluster.drain()
        [warning] = cluster.status().warnings
    assert warning.endswith(
        "check at the provider that they disappear: memory-7-g-0-1, memory-7-g-0-2"
    )


@pytest.mark.parametrize("hangs", [False, True])
def test_a_drain_succeeds_with_a_warning_when_its_check_for_leftover_machines_fails_or_hangs(
    hangs, monkeypatch
):
    monkeypatch.setattr(checks, "LAST_LISTING_MAX_S", 0 if hangs else NEVER_S)
    provider = MemoryProvider()
    with started(provider, count=0) as cluster:
        if hangs:
            provider.script.list().hang(limit=NEVER)
        else:
            provider.script.list().fail(OSError("down"))
        cluster.drain()
        [warning] = cluster.status().warnings
        provider.script.clear()
    assert warning.startswith("provider memory could not list its machines at the end: ")


def test_a_provider_error_in_the_check_for_leftover_machines_is_quoted_verbatim_in_the_warning(
    monkeypatch,
):
    monkeypatch.setattr(checks, "LAST_LISTING_MIN_S", NEVER_S)
    provider = MemoryProvider()
    with started(provider, count=0) as cluster:
        provider.script.list().fail(ProviderError("log in again"))
        cluster.drain()
        [warning] = cluster.status().warnings
    assert "could not list its machines at the end: log in again;" in warning


def test_closing_the_cluster_ends_a_drain_that_is_stuck_waiting_for_the_providers_machine_list(
    monkeypatch,
):
    monkeypatch.setattr(checks, "LAST_LISTING_MIN_S", NEVER_S)
    provider = MemoryProvider()
    cluster = started(provider)
    events = cluster.events()
    provider.close = lambda: None  # So that nothing releases the call.
    hang = provider.script.list().hang(limit=NEVER)
    with ThreadPoolExecutor() as threads, releasing(hang):
        draining = threads.submit(cluster.drain)
        assert hang.wait_until_reached()
        cluster.close(drain=False)
        draining.result(timeout=DEADLINE_S)
    assert any("closed before the answer" in event.text for event in events)


@pytest.mark.parametrize("end", ["close", "drain"])
def test_a_drain_that_another_close_overtakes_leaves_nothing_unchecked(monkeypatch, end):
    # given a close, as by `down`, that comes between the end of the nodes and the last listing
    cluster = started(MemoryProvider())
    wait_converged = DriverCalls.wait_converged

    def overtaken(calls, generation, _seconds):
        monkeypatch.setattr(DriverCalls, "wait_converged", wait_converged)
        in_time = wait_converged(calls, generation, DEADLINE_S)
        cluster.close()
        return in_time

    monkeypatch.setattr(DriverCalls, "wait_converged", overtaken)

    getattr(cluster, end)()

    assert cluster.unchecked() == ()


@pytest.mark.parametrize("made", [False, True])
@pytest.mark.parametrize("finds_right", [False, True])
def test_no_machine_leaks_unreported_when_a_create_call_returns_another_nodes_machine(
    made, finds_right
):
    # given a create, and perhaps a look, that is answered with the machine of g-0
    provider = MemoryProvider()
    cluster = started(provider)
    neighbours = provider.find_lease(identity("g-0", 1))
    provider.script.create().answer(neighbours, effect=made)
    if not finds_right:
        provider.find_lease = lambda _identity: neighbours

    cluster.update_desired(nodes(2, generation=2))
    cluster.wait_converged(timeout=DEADLINE_S)

    # then g-0 keeps its machine, and none is left without a word
    assert identity("g-0", 1) in provider.world.live
    if made and not finds_right:
        assert left_by(cluster.close) == ["memory-7-g-1-2"]
    else:
        assert provider.world.size == 2
        cluster.close()


@pytest.mark.parametrize("settle_time", [0, 0.2, 60])
def test_a_destroyed_machine_counts_as_leftover_if_the_provider_lists_it_for_longer_than_expected(
    settle_time,
):
    provider = MemoryProvider(settle_time=settle_time)
    provider.destroy_lease = lambda *_: True
    cluster = started(provider)
    if settle_time < 60:
        assert left_by(cluster.drain) == ["memory-7-g-0-1"]
    else:
        cluster.drain()
        assert "check at the provider that they disappear" in cluster.status().warnings[0]
    cluster.close(drain=False)


def test_shutdown_succeeds_if_the_last_machine_is_destroyed_while_checking_for_leftover_machines(
    monkeypatch,
):
    monkeypatch.setattr(checks, "LAST_LISTING_MIN_S", NEVER_S)
    provider, listing = MemoryProvider(), threading.Event()
    with started(provider) as cluster:
        destroy = provider.destroy_lease
        provider.destroy_lease = lambda *given: listing.wait(DEADLINE_S) and destroy(*given)

        def list_leases(_run):
            listing.set()
            until(lambda: not cluster.possibly_left(), "the end")
            return ()

        provider.list_leases = list_leases
        cluster.drain(timeout=0)


def test_a_late_reply_to_an_older_machine_list_request_does_not_hide_a_leftover_machine():
    provider, answer, asking = MemoryProvider(), threading.Event(), []
    cluster = started(provider, count=0)

    def late(_run):
        asking.append(threading.current_thread())
        answer.wait(DEADLINE_S)
        return ()

    provider.list_leases = late
    cluster.drain(timeout=0)
    until(lambda: asking, "the listing")
    del provider.list_leases
    _, lease_id = make(provider, 9, "stray-0")
    assert left_by(cluster.close) == [lease_id]
    answer.set()
    asking[0].join()
    assert [left.lease_id for left in cluster.possibly_left()] == [lease_id]


def test_a_second_drain_call_waits_half_as_long_for_a_provider_that_hangs_while_listing_machines(
    monkeypatch,
):
    monkeypatch.setattr(checks, "LAST_LISTING_MAX_S", 0.5)
    provider, answer = MemoryProvider(), threading.Event()
    with started(provider, count=0) as cluster:
        provider.list_leases = lambda _run: answer.wait(DEADLINE_S) and ()
        for seconds in (0.5, 0.25):
            cluster.drain()
            assert f"within {seconds} s" in cluster.status().warnings[0]
        answer.set()


def test_a_huge_error_message_from_listing_machines_is_truncated_and_escaped_in_the_status_warning():
    provider = MemoryProvider()
    with started(provider, count=0) as cluster:
        provider.script.list().fail(OSError("\x1b[2J\n" + "x" * 100_000))
        cluster.drain()
        [warning] = cluster.status().warnings
    assert (len(warning) < 3000, warning.isprintable()) == (True, True)


@pytest.mark.parametrize("times", [1, 2])
def test_drain_reports_leftover_machines_that_the_provider_created_despite_returning_an_error(
    times,
):
    def make_and_refuse(_call, effect):
        effect()
        raise ProviderError("try later")

    provider = MemoryProvider(settle_time=60)
    provider.script.create("g-0").play(make_and_refuse, times)
    cluster = started(provider)

    assert len(left_by(cluster.drain)) == times
    assert "has ended" not in str(cluster.status().warnings)
    cluster.close(drain=False)
