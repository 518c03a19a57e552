"""A standby takes over while a provider call of the closed cluster is still running."""

import os
import subprocess
import sys
import threading
from datetime import timedelta
from pathlib import Path

import pytest

from cluster_reconciler import Cluster, ClusterShape, DrainIncomplete, Group, RetryPolicy
from cluster_reconciler.actors.runtime.job_tracking import JobTracking
from cluster_reconciler.executors import MemoryProvider
from tests.kits.waiting import DEADLINE_S, NEVER, until

SHORT = timedelta(seconds=0.3)


class SlowCloud(MemoryProvider):
    """Outlives its clusters.  The first `slow_calls` calls of `method` for w-0 wait for a gate."""

    unattended = NEVER

    def __init__(self, method="create_lease", slow_calls=1):
        super().__init__()
        self.idempotent = slow_calls > 1
        self.endpoint_delay = timedelta(milliseconds=50 * (method == "lookup_endpoint"))
        self.gates = [threading.Event() for _ in range(slow_calls)]
        self.calls = self.returned = 0
        call = getattr(self, method)

        def call_slowly(first, second):
            if getattr(second, "identity", first).node != "w-0":
                return call(first, second)
            self.calls += 1
            if self.calls <= slow_calls:
                self.gates[self.calls - 1].wait(DEADLINE_S)
            answer = call(first, second)
            self.returned += 1
            return answer

        setattr(self, method, call_slowly)

    def expect(self, identity, spec, lease_id):
        """Nothing is needed to find a machine in memory again."""

    def close(self):
        """The cloud stays open for the next cluster."""

    def answer(self):
        for gate in self.gates:
            gate.set()


def start(cloud, folder, count=1, timeout=NEVER, **keys):
    group = Group("w", count=count, command="serve", provider="memory", **keys)
    pause = timedelta(milliseconds=20)
    retry = RetryPolicy(pause, pause, operation_timeout=timeout, endpoint_probe_interval=pause)
    shape = ClusterShape(groups=[group], run_id=7)
    return Cluster.start(shape, providers=[cloud], store=Path(folder, "store.json"), retry=retry)


def close_during_call(cloud, folder, calls=1, **options):
    active = start(cloud, folder, **options)
    until(lambda: cloud.calls == calls)
    active.close(drain=False)


def wait_until_held(standby, node="w-0"):
    """Return the node's status once it waits for the earlier call.  Fail if it goes on instead."""

    def held():
        status = standby.status()
        assert not status.converged, "the standby has not waited"
        shown = (one for one in status.nodes if one.node == node)
        return next((one for one in shown if one.wait_kind == "earlier_call"), None)

    return until(held)


@pytest.mark.parametrize("method", ["create_lease", "lookup_endpoint", "start_bootstrap"])
def test_a_standby_waits_with_one_node_for_the_call_and_then_adopts_the_machine(tmp_path, method):
    cloud = SlowCloud(method)
    close_during_call(cloud, tmp_path)

    with start(cloud, tmp_path, count=2) as standby:
        until(lambda: any(one.node == "w-1" and one.ready for one in standby.status().nodes))
        assert cloud.calls == 1
        held = wait_until_held(standby)
        assert "closed" in held.waits_for
        assert held.until is not None
        assert any("earlier cluster" in line for line in standby.story("w-0"))

        cloud.answer()
        standby.wait_converged(DEADLINE_S)
        assert {(one.node, one.wait_kind) for one in standby.status().nodes} == {
            ("w-0", None),
            ("w-1", None),
        }
        assert [
            one.identity.attempt for one in cloud.world.leases if one.identity.node == "w-0"
        ] == [held.attempt]
    assert not cloud.world.leases
    assert not (tmp_path / "store.json.calls").exists()


def test_a_standby_that_wants_no_node_destroys_the_machine_before_it_closes_cleanly(tmp_path):
    cloud = SlowCloud()
    close_during_call(cloud, tmp_path)

    with start(cloud, tmp_path, count=0) as standby:
        with pytest.raises(DrainIncomplete) as incomplete:
            standby.drain(SHORT)
        assert [(one.node, one.certain) for one in incomplete.value.left] == [("w-0", False)]
        cloud.answer()

    assert (cloud.calls, cloud.returned, len(cloud.world.leases)) == (1, 1, 0)


def test_the_wait_ends_with_the_timeout_but_the_close_is_not_clean_while_the_call_runs(tmp_path):
    cloud = SlowCloud()
    close_during_call(cloud, tmp_path)
    standby = start(cloud, tmp_path, timeout=SHORT)

    standby.wait_converged(DEADLINE_S)
    with pytest.raises(DrainIncomplete, match=r"w-0 .* may exist .*has not returned"):
        standby.close()

    assert (cloud.calls, cloud.returned) == (2, 1)
    cloud.answer()


def test_the_close_is_not_clean_even_if_the_store_has_dropped_the_attempt_of_the_call(tmp_path):
    cloud = SlowCloud()
    close_during_call(cloud, tmp_path)
    second = start(cloud, tmp_path, count=0, timeout=SHORT)
    second.wait_converged(DEADLINE_S)
    second.close(drain=False)

    with pytest.raises(DrainIncomplete, match=r"w-0 at provider memory: .* may exist"):
        start(cloud, tmp_path, count=0).close()
    cloud.answer()


def test_a_call_that_is_still_being_prepared_at_the_close_is_never_made(tmp_path, monkeypatch):
    cloud, has_begun, is_closed, threads = SlowCloud(), threading.Event(), threading.Event(), []

    def prepare_slowly(_jobs, _node, command):
        threads.append(threading.current_thread())
        has_begun.set()
        is_closed.wait(DEADLINE_S)
        return command

    monkeypatch.setattr(JobTracking, "prepare_call", prepare_slowly)
    active = start(cloud, tmp_path)
    assert has_begun.wait(DEADLINE_S)
    cloud.answer()

    active.close(drain=False)
    is_closed.set()

    threads[0].join(DEADLINE_S)
    assert (threads[0].is_alive(), cloud.calls) == (False, 0)


def test_a_call_that_had_timed_out_before_the_close_is_awaited_too(tmp_path):
    cloud = SlowCloud()
    active = start(cloud, tmp_path, timeout=SHORT)
    until(lambda: cloud.calls and any(one.last_error for one in active.status().nodes))
    active.close(drain=False)

    with start(cloud, tmp_path) as standby:
        wait_until_held(standby)
        cloud.answer()
        standby.wait_converged(DEADLINE_S)
        assert (cloud.calls, len(cloud.world.leases)) == (1, 1)


def test_a_third_cluster_waits_for_the_call_of_the_first(tmp_path):
    cloud = SlowCloud()
    close_during_call(cloud, tmp_path)
    second = start(cloud, tmp_path)
    wait_until_held(second)
    second.close(drain=False)

    with start(cloud, tmp_path) as third:
        wait_until_held(third)
        cloud.answer()
        third.wait_converged(DEADLINE_S)
        assert (cloud.calls, len(cloud.world.leases)) == (1, 1)


def test_a_third_cluster_waits_for_the_second_call_after_the_first_has_returned(tmp_path):
    cloud = SlowCloud(slow_calls=2)
    close_during_call(cloud, tmp_path)
    close_during_call(cloud, tmp_path, calls=2, timeout=SHORT)
    cloud.gates[0].set()
    until(lambda: cloud.returned)

    with start(cloud, tmp_path) as third:
        wait_until_held(third)
        cloud.answer()
        third.wait_converged(DEADLINE_S)


def test_a_task_on_a_reused_machine_shows_the_wait_and_starts_once_the_call_returns(tmp_path):
    cloud, task = SlowCloud("start_bootstrap"), {"restart": "never", "reuse": True}
    active = start(cloud, tmp_path, **task)
    until(lambda: any(cloud.exit(one.identity) for one in cloud.world.leases), "the pool's setup")
    until(lambda: cloud.calls)
    active.close(drain=False)

    with start(cloud, tmp_path, **task) as standby:
        wait_until_held(standby)
        assert cloud.calls == 1
        cloud.answer()
        until(lambda: any(one.node == "w-0" and one.ready for one in standby.status().nodes))
    assert not cloud.world.leases


def test_a_start_that_hangs_in_the_closed_cluster_does_not_spoil_the_close(tmp_path):
    cloud = SlowCloud("start_bootstrap")
    close_during_call(cloud, tmp_path)

    start(cloud, tmp_path, count=0, timeout=SHORT).close()

    assert (cloud.returned, len(cloud.world.leases)) == (0, 0)
    cloud.answer()


def test_a_close_releases_the_store_even_if_the_call_cannot_be_noted(tmp_path):
    cloud = SlowCloud()
    (tmp_path / "store.json.calls").write_text("a file in the way of the folder")
    close_during_call(cloud, tmp_path)
    cloud.answer()
    until(lambda: cloud.returned)

    with start(cloud, tmp_path) as standby:
        standby.wait_converged(DEADLINE_S)
        assert len(cloud.world.leases) == 1


def run_active_program(folder):
    """Close a cluster during a create, with a forked child from before and after the close."""

    def fork_until_input_ends():
        if os.fork() == 0:
            sys.stdin.read()
            os._exit(0)

    cloud = SlowCloud()
    active = start(cloud, folder)
    until(lambda: cloud.calls)
    fork_until_input_ends()
    active.close(drain=False)
    fork_until_input_ends()
    print("closed", flush=True)
    until(Path(folder, "answer").exists)
    cloud.answer()
    sys.stdin.read()


@pytest.mark.process
@pytest.mark.parametrize("end", ["the call returns", "the program is killed"])
def test_a_standby_in_another_process_waits_only_while_the_call_runs(tmp_path, end):
    code = f"from {__name__} import run_active_program; run_active_program({str(tmp_path)!r})"
    env = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code], env=env, **pipes) as active:
        try:
            assert active.stdout.readline() == b"closed\n"
            cloud = SlowCloud(slow_calls=0)

            with start(cloud, tmp_path) as standby:
                wait_until_held(standby)
                assert cloud.calls == 0
                (tmp_path / "answer").touch() if end == "the call returns" else active.kill()
                standby.wait_converged(DEADLINE_S)
        finally:
            active.kill()
    assert not (tmp_path / "store.json.calls").exists()
