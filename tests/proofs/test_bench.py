"""`python -m tests.proofs.bench`: what it runs, and its tables."""

import re

import pytest

from tests.kits.cli.process_kit import command
from tests.kits.documents import HERE
from tests.proofs.bench import __main__ as bench
from tests.proofs.bench.figures import FIGURES, make_measurement
from tests.proofs.bench.peers import Comparison
from tests.proofs.bench.repairs import ProfileLine

__all__ = ["command"]


def cells(text):
    return [re.split(r"  +", line) for line in text.splitlines()]


def test_each_kind_of_result_gets_its_own_table(capsys):
    bench.print_tables([
        make_measurement("full_pass", 1_000, 0.2212),
        make_measurement("full_pass", 10_000, 0.2512),
        make_measurement("full_pass_to_plan", 10_000, 1234.56),
        ProfileLine("handle", "actors/driver/driver.py:117", 3.0, 12.34, 150.1),
        Comparison("ray 2.61.0", 10_000, 5.21, 0.251, 0.0312, 0.0000213, 0.00213),
    ])  # fmt: skip

    assert cells(capsys.readouterr().out) == [
        ["FIGURE", "UNIT", "1000 NODES", "10000 NODES"],
        ["full pass, a node", "µs", "0.221", "0.251"],
        ["full pass : planning after one event", "times", "-", "1235"],
        [*bench.PEER_COLUMNS],
        ["ray 2.61.0", "10000", "5.21 s", "0.251 s", "20.8", "31.2 ms", "0.021 ms", "1465",
         "2.13 ms", "14.6"],
        [*bench.PROFILE_COLUMNS],
        ["handle", "actors/driver/driver.py:117", "3.00", "12.3 µs", "150 µs"],
    ]  # fmt: skip


@pytest.mark.usefixtures("quiet_log")
def test_each_distinct_node_count_is_measured_once(capsys):
    bench.main(["--nodes", "30", "20", "30", "--only", "memory", "--quick"])

    assert capsys.readouterr().err.splitlines() == [
        f"{nodes} nodes: {what}"
        for nodes in (20, 30)
        for what in ("converges in batches, no limit", "memory of a node")
    ]


def test_other_tools_are_compared_only_on_request_and_with_at_most_10_000_nodes(monkeypatch):
    asked = []
    monkeypatch.setattr(bench.peers, "compare", lambda _peer, nodes, _: asked.append(nodes))
    monkeypatch.setattr(bench, "run_benchmarks", lambda *_: ())

    for words in "", "--only dask --nodes 20", "--only dask":
        bench.main(words.split())

    assert asked == [20, 10_000]


def test_an_interrupted_benchmark_prints_the_figures_that_it_has(monkeypatch, capsys):
    def interrupted(*_):
        yield make_measurement("full_pass", 1_000, 0.2212)
        raise KeyboardInterrupt

    monkeypatch.setattr(bench, "run_benchmarks", interrupted)

    with pytest.raises(KeyboardInterrupt):
        bench.main([])

    assert cells(capsys.readouterr().out)[-1] == ["full pass, a node", "µs", "0.221"]


@pytest.mark.process
def test_the_benchmark_of_local_nodes_reports_every_measurement_and_cleans_up(command, tmp_path):
    (folder := tmp_path / "state").mkdir()
    program = "-m", "tests.proofs.bench", "--only", "local", "--quick"

    running = command(program=program, TMPDIR=str(folder), PYTHONPATH=str(HERE))

    assert running.wait() == 0, running.errors
    found = {row[0]: row for row in cells(running.out)[2:]}
    assert [*found] == [figure.words for figure in FIGURES if figure.measure == "local"]
    assert float(found["a real node, PSS of all its processes"][-1]) > 1
    assert float(found["that flood, peak RSS of the keeper"][-2]) > 1
    assert (running.processes(), list(folder.iterdir())) == ([], [])


@pytest.mark.process
def test_the_timings_are_plausible_when_python_runs_with_assertions_disabled(command):
    words = "-O -m tests.proofs.bench --nodes 300 --quick --only pass event"

    running = command(program=words.split(), PYTHONPATH=str(HERE))

    assert running.wait() == 0, running.errors
    found = {row[0]: float(row[-1]) for row in cells(running.out)[2:]}
    # No machine checks a node within a hundredth of a microsecond.
    assert min(found["full pass, a node"], found["bare walk over the same map, a node"]) > 0.01
    assert found["loss told to destroy dispatched, p50"] > 1
