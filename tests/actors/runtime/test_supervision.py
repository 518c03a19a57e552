"""A real cluster warns while its own background work hangs, fails or has no thread, and recovers.

Faults in a provider's methods are in `test_every_provider_method.py`.
"""

import sys
import threading
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

import pytest

from cluster_reconciler import ClusterShape, DriverDied, EventKind, Group
from cluster_reconciler.actors.results.records import recorder, start_files
from cluster_reconciler.actors.results.records.job_records import JobRecords
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.actors.results.records.start_files import RunRecordWriter
from cluster_reconciler.actors.runtime import assembly
from cluster_reconciler.actors.runtime.monitors.live import LiveSummaryCopier
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.actors.store.writer import StoreWriter
from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.support.background import LIMIT_S, BackgroundRunner
from cluster_reconciler.messages import AttemptIdentity, Step
from tests.kits.background import SteppedWatchdog, refusing_threads
from tests.kits.runtime.cluster_kit import identity, nodes, start, started
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.usefixtures("quiet_log")


@pytest.fixture(autouse=True)
def watchdog(monkeypatch):
    watchdog = SteppedWatchdog()
    monkeypatch.setattr(assembly, "BackgroundRunner", partial(BackgroundRunner, watchdog=watchdog))
    return watchdog


@pytest.fixture
def released():
    yield (released := threading.Event())
    released.set()


def pass_deadline(watchdog):
    for _ in range(2 * int(LIMIT_S) + 1):
        watchdog.tick()


def warnings(cluster):
    return "\n".join(cluster.status(details=False).warnings)


def published(cluster):
    events = cluster.internals.subscriptions.open_reader(past=True).take_all()
    return "\n".join(event.text for event in events if event.kind is EventKind.WARNING)


def expect_warning(cluster, text):
    until(lambda: text in warnings(cluster) and text in published(cluster))


@contextmanager
def failing(owner, method, when=lambda *_arguments: True):
    """Make a method raise for the arguments that `when` accepts."""
    original = getattr(owner, method)

    def fail(self, *arguments, **keys):
        if when(*arguments):
            raise KeyError("a bug")
        return original(self, *arguments, **keys)

    with patch.object(owner, method, fail):
        yield


class Sweep:
    """Two jobs whose records are saved in the current folder."""

    def __init__(self, folder):
        self.provider = MemoryProvider()
        group = Group("g", count=2, command="true", restart="never", provider="memory")
        self.file = folder / "store.json"
        self.cluster = start(self.provider, shape=ClusterShape(groups=[group]), store=self.file)
        until(lambda: self.cluster.status().counts.ready == 2)

    def finish_jobs(self):
        for node in self.cluster.internals.state().nodes.values():
            record = node.record
            who = AttemptIdentity(record.run_id, record.logical_node_id, node.attempt)
            self.provider.exit(who)

    def recorded(self):
        records = read_records(self.cluster.internals.recorder.record_folders())
        jobs = (job for start in records.starts for job in start.jobs.values())
        return sorted(job.node for job in jobs if job.outcome == "succeeded")

    def reported(self):
        events = self.cluster.internals.subscriptions.open_reader(past=True).take_all()
        return sorted(event.node for event in events if event.kind is EventKind.RESULT)


@pytest.fixture
def sweep(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with (sweep := Sweep(tmp_path)).cluster:
        yield sweep


def test_a_machine_that_vanishes_after_a_hung_listing_is_replaced(watchdog, released):
    provider, asked = MemoryProvider(), threading.Event()
    with started(provider, lease_check=0.01) as cluster:
        with patch.object(
            provider, "list_leases", lambda _run: asked.set() or (released.wait() and [])
        ):
            until(asked.is_set)
        provider.remove(identity("g-0", 1))

        pass_deadline(watchdog)

        assert "the listing of provider memory's machines has been stuck" in published(cluster)
        until(lambda: cluster.status().nodes[0].attempt == 2 and cluster.status().converged)
        until(lambda: not warnings(cluster))


def test_a_result_that_cannot_be_recorded_is_named_and_holds_up_no_other(sweep):
    with failing(JobRecords, "_sync_record", lambda node, _: node.record.logical_node_id == "g-0"):
        sweep.finish_jobs()

        expect_warning(sweep.cluster, "the result of g-0 is not recorded yet")
        until(lambda: sweep.recorded() == ["g-1"])

    until(lambda: sweep.recorded() == ["g-0", "g-1"] and not warnings(sweep.cluster))


@pytest.mark.parametrize(
    ("owner", "method"),
    [
        (JobRecords, "_adopt_added_tasks"),
        (RunRecordWriter, "add"),
        (RunRecordWriter, "write"),
        (recorder.Recorder, "_adopt_new_shape"),
        (StoreWriter, "flush"),
        (StoredStateTracker, "file_content"),
    ],
)
def test_no_result_is_lost_to_an_exception_on_its_way_to_the_disk_or_the_events(
    sweep, owner, method
):
    with failing(owner, method):
        sweep.finish_jobs()
        expect_warning(sweep.cluster, "a bug")
        # A machine stays until its success is in the state file.
        until(lambda: owner is StoredStateTracker or not sweep.provider.world.size)

    until(lambda: not warnings(sweep.cluster))
    sweep.cluster.wait_finished(DEADLINE_S)
    until(lambda: sweep.recorded() == sweep.reported() == ["g-0", "g-1"])
    assert sorted(RunStore(sweep.file).read().nodes_with_lives(sweep.cluster.status().at)) == [
        "g-0",
        "g-1",
    ]


def test_a_log_that_cannot_be_saved_keeps_no_other_from_its_result(sweep, monkeypatch):
    tried = set()

    def refuse(_folder, _home, job, **_options):
        tried.add(job.node)
        raise PermissionError(job.node)

    sweep.finish_jobs()
    sweep.cluster.wait_finished(DEADLINE_S)
    sweep.cluster.close()
    monkeypatch.setattr(start_files, "save_job_log", refuse)

    with pytest.raises(PermissionError):
        sweep.cluster.internals.recorder.save_logs()

    assert tried == {"g-0", "g-1"}


def test_a_monitor_that_fails_in_the_drivers_thread_skips_no_other_and_catches_up(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    update, is_failing, seen = LiveSummaryCopier.update_schedule, threading.Event(), set()

    def update_or_fail(self, touched):
        if is_failing.is_set():
            raise KeyError("a bug")
        seen.update(touched)
        update(self, touched)

    monkeypatch.setattr(LiveSummaryCopier, "update_schedule", update_or_fail)
    with (sweep := Sweep(tmp_path)).cluster:
        is_failing.set()
        sweep.finish_jobs()
        sweep.cluster.wait_finished(DEADLINE_S)
        assert sweep.recorded() == ["g-0", "g-1"]
        expect_warning(sweep.cluster, "the scheduling of summary downloads failed: KeyError")

        seen.clear()
        is_failing.clear()

        until(lambda: not warnings(sweep.cluster))
        assert seen == {"g-0", "g-1"}


def test_a_run_that_ends_while_the_recorder_hangs_names_the_unrecorded_results(
    sweep, watchdog, released, monkeypatch
):
    monkeypatch.setattr(recorder, "WAIT_S", 0.01)
    monkeypatch.setattr(recorder, "END_S", 0.01)
    hung = threading.Event()
    monkeypatch.setattr(RunRecordWriter, "add", lambda *_: hung.set() or released.wait(NEVER_S))
    sweep.finish_jobs()
    until(hung.is_set)
    sweep.cluster.wait_finished(DEADLINE_S)

    pass_deadline(watchdog)
    expect_warning(sweep.cluster, "the recording of the jobs' results has been stuck")
    sweep.cluster.close()

    assert "the result of g-0, g-1 could not be recorded" in published(sweep.cluster)


@pytest.mark.parametrize("thread", ["recorder", "store-writer", "results", "swarm-retire"])
def test_work_that_gets_no_thread_is_done_when_the_system_allows_one(
    thread, watchdog, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(recorder, "WAIT_S", 0.01)
    monkeypatch.setattr("cluster_reconciler.actors.store.writer.WRITE_TIMEOUT_S", 0.01)
    with ExitStack() as stack:
        with refusing_threads(thread):
            stack.enter_context((sweep := Sweep(tmp_path)).cluster)
            sweep.finish_jobs()
            expect_warning(sweep.cluster, "because the system refuses a new thread")

        watchdog.tick()

        until(lambda: sweep.recorded() == sweep.reported() == ["g-0", "g-1"])
        until(lambda: not warnings(sweep.cluster))


def test_many_slow_calls_of_the_swarm_are_no_hang(watchdog):
    retired = []

    def retire_slowly(_swarm, identity):
        for _ in range(int(LIMIT_S)):
            watchdog.tick()
        retired.append(identity)

    with patch.object(SwarmListener, "retire", retire_slowly), started(count=5) as cluster:
        with refusing_threads("swarm-retire"):
            cluster.scale(g=0)
            cluster.wait_converged(DEADLINE_S)
        watchdog.tick()

        until(lambda: len(retired) == 5)
        assert "`retire` has been stuck" not in published(cluster)


def test_a_blocked_receiver_has_one_warning_until_it_has_caught_up(watchdog, released):
    seen = []

    def handle(event):
        seen.append(event)
        released.wait(NEVER_S)
        pass_deadline(watchdog)

    with started(on_event=handle) as cluster:
        until(lambda: seen)
        pass_deadline(watchdog)
        expect_warning(cluster, "the delivery of events to `on_event` has been stuck")

        released.set()

        until(lambda: "`on_event`" not in warnings(cluster))
        assert published(cluster).count("to `on_event`") == 1


def test_a_receiver_that_raises_has_a_warning_until_it_works():
    is_fixed = threading.Event()

    with started(on_event=lambda _event: is_fixed.is_set() or 1 / 0) as cluster:
        expect_warning(cluster, "`on_event` failed: ZeroDivisionError")

        is_fixed.set()
        cluster.scale(g=2)

        until(lambda: not warnings(cluster))


def test_a_warning_hides_the_nodes_secrets(monkeypatch):
    class Measured(MemoryProvider):
        def measure_nodes(self, _identities):
            raise RuntimeError("ssh TOKEN=hunter2hunter2 failed")

    monkeypatch.setenv("TOKEN", "hunter2hunter2")
    group = Group("g", command="serve", provider="memory", env={"TOKEN": "env:TOKEN"})

    with started(Measured(), shape=ClusterShape(groups=[group])) as cluster:
        expect_warning(cluster, "ssh TOKEN=*** failed")


def test_the_events_say_that_the_driver_is_stuck(watchdog, released):
    with started() as cluster:
        driver, hung = cluster.internals.assembly.driver, threading.Event()
        handle = driver.handle
        with patch.object(
            driver, "handle", lambda *given: (hung.set(), released.wait(), handle(*given))[2]
        ):
            cluster.internals.assembly._send_periodic_tick()
            until(hung.is_set)
            pass_deadline(watchdog)
            text = published(cluster)
            released.set()

        assert "the cluster's driver has been stuck" in text
        until(lambda: watchdog.tick() or not warnings(cluster))


def test_the_last_event_gives_the_cause_of_the_drivers_death(monkeypatch):
    seen = []
    cluster = started(on_event=seen.append)
    events = cluster.events()
    monkeypatch.setattr(cluster.internals.assembly.driver, "handle", lambda *_: sys.exit("killed"))

    with pytest.raises(DriverDied):
        cluster.update_desired(nodes(2, generation=2))

    *_, last = events
    cluster.close(drain=False)
    assert (last.kind, last.step) == (EventKind.WARNING, Step.DRIVER_DIED)
    assert "killed" in last.text
    until(lambda: seen and seen[-1] == last)
