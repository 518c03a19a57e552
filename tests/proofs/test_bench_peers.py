"""The comparison with other tools.  `.ci/run ray` runs it with the real Ray."""

import ast
import gc
import sys
from pathlib import Path

import pytest

from tests.kits.baseline import Baseline
from tests.kits.driver.loop import DriverLoop
from tests.proofs.bench import peers
from tests.proofs.bench.peers import STEADY_CYCLES, Comparison, Turn


def test_the_tools_take_turns_at_going_first_and_the_median_times_count(monkeypatch):
    order = []

    def side(tool, *times):
        def time_side(nodes):
            seconds = times[order.count((tool, nodes))]
            order.append((tool, nodes))
            return Turn(tool, seconds, [seconds / 10], [seconds / 5])

        return time_side

    monkeypatch.setattr(peers, "time_ours", side("ours", 4.0, 1.0, 2.0))

    found = peers.compare(side("peer", 7.0, 90.0, 5.0), 50, print)

    assert found == Comparison("peer", 50, 7.0, 2.0, 0.7, 0.2, 0.4)
    assert [tool for tool, _ in order] == ["peer", "ours", "ours", "peer", "peer", "ours"]


def test_only_our_full_passes_replan_every_node_and_no_garbage_is_collected_meanwhile(monkeypatch):
    full_passes, time_messages = [], DriverLoop.time_messages

    def counting(loop, *messages):
        assert not gc.isenabled()
        seconds = time_messages(loop, *messages)
        full_passes.append(loop.driver.planning.compared)
        return seconds

    monkeypatch.setattr(DriverLoop, "time_messages", counting)

    peers.time_ours(20)

    before, *after = full_passes[-2 * STEADY_CYCLES - 1 :]
    assert [count - before for count in after] == [0] * STEADY_CYCLES + [1, 2, 3, 4, 5]


def test_the_program_for_ray_imports_only_ray_and_the_standard_library():
    source = Path(peers.__file__).with_name("peers_ray.py").read_text()
    nodes = [*ast.walk(ast.parse(source, feature_version=(3, 14)))]

    modules = [node.module for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [name.name for node in nodes if isinstance(node, ast.Import) for name in node.names]

    assert {module.partition(".")[0] for module in modules} - sys.stdlib_module_names == {"ray"}


@pytest.mark.process
def test_the_comparison_with_dask_measures_both_sides_and_leaves_no_thread():
    pytest.importorskip("distributed")
    baseline = Baseline()

    found = peers.compare(peers.time_dask, 20, print)

    assert min(found.converge, found.steady, found.ours_converge) > 0
    assert baseline.new_threads() == []
