"""What the benchmark measures: that each measure does the work that it is named for.

No time of this machine is compared with a limit: others use the machine too.
"""

import gc
import itertools
import sys
import time

import pytest
from msgspec import Struct

from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.decider import expand_shape, is_converged
from cluster_reconciler.messages import SafetyTick
from tests.kits.driver.loop import converge
from tests.kits.driver.replies import shape_of
from tests.kits.stopwatch import evenly_spaced_sample, percentile
from tests.kits.trace.trace_kit import Recording
from tests.proofs.bench import cycles, production, repairs, tracing
from tests.proofs.bench.cycles import (
    count_idle_nodes,
    cycle_cost,
    deep_size_bytes,
    measure_memory_per_node,
)
from tests.proofs.bench.figures import FIGURES
from tests.proofs.bench.production import (
    SETTLE_TIME,
    DriverHarness,
    converge_with_actors,
)
from tests.proofs.bench.repairs import (
    fail_node_and_await_destroy,
    measure_repairs_under_load,
    measure_single_repairs,
    profile_node_losses,
)
from tests.proofs.bench.run import LARGE, QUICK, THOROUGH, repeat_counts
from tests.proofs.bench.tracing import (
    BatchCpuSample,
    measure_trace_overhead,
    nanoseconds_per_message,
)

pytestmark = pytest.mark.usefixtures("quiet_log")


@pytest.fixture(scope="module")
def ready():
    """Twelve nodes, in groups of one."""
    return converge(shape_of(12, in_flight=12), one_at_a_time=False)[0]


@pytest.mark.parametrize(("nodes", "sizes"), [(3, {1}), (50, {1}), (120, {2, 3})])
def test_the_benchmark_cluster_divides_its_nodes_evenly_among_groups(nodes, sizes):
    shape = shape_of(nodes)
    assert len(expand_shape(shape).nodes) == nodes
    assert {group.count for group in shape.groups} == sizes


@pytest.mark.parametrize(
    ("in_flight", "one_at_a_time", "messages"),
    [
        # The tick, and cycles over all: insert, create, then start, hand over, rest.
        (3, False, 1 + 2 + 3 * 4 + 3),
        # Each of a node's four replies is followed by its own cycle.
        (3, True, 1 + 2 + 3 * 4 * 2),
        (1, True, 1 + 2 + 3 * 4 * 2),
    ],
)
def test_the_convergence_benchmark_handles_the_expected_number_of_messages(
    in_flight, one_at_a_time, messages
):
    ready, work = converge(shape_of(3, in_flight=in_flight), one_at_a_time=one_at_a_time)
    assert is_converged(ready.state, ready.desired)
    assert work.messages == messages


def test_the_planning_cycle_benchmark_visits_every_node_and_leaves_the_cluster_state_unchanged(
    ready,
):
    before = dict(ready.state.nodes)
    cost = cycle_cost(ready, turns=2, planned=3)
    assert min(cost.values()) > 0
    assert cost["full_pass_to_walk"] == pytest.approx(cost["full_pass"] / cost["bare_walk"])
    assert cost["full_pass_to_plan"] == pytest.approx(cost["full_pass"] * 12 / cost["plan"])
    assert count_idle_nodes(ready.state, ready.desired.nodes) == 12
    assert ready.state.nodes == before


def test_replacing_a_lost_node_takes_seventeen_messages_to_the_reconcile_loop(ready):
    production = DriverHarness(ready.desired.shape, ready=ready)
    production.connect(production.send_success_replies)

    def rest():
        """Handle all messages; their number."""
        count = 0
        while production.actor.handle_one_message():
            count += 1
        return count

    production.actor.tell(SafetyTick())
    rest()
    production.advance_clock(SETTLE_TIME)
    production.lose_node(min(ready.state.nodes))
    messages = rest()
    production.advance_clock(SETTLE_TIME)  # The delay before the node is created again.
    messages += rest()
    production.close()
    assert messages == 17
    assert all(node.record.ready for node in production.driver.state.nodes.values())


def test_profiling_of_event_handling_lists_call_counts_with_the_slowest_function_first(ready):
    lines = profile_node_losses(ready, events=3, lines=1_000)
    calls = {line.function: line.calls for line in lines if line.place.startswith("actors/")}
    # The loss and two cycles are handled, and one effect is submitted.
    assert [calls[name] for name in ("handle", "_run_cycle", "submit")] == [3.0, 2.0, 1.0]
    assert lines == sorted(lines, key=lambda line: -line.own_microseconds)
    assert len(profile_node_losses(ready, events=1, lines=2)) == 2


def test_the_benchmark_replaces_lost_nodes_no_faster_than_the_requested_rate(ready):
    cost = measure_repairs_under_load(ready, rate=200, seconds=0.3)
    assert 0 < cost["repairs_rate"] <= 200 * 1.02
    assert cost["repairs_messages"] >= 6  # Lost, destroyed, created, started, joined, handed over.
    assert 0 < cost["repairs_p50"] <= cost["repairs_p99"]
    assert 0 < cost["repairs_share"] <= cost["repairs_share_all"]


def test_the_benchmarked_median_time_to_handle_an_event_is_less_than_the_time_to_replace_a_node(
    ready,
):
    event = measure_single_repairs(ready, events=4)

    assert 0 < event["event_p50"] <= event["event_p99"]
    assert event["event_p50"] < event["repair"]


def test_the_trace_benchmark_gives_the_ratio_of_traced_to_untraced_time():
    traced = measure_trace_overhead(12, pairs=1, repairs=2)

    assert min(traced.values()) > 0
    assert traced["traced_to_untraced"] == pytest.approx(traced["traced"] / traced["untraced"])


def test_the_benchmark_of_cluster_startup_on_the_actor_system_reports_a_positive_duration():
    assert converge_with_actors(shape_of(3)) > 0


def test_the_memory_benchmark_reports_that_the_planner_uses_less_memory_than_the_cluster_state(
    ready,
):
    memory = measure_memory_per_node(ready)

    assert 0 < memory["memory_planner"] < memory["memory_planner_busy"] < memory["memory_state"]


def test_each_benchmark_returns_exactly_the_measurements_declared_for_it(ready):
    found = {
        ("pass", "plan"): [*cycle_cost(ready, turns=1, planned=1), "plan_growth"],
        ("event",): [*measure_single_repairs(ready, events=1)],
        ("repairs",): [*measure_repairs_under_load(ready, seconds=0.01)],
        ("memory",): [*measure_memory_per_node(ready)],
        ("trace",): [*measure_trace_overhead(12, pairs=1, repairs=1)],
    }
    for measures, names in found.items():
        assert names == [figure.name for figure in FIGURES if figure.measure in measures]


# -- what a figure must not contain ---------------------------------------------------------------


def ready_with(nodes):
    return converge(shape_of(nodes, in_flight=nodes), one_at_a_time=False)[0]


def test_profiling_of_event_handling_excludes_time_spent_sleeping(monkeypatch):
    def waits(*of):
        time.sleep(0.005)
        fail_node_and_await_destroy(*of)

    monkeypatch.setattr(repairs, "fail_node_and_await_destroy", waits)
    lines = profile_node_losses(ready_with(20), events=5)
    assert [line for line in lines if line.own_microseconds > 2_000] == []


@pytest.mark.parametrize("nodes", [1, 2, 3, 21, 1_000, 7_919])
def test_the_far_apart_function_orders_nodes_so_that_consecutive_nodes_have_distant_indices(nodes):
    order = list(repairs.scattered_order(range(nodes)))
    assert sorted(order) == list(range(nodes))
    steps = {(after - before) % nodes for before, after in itertools.pairwise(order)}
    assert all(min(step, nodes - step) >= nodes // 4 for step in steps)


def test_the_repair_benchmark_simulates_node_losses_spread_across_the_cluster(
    monkeypatch,
):
    lost, tell = [], DriverHarness.lose_node

    def told(production, node):
        lost.append(node)
        tell(production, node)

    monkeypatch.setattr(DriverHarness, "lose_node", told)
    cluster = ready_with(21)
    repairs.measure_repairs_under_load(cluster, seconds=0.02)
    assert lost == list(repairs.scattered_order(sorted(cluster.state.nodes)))


def test_automatic_garbage_collection_is_off_during_the_benchmark_of_tracing_overhead():
    seen = []

    def note(phase, about):
        if phase == "start" and about["generation"] < 2:  # `gc_disabled` collects the oldest.
            seen.append(about["generation"])

    gc.callbacks.append(note)
    try:
        tracing.measure_trace_overhead(100, pairs=1, repairs=5)
    finally:
        gc.callbacks.remove(note)
    assert seen == []


@pytest.mark.parametrize("quick", [True, False])
def test_the_trace_replay_benchmark_includes_the_time_spent_reading_the_trace_file(
    monkeypatch, tmp_path, quick
):
    run = Recording(tmp_path / "trace.jsonl")
    run.settle(run.begin())

    def slowly(file):
        for item in read_trace(file):
            end = time.thread_time() + 0.001
            while time.thread_time() < end:
                pass
            yield item

    monkeypatch.setattr(tracing, "read_trace", slowly)
    messages, speed = tracing.measure_replay_speed(run.close(), quick=quick)
    assert (messages > 10, speed < 1_000) == (True, True)


def test_the_planning_cycle_benchmark_measures_the_requested_number_of_distinct_nodes_per_round(
    monkeypatch,
):
    planned, after_loss = [], cycles._time_plan_after_loss

    def noted(*of):
        planned.append(of[-1])
        return after_loss(*of)

    monkeypatch.setattr(cycles, "_time_plan_after_loss", noted)
    cluster = ready_with(12)
    cycles.cycle_cost(cluster, turns=4, planned=5)
    turns = [planned[first : first + 5] for first in range(0, len(planned), 5)]
    assert [len(set(turn)) for turn in turns] == [5, 5, 5, 5]
    assert len({turn[0] for turn in turns}) == 4

    planned.clear()
    cycles.cycle_cost(cluster, turns=1, planned=27)
    assert sorted(planned) == sorted(cluster.state.nodes)


def test_the_benchmark_uses_fewer_repeats_for_large_clusters():
    assert [repeat_counts(nodes, quick=False) for nodes in (10_000, 10_001)] == [THOROUGH, LARGE]
    assert repeat_counts(100_000, quick=True) == QUICK


def test_a_benchmark_times_out_when_its_cluster_is_stuck(monkeypatch):
    monkeypatch.setattr(production, "SECONDS_MAX", 0)
    cluster = ready_with(1)
    [node] = cluster.state.nodes
    stuck = DriverHarness(cluster.desired.shape, ready=cluster)
    with pytest.raises(
        TimeoutError, match=f"^the benchmark timed out: {node} has not become ready within 0 s$"
    ):
        stuck.wait_ready(node, lambda: False)
    with pytest.raises(
        TimeoutError, match=r"^the benchmark timed out: the cluster has not converged within 0 s$"
    ):
        stuck.wait_converged()
    stuck.close()


# -- arithmetic -----------------------------------------------------------------------------------


class Pair(Struct):
    left: object
    right: object


def test_the_benchmarks_memory_measurement_counts_a_shared_object_once():
    text = "held by several"
    value = Pair({text: [text]}, (text,))
    sizes = map(sys.getsizeof, (value, value.left, [text], value.right, text))
    seen = set()
    assert deep_size_bytes(value, seen) == sum(sizes)
    assert deep_size_bytes(text, seen) == 0


def test_the_benchmarked_time_per_message_uses_the_fastest_timing_of_each_batch_of_messages():
    runs = [
        [BatchCpuSample(100, 10), BatchCpuSample(900, 5)],
        [BatchCpuSample(700, 10), BatchCpuSample(50, 5)],
    ]
    assert nanoseconds_per_message(runs) == (100 + 50) / 15


def test_the_percentile_and_spread_helpers_pick_the_expected_items_from_a_sequence():
    times = [float(number) for number in range(200, 0, -1)]
    assert [percentile(times, percent) for percent in (50, 99, 100)] == [100.0, 198.0, 200.0]
    assert percentile([7.0], 99) == 7.0
    assert (evenly_spaced_sample(range(10), 4), evenly_spaced_sample({"a": 1}, 4)) == (
        [0, 2, 5, 7],
        ["a"],
    )
