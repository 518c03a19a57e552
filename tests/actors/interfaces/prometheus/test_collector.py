"""What the metrics say of real clusters, whose machines are in memory."""

import asyncio
import threading

import pytest
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from cluster_reconciler import AsyncCluster, BootSpec, Budget, JobsFailed, MetricsCollector
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.interfaces.prometheus import samples
from cluster_reconciler.actors.interfaces.prometheus.samples import METRICS, STATES
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.operations.call_counts import BOUNDS_S, CallCounts
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import Trigger
from tests.kits.decider.lives_kit import job, service
from tests.kits.hangs import releasing
from tests.kits.metrics_kit import (
    MeasuringProvider,
    collected,
    find_idle_nodes_at_once,
    promtool,
)
from tests.kits.runtime.cluster_kit import identity, start, started
from tests.kits.waiting import DEADLINE_S, NEVER, until

pytestmark = pytest.mark.usefixtures("quiet_log")


def all_running(cluster, restarts=0):
    def holds():
        nodes = cluster.status().nodes
        return all(n.ready for n in nodes) and sum(n.restarts for n in nodes) == restarts

    until(holds, f"all nodes run after {restarts} restarts")


def test_metrics_count_nodes_by_group_and_state_without_naming_individual_nodes():
    with started(shape=shape(group("web", 3), group("spare", 0))) as cluster:
        cluster.stop_nodes("web-2")
        cluster.wait_converged(DEADLINE_S)

        page = collected(cluster)

    assert page.states("web") == {"running": 2, "stopped": 1}
    assert [s.value for s in page.all("nodes", group="spare")] == [0] * len(STATES)
    assert (page("nodes_wanted", group="web"), page("converged", run="7")) == (2, 1)
    assert page("node_restarts_total", group="spare") == page("spend_dollars") == 0
    assert page.all("cpu_usage_cores") == page.all("budget_dollars") == []
    assert "web-" not in page.text


@pytest.mark.parametrize("keeps_machine", [False, True])
def test_restart_and_failure_counters_do_not_decrease_when_a_node_is_removed(keeps_machine):
    provider, one = MemoryProvider(), service(restart="always") if keeps_machine else group()
    with started(provider, shape=shape(one)) as cluster:
        if keeps_machine:
            provider.exit(identity("g-0", 1), 3)
        else:
            provider.lose(identity("g-0", 1), "gone")
        all_running(cluster, restarts=1)
        cluster.restart("g-0")
        all_running(cluster, restarts=2)

        cluster.drain()

        page = collected(cluster)
    assert page.states("g") == {}
    assert (page("node_restarts_total"), page("node_failures_total")) == (2, 1)


def test_metrics_eventually_stop_reporting_groups_that_were_removed():
    with started(shape=shape(group("first"))) as cluster:
        cluster.restart("first")
        all_running(cluster, restarts=1)

        for generation, name in (5, "second"), (6, "third"):
            cluster.update_desired(shape(group(name), generation=generation))
            cluster.wait_converged(DEADLINE_S)

        assert {s.labels["group"] for s in collected(cluster).all("nodes")} == {"third"}


def test_metrics_count_jobs_as_queued_and_then_by_result():
    provider = MemoryProvider()
    jobs = shape(job(count=2, restart="never"), job("next", after=("g",)))
    with started(provider, shape=jobs) as cluster:
        assert collected(cluster).states("next") == {"queued": 1}

        provider.exit(identity("g-0", 1), 0)
        provider.exit(identity("g-1", 2), 1)
        with pytest.raises(JobsFailed):
            cluster.wait_finished(DEADLINE_S)

        page = collected(cluster)
    assert (page.states("g"), page.states("next")) == (
        {"succeeded": 1, "failed": 1},
        {"skipped": 1},
    )
    assert [s.value for s in page.all("job_results_total", group="g")] == [1, 1]


def test_metrics_do_not_count_an_unreachable_node_as_running():
    with started() as cluster:
        cluster.internals.assembly.notices.waits(
            identity("g-0", 1), Wait("its host", unreachable=True)
        )

        page = collected(cluster)

    assert (page.states("g"), page("converged")) == ({"unreachable": 1}, 0)


def test_metrics_report_a_failing_rolling_update_as_stalled():
    provider, old = MemoryProvider(), replace(group(count=2), max_unavailable=1)
    with started(provider, shape=shape(old)) as cluster:
        assert collected(cluster)("stalled") == 0
        provider.script.create().refuse("sold out", times=None)

        new = replace(old, boot=BootSpec(start_swactor_command="new"))
        cluster.update_desired(shape(new, generation=2))

        until(lambda: collected(cluster)("stalled") == 1, "the change is stalled")


def test_metrics_count_finished_failed_and_running_provider_calls():
    provider, create = MemoryProvider(), {"provider": "memory", "operation": "create_lease"}
    provider.script.create("g-0").refuse("a secret reason", times=2)
    stuck = provider.script.create("g-1").hang(limit=NEVER)
    with start(provider, count=2, lease_check=0.01) as cluster, releasing(stuck):
        stuck.wait_until_reached()
        until(lambda: cluster.status().counts.ready == 1, "g-0 runs")
        during = collected(cluster)
        stuck.release()
        cluster.wait_converged(DEADLINE_S)
        after = collected(cluster)
        listings = "provider_call_duration_seconds_count"
        until(lambda: collected(cluster)(listings, operation="list_leases"), "a listing")

    assert [page("provider_calls_in_progress", **create) for page in (during, after)] == [1, 0]
    assert after("provider_call_errors_total", **create) == 2
    assert after("provider_call_duration_seconds_count", **create) == 4
    assert after("provider_call_duration_seconds_bucket", le="+Inf", **create) == 4
    assert after("provider_call_errors_total", operation="destroy_lease") == 0
    assert "secret" not in during.text + after.text


def test_a_call_duration_is_counted_in_the_smallest_histogram_bucket_that_fits():
    counts = CallCounts(clock=iter([0.0, 1.0, 0.0, 1.5, 0.0, 5000.0]).__next__)

    for _ in range(3):
        counts.call_and_count("create_lease", lambda: None)

    calls = counts.read()["create_lease"]
    filled = {bound for bound, n in zip((*BOUNDS_S, None), calls.ended, strict=True) if n}
    assert (filled, calls.seconds) == ({1.0, 2.5, None}, 5002.5)


@pytest.fixture
def rented(monkeypatch):
    find_idle_nodes_at_once(monkeypatch)
    budget = Budget(total=100.0, per_hour=9.0)
    two = replace(shape(group(count=2)), budget=budget)
    with started(MeasuringProvider(), shape=two) as cluster:
        measured = lambda: all(n.usage and n.usage.cpu for n in cluster.status().nodes)
        until(measured, "both are measured")
        yield cluster


def test_metrics_sum_usage_per_group_and_count_idle_paid_nodes(rented):
    until(lambda: rented.status().nodes[0].is_idle, "g-0 is idle")

    page = collected(rented)

    assert (page("cpu_usage_cores", group="g"), page("memory_usage_bytes")) == (4, 2000)
    assert (page("gpu_utilization_ratio"), page("gpu_memory_usage_bytes")) == (0.4, 100)
    assert (page("nodes_idle"), page("idle_dollars_per_second")) == (1, 1 / 3600)


def test_spend_and_budget_metrics_use_dollars_and_seconds(rented):
    until(lambda: collected(rented)("spend_dollars") > 0, "something is spent")

    page = collected(rented)

    assert (page("rented_machines"), page("budget_dollars")) == (2, 100)
    assert page("spend_dollars_per_second") * 3600 == pytest.approx(2.0)
    assert page("budget_dollars_per_second") * 3600 == pytest.approx(9.0)
    assert page("budget_remaining_seconds") / 3600 == pytest.approx(50, abs=1)


@pytest.mark.process
def test_promtool_accepts_the_metrics_of_several_clusters(rented):
    with started(shape=shape(group(run=8), run=8)) as other:
        collector = MetricsCollector(rented)
        collector.add(other, name='a "quoted\\ name')

        text = collected(collector).text

    assert text.count("# TYPE") == len(METRICS)
    promtool("check", "metrics", text=text)


def test_metrics_are_collected_without_messaging_or_waiting_for_a_busy_driver(monkeypatch):
    is_busy, may_go_on, handle = threading.Event(), threading.Event(), Driver.handle

    def slow(driver, message, now):
        if isinstance(message, Trigger):
            is_busy.set()
            may_go_on.wait(DEADLINE_S)
        return handle(driver, message, now)

    monkeypatch.setattr(Driver, "handle", slow)
    with started(count=2) as cluster:
        cluster.internals.assembly.actor.tell(Trigger())
        is_busy.wait(DEADLINE_S)
        waiting = cluster.internals.assembly.actor.depth
        for _ in range(3):
            cluster.internals.assembly.actor.tell(Trigger())

        pages = [collected(cluster), collected(cluster)]

        may_go_on.set()
    assert [page("mailbox_messages") for page in pages] == [waiting + 3] * 2
    assert pages[0].states("g") == {"running": 2}


def test_node_count_metrics_are_cached_longer_the_slower_they_are_to_compute(
    monkeypatch,
):
    now = [0.0]
    monkeypatch.setattr(samples, "monotonic", lambda: now[0])
    monkeypatch.setattr(samples, "thread_time", iter([0.0, 0.1, 0.1, 0.2]).__next__)
    with started() as cluster:
        collector = MetricsCollector(cluster)
        collected(collector)
        cluster.scale(g=2)
        cluster.wait_converged(DEADLINE_S)

        now[0] = 4.9
        assert collected(collector).states("g") == {"running": 1}
        now[0] = 5.1
        assert collected(collector).states("g") == {"running": 2}


def test_the_metrics_collector_reports_on_sync_and_async_clusters_only_until_they_close():
    async def host():
        two = shape(group(count=2, run=8), run=8)
        async with AsyncCluster.start(two, providers=[MemoryProvider()]) as second:
            await second.wait_converged(DEADLINE_S)
            collector.add(second, name="second")
            return collected(collector)

    with started() as first:
        collector = MetricsCollector(first)
        both = asyncio.run(host())
        one = collected(collector)

    assert {s.labels["run"]: s.value for s in both.all("nodes_wanted")} == {"7": 1, "second": 2}
    assert {s.labels["run"] for s in one.samples} == {"7"}
    assert collected(collector).samples == []


def test_the_metrics_collector_refuses_duplicates_and_objects_that_are_not_clusters():
    registry = CollectorRegistry()
    with started() as cluster:
        registry.register(collector := MetricsCollector(cluster))

        with pytest.raises(ValueError, match="already has a run named '7'"):
            collector.add(cluster)
        with pytest.raises(ValueError, match="Duplicate"):
            registry.register(MetricsCollector())
        with pytest.raises(ValueError, match="expected a Cluster or an AsyncCluster, found str"):
            collector.add("cluster.toml")
