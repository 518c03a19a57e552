"""Shown times follow the wall clock; deadlines and a replay don't.  No real clock is set."""

import time
from datetime import UTC, datetime, timedelta

import pytest

from cluster_reconciler import Cluster, ClusterShape, EventKind, Group, ProviderError, RetryPolicy
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.reports.wall_clock import WallClock
from cluster_reconciler.actors.runs.manager.status_view import job_views
from cluster_reconciler.actors.system.clock import END_OF_TIME, SystemClock
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.kits.runtime.cluster_kit import first, nodes, start, started
from tests.kits.waiting import DEADLINE_S

HOUR = timedelta(hours=1)


@pytest.fixture
def set_ahead(monkeypatch):
    real = time.time
    return lambda hours: monkeypatch.setattr(time, "time", lambda: real() + hours * 3600)


def hours_ahead(moment):
    return round((moment - datetime.now(UTC)) / HOUR)


@pytest.mark.parametrize(("steps", "past"), [([8], 0), ([-3], -3), ([8, 0], 0), ([8, 16], 0)])
def test_displayed_times_follow_wall_clock_changes_and_the_trace_still_replays(
    set_ahead, tmp_path, steps, past
):
    with started(trace=tmp_path / "trace") as cluster:
        events = cluster.events()

        for hours in steps:
            set_ahead(hours)
            cluster.status()
        cluster.update_desired(nodes(2, generation=2))
        status, ready = cluster.wait_converged(DEADLINE_S), first(events, EventKind.READY)

        assert hours_ahead(status.at) == hours_ahead(ready.at) == hours
        assert [hours_ahead(node.started_at) for node in status.nodes] == [past, hours]
        assert f"{ready.at:%H:%M:%S}" in {line[:8] for line in cluster.story("g-1")}
    assert main(["replay", str(tmp_path / "trace")]) == 0


@pytest.mark.parametrize("hours", [8, -3])
def test_a_wall_clock_change_does_not_alter_a_retry_delay(set_ahead, hours):
    class Refusing(MemoryProvider):
        def create_lease(self, *_):
            raise ProviderError("sold out")

    retry = RetryPolicy(initial_delay=HOUR, max_delay=HOUR, jitter=0.0)
    with start(Refusing(), retry=retry) as cluster:
        first(cluster.events(past=True), EventKind.RETRY)

        set_ahead(hours)
        (node,) = cluster.status().nodes

        assert (hours_ahead(node.until), node.consecutive_failures) == (hours + 1, 1)
        assert hours_ahead(node.last_failure.at) == min(0, hours)


def test_a_wall_clock_change_leaves_an_infinite_deadline_unchanged(set_ahead):
    wall = WallClock(SystemClock())

    set_ahead(8)

    assert wall.to_wall_time(END_OF_TIME) == END_OF_TIME


def test_the_status_of_a_single_job_follows_the_wall_clock(set_ahead):
    group = Group("g", provider="memory", command="run", restart="never", open_matrix=True)
    with Cluster.start(ClusterShape(groups=[group]), providers=[MemoryProvider()]) as cluster:
        set_ahead(8)
        cluster.status()
        cluster.add_rows("g", [{"x": 1}])
        cluster.wait_converged(DEADLINE_S)

        assert hours_ahead(job_views(cluster, ("g-0",))[0].started_at) == 8
