"""A cluster on real threads: nodes become ready, fail, are replaced and are deleted."""

import re
import sys
from datetime import timedelta
from functools import partial

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors import (
    Cluster,
    DrainIncomplete,
    DriverDied,
    EventKind,
    NotConverged,
    RunLocked,
)
from cluster_reconciler.actors.runtime import assembly
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.executors.providers.process import ProcessProvider
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.executors.support.watchdog import Watchdog
from cluster_reconciler.messages import (
    BootSpec,
    ContentChanged,
    GenerationRegressed,
    RunMismatch,
    ShapeError,
    ShapeRefused,
)
from tests.kits.baseline import Baseline
from tests.kits.hangs import releasing
from tests.kits.runtime.cluster_kit import (
    QUICK,
    first,
    identity,
    nodes,
    start,
    started,
)
from tests.kits.waiting import DEADLINE_S, NEVER, until

pytestmark = pytest.mark.usefixtures("quiet_log")


def test_a_cluster_converges_scales_and_drains():
    provider, baseline = MemoryProvider(), Baseline()
    with start(provider, count=20) as cluster:
        assert cluster.wait_converged(timeout=DEADLINE_S).counts.ready == 20
        cluster.update_desired(nodes(1, generation=2))
        assert [node.node for node in cluster.wait_converged(timeout=DEADLINE_S).nodes] == ["g-0"]
        assert len(provider.world.leases) == 1
    assert (provider.world.leases, provider.closed) == ((), True)
    baseline.wait_for_new_threads_to_end()


def test_a_lost_node_is_replaced_before_the_cluster_is_converged_again():
    provider = MemoryProvider()
    with started(provider, count=2) as cluster:
        events = cluster.events()
        provider.lose(identity("g-0", 1), "its power failed")
        status = cluster.wait_converged(timeout=DEADLINE_S)
        [g0, g1] = status.nodes
        assert (status.converged, g0.ready, g0.attempt, g1.attempt) == (True, True, 3, 2)
        assert "its power failed" in g0.last_failure.reason
        assert first(events, EventKind.READY).attempt == 3
        assert any("its power failed" in line for line in cluster.story("g-0"))


def test_the_not_converged_error_names_the_failing_node():
    provider = MemoryProvider()
    provider.script.create("g-1").refuse("sold out", times=None)

    def names_its_failures_and_wait():
        """Between a failure and the next cycle it waits for nothing."""
        with pytest.raises(NotConverged) as raised:
            cluster.wait_converged(timeout=0.1)
        return re.search(
            r"1 of 2 nodes are running\n"
            r"  g-1 is starting: sold out \(\d+ failures in a row\); waits for .*, at most \S+ s",
            str(raised.value),
        )

    with start(provider, count=2) as cluster:
        until(names_its_failures_and_wait, "g-0 is ready, g-1 fails")


def test_the_not_converged_error_says_that_a_lost_node_awaits_its_restart():
    provider = MemoryProvider()
    with started(provider, retry=replace(QUICK, initial_delay=timedelta(hours=1))) as cluster:
        provider.lose(identity("g-0", 1), "its power failed")
        with pytest.raises(NotConverged, match="its power failed") as raised:
            cluster.wait_converged(timeout=0.1)
        assert not raised.value.status.converged
        until(lambda: cluster.status().counts.backing_off == 1, "it waits")
        with pytest.raises(NotConverged) as raised:
            cluster.wait_converged(timeout=0)
        assert re.fullmatch(
            r"timed out: 0 of 1 nodes are running\n"
            r"  g-0 is restarting: its power failed; waits for its restart after a failure, at most "
            r"\S+ s",
            str(raised.value),
        )


ELSEWHERE = shape(replace(group(), provider="elsewhere"), generation=4)


@pytest.mark.parametrize(
    ("offered", "error", "says"),
    [
        # A shape with several mistakes is refused for the first of them, in this order.
        (None, ShapeError, "expected a ClusterShape, found NoneType"),
        (replace(ELSEWHERE, run_id=8), RunMismatch, "run 8, but this cluster is run 7"),
        (replace(ELSEWHERE, generation=2), GenerationRegressed, "than the current generation 3"),
        (
            ELSEWHERE,
            ShapeError,
            "asks for provider 'elsewhere', but this cluster's providers are: memory",
        ),
        (nodes(2, generation=3), ContentChanged, "count the generation up"),
    ],
)
def test_a_rejected_configuration_update_leaves_the_running_cluster_unchanged(offered, error, says):
    with start() as cluster:
        cluster.update_desired(nodes(1, generation=3))
        with pytest.raises(error, match=says):
            cluster.update_desired(offered)
        cluster.update_desired(nodes(1, generation=3))
        status = cluster.wait_converged(timeout=DEADLINE_S)
        assert (status.generation, status.counts.wanted) == (3, 1)


def test_drain_reports_a_machine_that_cannot_be_destroyed():
    provider = MemoryProvider()
    provider.script.destroy("g-0").refuse("still attached", times=None)
    cluster = started(provider, count=2)
    with pytest.raises(DrainIncomplete):
        cluster.drain(timedelta(-1))  # A negative timeout is over at once.
    with pytest.raises(NotConverged):
        cluster.wait_converged(-0.1)
    with pytest.raises(DrainIncomplete, match="still attached") as raised:
        cluster.drain(timedelta(milliseconds=300))
    [left] = raised.value.left
    lease = provider.world.leases[0].facts.lease_id
    assert (left.node, left.certain, left.lease_id) == ("g-0", True, lease)
    with pytest.raises(ShapeRefused, match="stopping"):
        cluster.update_desired(nodes(1, generation=9))
    cluster.close(drain=False)


def test_a_hanging_call_to_create_a_machine_does_not_delay_other_nodes():
    provider = MemoryProvider()
    hang = provider.script.create("g-0").hang(limit=NEVER)
    with start(provider, count=5) as cluster, releasing(hang):
        until(lambda: cluster.status().counts.ready == 4, "the other four")
        with pytest.raises(NotConverged, match="4 of 5 nodes are running"):
            cluster.wait_converged(timeout=0.1)
        assert cluster.status().nodes[0].waits_for == "its machine"
        left = cluster.possibly_left()[0]
        expected = (False, None, "run 7, node g-0, attempt 1")
        assert (left.certain, left.lease_id, left.identity) == expected
        hang.release()
        assert cluster.wait_converged(timeout=DEADLINE_S).counts.ready == 5


def test_closing_a_cluster_leaves_nothing_for_the_watchdog(monkeypatch):
    watchdog = Watchdog()
    monkeypatch.setattr(assembly, "BackgroundRunner", partial(BackgroundRunner, watchdog=watchdog))

    started().close()

    assert watchdog._thread is None


def test_a_cluster_method_raises_the_driver_died_error_if_the_driver_exits_while_handling_the_call(
    monkeypatch,
):
    cluster = started()
    monkeypatch.setattr(
        cluster.internals.assembly.driver, "handle", lambda _message, _now: sys.exit("killed")
    )
    with pytest.raises(DriverDied, match="killed") as raised:
        cluster.update_desired(nodes(2, generation=2))
    assert [left.node for left in raised.value.left] == ["g-0"]
    cluster.close(drain=False)


@pytest.mark.parametrize("reclaim", [False, True])
def test_leftover_machines_of_an_earlier_reconciler_are_destroyed_only_if_reclaim_leftovers_is_set(
    reclaim,
):
    provider, old = MemoryProvider(), identity("old-0", 41)
    provider.create_lease(old, shape(group("old", 1)).expand()["old-0"])
    with started(provider, reclaim_leftovers=reclaim) as cluster:
        status = cluster.status()
        assert [node.attempt for node in status.nodes] == [42]
        assert [lease.identity for lease in cluster.leftovers] == [old]
        left = ["left by an earlier process" in warning for warning in status.warnings]
        assert left == ([] if reclaim else [True])
    assert [lease.identity for lease in provider.world.leases] == ([] if reclaim else [old])


def test_starting_a_run_locked_by_another_process_raises_run_locked():
    class Locked(MemoryProvider):
        def lock_run(self, run_id):
            raise RuntimeError(f"process 4711 drives run {run_id}")

    with pytest.raises(RunLocked, match="process 4711 drives run 7"):
        start(Locked())


def test_a_node_whose_machine_vanishes_is_replaced_even_after_earlier_machine_list_requests_failed():
    provider = MemoryProvider()
    provider.script.list(skip=1).fail(SystemExit(3), times=2)
    with start(provider, count=2, lease_check=0.04) as cluster:
        events = cluster.events(past=True)
        warning = first(events, EventKind.WARNING).text
        assert "could not list its machines: SystemExit: 3" in warning
        cluster.wait_converged(timeout=DEADLINE_S)
        provider.remove(identity("g-0", 1))
        failed = first(events, EventKind.FAILED)
        assert (failed.node, failed.attempt) == ("g-0", 1)
        assert "does not list its machine any more" in failed.text
        assert first(events, EventKind.READY).node == "g-0"


@pytest.mark.process
@pytest.mark.parametrize(
    "command", ["exec sleep 1000 >/dev/null 2>&1", "exec >&- 2>&-; sleep 1000"]
)
def test_a_command_that_closes_stdout_and_stderr_still_becomes_ready(tmp_path, command):
    boot = BootSpec(start_swactor_command=command)
    wanted = shape(replace(group(), provider="process", boot=boot))
    provider = ProcessProvider(tmp_path, join_after=0.1)
    with Cluster.start(wanted, providers=[provider], retry=QUICK) as cluster:
        assert cluster.wait_converged(timeout=DEADLINE_S).counts.ready == 1
