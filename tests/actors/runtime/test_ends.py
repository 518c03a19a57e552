"""How a cluster ends, and how a start that fails ends: everything that was started is stopped."""

import gc
import itertools
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors import (
    ClusterClosed,
    DrainIncomplete,
    EventKind,
    RetryPolicy,
    StartFailed,
)
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.actors.trace.format import ExecutorCall
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import AttemptIdentity, LeaseFacts, ShapeRefused
from tests.kits.baseline import Baseline
from tests.kits.clocks import SteppedClock
from tests.kits.hangs import releasing
from tests.kits.log_kit import logged
from tests.kits.runtime.cluster_kit import QUICK, first, nodes, start, started
from tests.kits.trace.replay_kit import proved
from tests.kits.waiting import DEADLINE_S, NEVER, NEVER_S, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


class LockedMemory(MemoryProvider):
    """With a lock, as the process provider has one."""

    locked = False

    def lock_run(self, _run_id):
        self.locked = True
        return SimpleNamespace(close=lambda: setattr(self, "locked", False))


# -- closing ---------------------------------------------------------------------------------------


def test_two_concurrent_cluster_close_calls_both_return_only_after_the_machines_are_destroyed():
    provider = MemoryProvider()
    cluster = started(provider)
    hang = provider.script.destroy("g-0").hang()
    with ThreadPoolExecutor() as pool:
        closing = [pool.submit(cluster.close) for _ in range(2)]
        assert hang.wait_until_reached()
        assert [one.done() for one in closing] == [False, False]
        hang.release()
        assert [one.result(timeout=DEADLINE_S) for one in closing] == [None, None]
    assert (provider.world.leases, provider.closed) == ((), True)


def test_a_forced_close_makes_a_graceful_close_in_another_thread_raise_and_list_the_remaining_machines():
    provider = MemoryProvider()
    cluster = started(provider)
    hang = provider.script.destroy("g-0").hang(limit=NEVER)
    with ThreadPoolExecutor() as pool, releasing(hang):
        draining = pool.submit(cluster.close)
        assert hang.wait_until_reached()
        cluster.close(drain=False)
        with pytest.raises(DrainIncomplete) as raised:
            draining.result(timeout=DEADLINE_S)
    assert [left.node for left in raised.value.left] == ["g-0"]


def test_a_closed_cluster_refuses_every_call():
    cluster = started()
    cluster.close()
    for ask in (cluster.status, cluster.drain, lambda: cluster.update_desired(nodes(2, 2))):
        with pytest.raises(ClusterClosed, match="the cluster is closed: start another one"):
            ask()
    cluster.close()
    assert list(cluster.events()) == []


def test_an_error_in_one_step_of_closing_a_cluster_is_logged_and_the_remaining_steps_still_run():
    class Swarm(SwarmListener):
        def close(self, timeout):
            super().close(timeout)
            raise OSError("the network is away")

    class Provider(LockedMemory):
        def close(self):
            super().close()
            raise SystemExit(3)

    provider = Provider()
    with logged("WARNING") as log:
        started(provider, swarm=Swarm()).close()
    assert (provider.locked, provider.closed) == (False, True)
    assert log == [
        "ERROR a cleanup step failed while closing the cluster; the remaining steps continue: OSError('the network is away')",
        "WARNING provider memory could not close: SystemExit: 3",
    ]


def test_closing_a_cluster_during_concurrent_updates_leaves_no_machine():
    for _ in range(5):
        provider = MemoryProvider()
        cluster = started(provider)

        def update(cluster=cluster):
            for generation in itertools.count(2):
                try:
                    cluster.update_desired(nodes(generation % 5, generation))
                except ShapeRefused, ClusterClosed:  # The close may be over between two.
                    return

        updating = threading.Thread(target=update)
        updating.start()
        cluster.close()
        updating.join(DEADLINE_S)
        assert provider.world.leases == ()


def test_closing_during_startup_closes_the_provider_and_stops_all_threads():
    baseline = Baseline()
    for number in range(20):
        provider = MemoryProvider()
        cluster = start(provider, count=100)
        for _ in itertools.islice(cluster.events(past=True), 25 * number):
            pass
        cluster.close(drain=False)
        assert provider.closed
    baseline.wait_for_new_threads_to_end()


@pytest.mark.parametrize("began", [False, True], ids=["not begun", "begun"])
def test_a_call_pending_during_close_raises_cluster_closed_and_has_no_effect(
    began, caplog, monkeypatch
):
    # Given a driver that hangs in one call, with another call in its mailbox or not
    reached, release, status = threading.Event(), threading.Event(), Driver._capture_snapshot

    def hang(driver, *arguments):
        reached.set()
        release.wait(DEADLINE_S)
        return status(driver, *arguments)

    monkeypatch.setattr(Driver, "_capture_snapshot", hang)
    cluster = start()
    with logged("ERROR") as log, ThreadPoolExecutor() as pool:
        asking = [pool.submit(cluster.status)]
        assert reached.wait(DEADLINE_S)
        if not began:
            asking.append(pool.submit(cluster.update_desired, nodes(2, generation=2)))
            until(lambda: cluster.internals.assembly.actor.depth > 0, "the update is queued")

        # When the cluster is closed, and the driver goes on later
        cluster.close(drain=False)
        errors = [type(one.exception(timeout=DEADLINE_S)) for one in asking]
        release.set()
        assert cluster.internals.assembly.actor.ended.wait(DEADLINE_S)

    assert errors == [ClusterClosed] * len(asking)
    assert cluster.internals.assembly.driver.desired.shape.generation == 1
    assert (log, caplog.messages) == ([], [])


# -- a start that fails ----------------------------------------------------------------------------


def test_a_cluster_that_fails_to_start_leaves_no_lock_or_listener_or_thread_behind(tmp_path):
    class Swarm(SwarmListener):
        closed = False

        def start(self, joined, lost):
            raise OSError("no route")

        def close(self, timeout):
            self.closed = True
            super().close(timeout)

    provider, swarm, baseline = LockedMemory(), Swarm(), Baseline()
    for options, says in (
        ({"trace": tmp_path / "nowhere" / "trace.jsonl"}, "nowhere"),
        ({"trace": tmp_path / "trace.jsonl", "swarm": swarm}, "no route"),
    ):
        with pytest.raises(OSError, match=says):
            start(provider, **options)
        assert (provider.locked, provider.closed) == (False, False)
        assert baseline.new_threads() == []
    assert swarm.closed
    started(provider).close()


NO_IDENTITY = ListedLease(None, None)
OTHER_RUN = ListedLease(AttemptIdentity(8, "g-0", 3), LeaseFacts("memory", "l-1"))
WRONG = "it answered with a wrong value, expected"


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (RuntimeError("no credentials"), "no credentials"),
        (None, f"{WRONG} the provider to list a sequence of ListedLease, found None"),
        ("l-1", f"{WRONG} the provider to list a sequence of ListedLease, found str"),
        (["l-1"], f"{WRONG} ListedLease: found str"),
        (
            [OTHER_RUN],
            f"{WRONG} the provider to list only leases of run 7, found a lease of run 8, node g-0, attempt 3",
        ),
        ([NO_IDENTITY], f"{WRONG} ListedLease: its identity must be AttemptIdentity, found None"),
    ],
)
def test_starting_a_cluster_fails_when_a_provider_cannot_list_its_machines(answer, why):
    class Provider(LockedMemory):
        def list_leases(self, run_id):
            if isinstance(answer, Exception):
                raise answer
            return answer

    provider, baseline = Provider(), Baseline()
    with pytest.raises(StartFailed) as raised:
        start(provider)
    if isinstance(answer, Exception):
        why += f" ({__file__}, line {traceback.extract_tb(answer.__traceback__)[-1].lineno})"
    assert str(raised.value) == f"provider memory could not list its machines: {why}"
    assert (provider.locked, baseline.new_threads()) == (False, [])


# -- trace, seed and events ------------------------------------------------------------------------


def test_a_trace_with_an_operation_that_timed_out_replays_identically(tmp_path, monkeypatch):
    clock = SteppedClock()
    clock.drive_clusters(monkeypatch)
    provider, trace = MemoryProvider(), tmp_path / "trace.jsonl"
    hang = provider.script.create("g-1").hang(limit=NEVER)
    retry = replace(QUICK, operation_timeout=NEVER, seed=5)
    with start(provider, count=2, retry=retry, trace=trace) as cluster, releasing(hang):
        assert hang.wait_until_reached()
        until(lambda: cluster.status().counts.ready == 1, "the other node runs")
        clock.advance(NEVER_S)
        expired = first(cluster.events(past=True), EventKind.RETRY)
        hang.release()
        cluster.wait_converged(timeout=DEADLINE_S)

    proved(trace)
    header, *lines = read_trace(trace)
    assert (header.seed, header.first_attempt, header.shape) == (5, 1, nodes(2))
    assert expired.at in [line.at for line in lines]
    answers = [answer for line in lines for answer in line.answers]
    assert [a.withdrawn for a in answers if a.call is ExecutorCall.EXPIRE] == [False]


def test_each_cluster_seeds_its_retry_jitter_randomly_unless_given_a_seed():
    seeds = []
    for retry in (QUICK, QUICK, RetryPolicy(seed=5)):
        with start(retry=retry) as cluster:
            seeds.append(cluster.internals.assembly.driver._retry.seed)
    assert (0 not in seeds, len(set(seeds)), seeds[-1]) == (True, 3, 5)


def test_the_event_stream_includes_earlier_events_only_if_asked_and_ends_when_the_cluster_closes():
    cluster = started()
    readers = cluster.events(past=True), cluster.events()
    cluster.close()
    past, now = ([event.kind for event in reader] for reader in readers)
    assert (past[0], past.count(EventKind.READY)) == (EventKind.INSERTED, 1)
    assert (EventKind.INSERTED in now, EventKind.DELETING in now) == (False, True)
    assert past[-1] is now[-1] is EventKind.CONVERGED


def test_a_garbage_collected_event_reader_is_unsubscribed():
    with started() as cluster:
        for _ in range(100):
            cluster.events(past=True)
        kept = cluster.events()
        gc.collect()
        assert len(cluster.internals.assembly.subscriptions._live_event_buffers()) == 1
    assert next(kept) is not None


class Describing(MemoryProvider):
    says = None

    def describe_node(self, _identity):
        if isinstance(self.says, BaseException):
            raise self.says
        return self.says


@pytest.mark.parametrize(
    ("says", "shown"),
    [
        ({"log": "a\nb\x1b[31m"}, {"log": "a\\nb\\x1b[31m"}),
        ({f"{n:03}": "" for n in range(1000)}, {f"{n:03}": "" for n in range(32)}),
        (None, "expected dict[str, str]: found None"),
        ({"pid": 5}, "expected dict[str, str]: found a dict with a key or value that is not a str"),
        (SystemExit(3), "SystemExit: 3"),
        (OSError("no"), "OSError: no"),
    ],
)
def test_status_validates_escapes_and_truncates_the_node_details_that_a_provider_supplies(
    says, shown
):
    provider = Describing()
    provider.says = says
    with started(provider) as cluster:
        details = cluster.status().nodes[0].details
    failed = {"details": f"unavailable: {shown}"}
    assert details == (shown if isinstance(shown, dict) else failed)
