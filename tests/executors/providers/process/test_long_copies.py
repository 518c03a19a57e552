"""A copy into a node's folder that takes longer than `operation_timeout`."""

import threading

import pytest

from cluster_reconciler import Cluster, ProcessProvider, RetryPolicy, load_shape
from cluster_reconciler.executors.providers.process import copy_progress, working_folder
from tests.kits.clocks import SteppedClock
from tests.kits.waiting import NEVER, NEVER_S, until

pytestmark = pytest.mark.process


@pytest.mark.parametrize("moves", [True, pytest.param(False, marks=pytest.mark.proof)])
def test_copying_code_to_a_local_node_times_out_only_when_stalled(tmp_path, monkeypatch, moves):
    (tmp_path / "app").mkdir()
    (tmp_path / "app/file").touch()
    (file := tmp_path / "cluster.toml").write_text(
        '[groups.w]\ncount = 1\ncopy = "app"\ncommand = "test -e file && sleep 99"'
    )
    go, deliver = threading.Event(), working_folder.deliver

    def slowly(*arguments, **options):
        while not go.wait(0.01 if moves else None):
            (tmp_path / "more").write_bytes(b"x")
        deliver(*arguments, **options)

    monkeypatch.setattr(working_folder, "deliver", slowly)
    monkeypatch.setattr(copy_progress, "POLL_S", 0.05)
    shape = load_shape(file).shape
    provider = ProcessProvider(tmp_path / "state", kind=shape.groups[0].provider, join_after=0.1)
    retry, clock = RetryPolicy(operation_timeout=NEVER, join_timeout=10 * NEVER), SteppedClock()
    clock.drive_clusters(monkeypatch)
    with Cluster.start(shape, providers=[provider], retry=retry, debug_invariants=True) as cluster:

        def node():
            return cluster.status().nodes[0]

        def time_left():
            [state] = cluster.internals.assembly.driver.state.nodes.values()
            return state.pending.deadline - cluster.status().at

        try:
            until(lambda: node().waits_for == "the copy of its files", "the copy")
            if moves:
                for _ in range(2):
                    clock.advance(0.6 * NEVER_S)
                    until(lambda: time_left() > 0.9 * NEVER, "the timeout is renewed")
                assert not node().last_error
            else:
                clock.advance_until(lambda: node().last_error, step=NEVER_S)
                assert "operation_timeout" in node().last_error
        finally:
            go.set()
        until(lambda: node().ready and not node().waits_for, "it runs")
    provider.close()
