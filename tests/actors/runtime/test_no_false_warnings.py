"""Work that is late only because its process got no CPU is not reported as stuck."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, EventKind, ProcessProvider, RetryPolicy
from cluster_reconciler.actors.testing.words import shape
from tests.kits.decider.lives_kit import job
from tests.kits.waiting import DEADLINE_S

LIMIT_S = 5
SUSPENDED = f"""
import os, signal, threading, time
from datetime import timedelta
from cluster_reconciler import Cluster, EventKind, RetryPolicy
from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.support.watchdog import WATCHDOG

all_at_work = threading.Barrier(4, action=lambda: os.kill(os.getpid(), signal.SIGSTOP))
resumed = threading.Event()

def work():
    if not resumed.is_set():
        all_at_work.wait()
        # Stay at work until the watchdog has made two whole checks.
        ticks = threading.Semaphore(0)
        WATCHDOG.add(ticks.release)
        for _ in range(3):
            ticks.acquire()
        resumed.set()

class Provider(MemoryProvider):
    def accept_convergence(self, *arguments):
        work()
        super().accept_convergence(*arguments)

    def list_leases(self, run_id):
        if self.world.size:
            work()
        return super().list_leases(run_id)

    def measure_nodes(self, identities):
        work()
        return {{}}

retry = RetryPolicy(operation_timeout=timedelta(seconds={LIMIT_S}))
with Cluster.start(
    shape(), providers=[Provider()], retry=retry, lease_check=0.1, on_event=lambda _: work()
) as cluster:
    resumed.wait()
    warnings = [*cluster.wait_converged().warnings]
print(warnings + [e.text for e in cluster.events(past=True) if e.kind is EventKind.WARNING])
"""
"""Suspends itself during an operation, a listing, a measurement and the delivery of an event."""


@pytest.mark.process
def test_a_reconciler_that_was_suspended_for_longer_than_its_deadlines_gives_no_warning():
    with subprocess.Popen([sys.executable, "-c", SUSPENDED], stdout=subprocess.PIPE) as reconciler:
        try:
            # given
            change = os.waitid(os.P_PID, reconciler.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            assert change.si_code == os.CLD_STOPPED

            # when real time passes, which no fake clock can do for a stopped process
            time.sleep(1.5 * LIMIT_S)
            reconciler.send_signal(signal.SIGCONT)

            # then
            assert reconciler.communicate(timeout=DEADLINE_S)[0] == b"[]\n"
        finally:
            reconciler.kill()


@pytest.mark.proof
def test_a_sweep_on_a_machine_whose_cores_are_all_busy_gives_no_warning(tmp_path):
    tasks = job(count=200, parallel=8, command="echo 1 > out", outputs=("out",), summary="out")
    lifecycle = replace(tasks.boot.lifecycle, outputs_to=str(tmp_path / "outputs"))
    tasks = replace(tasks, provider="process", boot=replace(tasks.boot, lifecycle=lifecycle))
    events = []
    with ExitStack() as stack:
        # given
        for _ in range(4 * len(os.sched_getaffinity(0))):
            spinning = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
            stack.callback(spinning.kill)

        # when
        with Cluster.start(
            shape(tasks),
            providers=[ProcessProvider(state_dir=tmp_path / "nodes")],
            retry=RetryPolicy(operation_timeout=timedelta(seconds=2 * LIMIT_S)),
            store=tmp_path / "state",
            lease_check=0.5,
            on_event=events.append,
        ) as cluster:
            cluster.wait_finished(2 * DEADLINE_S)

    # then
    assert [event.text for event in events if event.kind is EventKind.WARNING] == []
