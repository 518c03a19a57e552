"""The figures that the benchmark makes of what was measured.

The measures are replaced by fixed costs; they are tested in `test_bench_measures.py`.
"""

from contextlib import nullcontext

import pytest

from tests.kits.driver.loop import StartupCost
from tests.proofs.bench import run
from tests.proofs.bench.figures import (
    FIGURES,
    Measure,
    Value,
)
from tests.proofs.bench.repairs import ProfileLine
from tests.proofs.bench.run import BenchmarkSelection, run_benchmarks

USUAL = BenchmarkSelection().measures
FOUND = {
    "full_pass": 150.0, "bare_walk": 75.0, "full_pass_to_walk": 2.0,
    "plan": 5.0, "full_pass_to_plan": 600.0,
    "event_p50": 7.0, "event_p99": 9.0, "repair": 40.0,
    "converge_batches": 2.0, "message_batches": 1e4, "messages_batches": 10.0,
    "converge_batches_limited": 2.0,
    "converge_single": 2.0, "message_single": 1e4, "messages_single": 10.0,
    "converge_single_limited": 2.0,
    "actors": 6.0, "actors_to_loop": 2.0,
    "repairs_rate": 1000.0, "repairs_share": 14.0, "repairs_share_all": 30.0,
    "repairs_messages": 17.0, "repairs_p50": 200.0, "repairs_p99": 900.0,
    "memory_state": 1000.0, "memory_shape": 200.0,
    "memory_planner": 1.0, "memory_planner_busy": 130.0,
    "untraced": 20.0, "traced": 30.0, "traced_to_untraced": 1.5, "traced_to_untraced_all": 1.8,
    "trace_bytes": 400.0,
    "replayed": 1e4, "read": 2e4,
}  # fmt: skip
"""With twenty nodes."""


def figures_of(*measures):
    return {f.name: FOUND[f.name] for f in FIGURES if f.measure in measures and f.name in FOUND}


COSTS = {
    "cycle_cost": figures_of(Measure.PASS, Measure.PLAN),
    "measure_single_repairs": figures_of(Measure.EVENT),
    "measure_repairs_under_load": figures_of(Measure.REPAIRS),
    "measure_memory_per_node": figures_of(Measure.MEMORY),
    "measure_trace_overhead": figures_of(Measure.TRACE),
    "converge_with_actors": 6.0,
    "gc_disabled": nullcontext(),
    "converge": (None, StartupCost(messages=200, driver_seconds=2.0, wall_seconds=3.0)),
    "profile_node_losses": [ProfileLine("handle", "actors/driver/driver.py:1", 3.0, 12.0, 150.0)],
}


@pytest.fixture(autouse=True)
def fixed_costs(monkeypatch):
    for name, cost in COSTS.items():
        monkeypatch.setattr(run, name, lambda *_given, _cost=cost, **_options: _cost)


def measured(*nodes, measures=USUAL, **options):
    """All that is found, and the lines of progress."""
    said = []
    return list(
        run_benchmarks(
            BenchmarkSelection(nodes, frozenset(measures), quick=True, **options), said.append
        )
    ), said


def test_the_benchmark_computes_each_reported_value_from_the_matching_raw_measurement():
    found, _ = measured(20)
    assert {value.figure.name: value.value for value in found} == pytest.approx(FOUND)
    # `plan_growth` compares with a thousand nodes.
    assert {figure.name for figure in FIGURES if figure.measure in USUAL} == {*FOUND, "plan_growth"}


def test_the_benchmark_runs_the_chosen_benchmarks_at_the_node_counts_that_apply_to_each():
    found, said = measured(30, 20)
    assert {value.nodes for value in found if value.figure.measure is Measure.TRACE} == {20}
    assert {line.partition(":")[0] for line in said} == {"20 nodes", "30 nodes"}
    alone, _ = measured(20, measures={Measure.PLAN})
    assert [value.figure.name for value in alone] == ["plan", "full_pass_to_plan"]


def test_the_benchmark_reports_the_growth_of_planning_time_relative_to_a_1000_node_cluster(
    monkeypatch,
):
    def growth(*nodes):
        costs = iter((1.0, 2.0, 3.0))
        monkeypatch.setattr(run, "cycle_cost", lambda *_, **_often: {"plan": next(costs)})
        found, _ = measured(*nodes, measures={Measure.PLAN})
        return [(one.nodes, one.value) for one in found if one.figure.name == "plan_growth"]

    assert growth(3_000, 1_000, 30) == [(3_000, 3.0 / 2.0)]
    assert growth(3_000) == []


def test_the_benchmark_profiles_event_handling_only_for_the_largest_requested_node_count():
    found, said = measured(30, 20, measures={Measure.PLAN}, profile=True)
    assert found[-1:] == COSTS["profile_node_losses"]
    assert [one.nodes for one in found if isinstance(one, Value)] == [20, 20, 30, 30]
    assert [line for line in said if "profile" in line] == ["30 nodes: the profile of one event"]
