"""Tests of `embedded_host.py` by injected messages, without processes, sockets or real time."""

from functools import partial

import pytest
from embedded_host import SILENT_TICKS_MAX, Heartbeat, Host, Rescale, Tick, shape

from cluster_reconciler import JobsFailed, NotConverged
from cluster_reconciler.actors.testing.world import SteppingWorld


class Bench:
    """A real host actor on a simulated cluster."""

    def __init__(self):
        self.host = Host.start(self._start_cluster, partial(shape, address="", provider="memory"))
        self.view = self.host.proxy()

    def _start_cluster(self, first_shape, **options):
        self.world = SteppingWorld(first_shape, **options)
        return self.world.cluster

    def send(self, *messages):
        for message in messages:
            self.host.ask(message)
        self.world.settle()

    def heartbeat(self, node):
        return Heartbeat(node, self.world.node(node).attempt)

    def members(self):
        return {node for node, _attempt in self.view.members.get()}


@pytest.fixture
def bench():
    bench = Bench()
    try:
        bench.world.settle()
        bench.send(bench.heartbeat("worker-0"), bench.heartbeat("worker-1"))
        yield bench
    finally:
        bench.host.stop()
    assert not bench.world.live, "stopping the host must remove every machine"


def test_a_new_worker_is_ready_only_after_its_heartbeat(bench):
    bench.send(Rescale(3))
    with pytest.raises(NotConverged, match="worker-2"):
        bench.world.cluster.wait_converged(timeout=10)

    bench.send(bench.heartbeat("worker-2"))

    assert bench.world.cluster.wait_converged().converged


def test_a_worker_that_is_scaled_away_is_no_member(bench):
    bench.send(Rescale(1))

    assert bench.members() == {"worker-0"}


def test_a_silent_worker_is_replaced_and_its_late_heartbeat_is_ignored(bench):
    late = bench.heartbeat("worker-1")
    for _ in range(SILENT_TICKS_MAX):
        bench.send(bench.heartbeat("worker-0"), Tick())
    bench.world.run(10)

    bench.send(late)

    assert bench.world.node("worker-1").attempt > late.attempt
    assert bench.members() == {"worker-0"}
    assert "worker-1" not in bench.world.ready


def test_a_worker_joins_although_its_first_machines_are_refused(bench):
    bench.world.provider.script.create("worker-2").refuse("sold out", times=3)
    bench.send(Rescale(3))
    bench.world.run(30)

    bench.send(bench.heartbeat("worker-2"))

    assert "worker-2" in bench.members() & bench.world.ready


def test_the_host_gets_only_the_final_result_of_a_job_that_is_retried(bench):
    bench.world.end_command("index-0", 1)
    bench.world.run(10)
    assert bench.view.results.get() == {}

    bench.world.end_command("index-0", 0)
    bench.world.cluster.wait_finished()

    assert bench.view.results.get() == {"index-0": "succeeded"}


def test_the_host_learns_of_a_job_that_has_used_up_its_tries(bench):
    bench.world.after(60, lambda: bench.world.end_command("index-0", 1))
    bench.world.after(3600, lambda: bench.world.end_command("index-0", 1))

    with pytest.raises(JobsFailed):
        bench.world.cluster.wait_finished()

    assert bench.view.results.get() == {"index-0": "failed"}
