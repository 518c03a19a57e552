"""What a sweep's writes of the state file cost: nodes share a sync, and old results are skipped."""

import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.store import writer
from cluster_reconciler.actors.store.file import APPEND_THRESHOLD, RunStore
from cluster_reconciler.actors.store.first_state import build_takeover_state
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.actors.store.writer import StoreWriter
from tests.kits.background import SteppedRunner
from tests.kits.decider.lives_kit import World, job
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.slow

RUNNING = [f"g-{APPEND_THRESHOLD + number}" for number in range(4)]


class Sweep:
    """A sweep with enough results for its state to be appended, and with the tasks `RUNNING`."""

    def __init__(self, folder):
        self.world = World(job(count=APPEND_THRESHOLD + len(RUNNING)))
        self.world.exit(*(f"g-{number}" for number in range(APPEND_THRESHOLD)))
        cluster = self.world.cluster
        self.record = StoredStateTracker(
            DriverView(cluster._driver), build_takeover_state(None, {}, cluster.desired)
        )
        self.store = RunStore(folder / "store.json")
        self.writer = StoreWriter(self.store, self.record, None, SteppedRunner())
        cluster._actor.changed = self.writer.schedule_write_if_changed
        self.writer.start()

    def results_on_disk(self):
        return {entry.node for entry in RunStore(self.store.path).read().resting}


@pytest.fixture
def sweep(tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "BATCH_S", NEVER_S)
    monkeypatch.setattr(writer, "WRITE_TIMEOUT_S", NEVER_S)
    sweep = Sweep(tmp_path)
    yield sweep
    sweep.writer.close(DEADLINE_S)


def test_tasks_that_end_one_shortly_after_another_share_one_sync(sweep, monkeypatch):
    # given that no time passes during the writer's pause
    has_paused, is_over = threading.Event(), threading.Event()
    work = sweep.writer._work

    def wait_for(condition, seconds=None):
        if seconds and seconds <= writer.SHARE_MAX_S:
            has_paused.set()
            condition, seconds = is_over.is_set, DEADLINE_S
        return threading.Condition.wait_for(work, condition, seconds)

    monkeypatch.setattr(work, "wait_for", wait_for)
    ending, waits = RUNNING[:3], []

    # when each of three tasks ends, and waits for its result to be stored
    with patch("os.fsync", wraps=os.fsync) as fsync, ThreadPoolExecutor(len(ending)) as threads:
        for task in ending:
            sweep.world.exit(task)
            waits.append(threads.submit(sweep.writer.flush))
            until(lambda: has_paused.is_set() and sweep.writer._awaited == sweep.record.version)
        assert not any(wait.done() for wait in waits)
        with work:
            is_over.set()
            work.notify()

    # then one sync has stored all three
    assert fsync.call_count == 1
    assert sweep.results_on_disk() >= {*ending}


def test_a_write_is_not_put_off_for_the_only_node_with_a_machine(sweep, monkeypatch):
    sweep.world.exit(*RUNNING[1:])
    monkeypatch.setattr(writer, "SHARE_S", NEVER_S)
    monkeypatch.setattr(writer, "SHARE_MAX_S", NEVER_S)

    threading.Thread(target=sweep.writer.flush, daemon=True).start()

    until(lambda: sweep.results_on_disk() >= {*RUNNING[1:]})


def test_a_write_handles_only_the_new_results(sweep):
    written = []
    sweep.writer.before_write = written.append

    for task in RUNNING:
        sweep.world.exit(task)
        sweep.writer.flush()

    assert [entry.node for stored in written for entry in stored.resting] == RUNNING
    assert len(sweep.results_on_disk()) == APPEND_THRESHOLD + len(RUNNING)


def test_a_result_whose_write_has_failed_is_stored_by_the_next_write(sweep, monkeypatch):
    monkeypatch.setattr(writer, "RETRY_S", 0.01)
    full = OSError(errno.ENOSPC, "No space")
    with patch("cluster_reconciler.actors.store.file.write_synced", side_effect=full):
        sweep.world.exit(RUNNING[0])
        sweep.writer.flush()

    sweep.world.exit(RUNNING[1])

    assert sweep.writer.flush_within(DEADLINE_S)
    assert len(sweep.results_on_disk()) == APPEND_THRESHOLD + 2


def test_the_result_of_a_task_that_runs_again_leaves_the_state_file(sweep):
    sweep.world.exit(RUNNING[0])
    sweep.writer.flush()
    before = sweep.results_on_disk()

    sweep.world.order("restart", "g-0")
    sweep.writer.flush()

    assert sweep.results_on_disk() == before - {"g-0"}
