"""`bench` as people and programs read it: tables, one document, and Ctrl-C."""

import contextlib
import io
import re
import signal
import subprocess
import sys

import msgspec
import pytest
from loguru import logger

from cluster_reconciler.actors.interfaces.bench import run
from cluster_reconciler.actors.interfaces.bench.figures import FIGURES, make_measurement
from cluster_reconciler.actors.interfaces.bench.report import (
    BenchMachine,
    BenchReport,
    ProfileLine,
    SkippedTool,
    ToolComparison,
    this_machine,
)
from cluster_reconciler.actors.interfaces.cli import arguments, bench
from cluster_reconciler.actors.interfaces.cli.bench import show_report
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.interfaces.cli.output import Output
from tests.kits.waiting import DEADLINE_S

MACHINE = BenchMachine("Some CPU", 2, "CPython 3.11.7", 0.25)
VALUES = (
    make_measurement("full_pass", 1_000, 0.2212),
    make_measurement("full_pass", 10_000, 0.2512),
    make_measurement("full_pass_to_plan", 10_000, 1234.56),
    make_measurement("converge_single", 1_000, 0.0912),
    make_measurement("memory_state", 1_000, 1053.1),
)
REPORT = BenchReport(MACHINE, quick=False, values=VALUES)
PEERS = (
    ToolComparison(
        "ray", "2.60.0", 10_000, 5.21, 0.251, 20.757, 0.0312, 0.0000213, 1464.8, 0.00213, 14.648,
    ),
    ToolComparison(
        "distributed", "2026.8.0", 10_000, 0.501, 0.251, 1.996, 0.0012, 0.0000213, 56.3, 0.00213,
        0.5634,
    ),
)  # fmt: skip
MISSING = SkippedTool("other", "other>=3", "not installed")


@pytest.fixture(autouse=True)
def no_sinks():
    """`bench` restores the log of a new process."""
    yield
    logger.remove()


def shown(report, *, json=False):
    with contextlib.redirect_stdout(io.StringIO()) as out:
        show_report(report, json, Output(colour=False))
    return out.getvalue()


def rows(report):
    """The cells of each line."""
    return [re.split(r"  +", line) for line in shown(report).splitlines()]


# -- the report -----------------------------------------------------------------------------------


def test_the_benchmark_table_has_one_row_per_measured_quantity():
    assert rows(REPORT) == [
        ["Some CPU, 2 cores, CPython 3.11.7, load 0.25"],
        ["FIGURE", "UNIT", "1000 NODES", "10000 NODES"],
        ["full pass, a node", "µs", "0.221", "0.251"],
        ["full pass : planning after one event", "times", "-", "1235"],
        ["converge reply by reply, no limit", "s", "0.091", "-"],
        ["state of a node, ready", "B", "1053", "-"],
    ]  # fmt: skip
    rough = msgspec.structs.replace(REPORT, quick=True)
    assert rows(rough)[-1] == ["these figures are rough, because --quick was given"]


def test_bench_command_prints_comparisons_with_other_libraries_in_a_separate_table():
    assert rows(BenchReport(MACHINE, False, (), PEERS, (MISSING,)))[1:] == [
        ["PEER", "NODES", "CONVERGE", "OURS", "RATIO", "STEADY", "OURS", "RATIO",
         "OURS, FULL", "RATIO"],
        ["ray 2.60.0", "10000", "5.21 s", "0.251 s", "20.8", "31.2 ms",
         "0.021 ms", "1465", "2.13 ms", "14.6"],
        ["distributed 2026.8.0", "10000", "0.501 s", "0.251 s", "2.00",
         "1.20 ms", "0.021 ms", "56.3", "2.13 ms", "0.563"],
        ["other was not measured: not installed; it requires other>=3"],
    ]  # fmt: skip


def test_bench_command_prints_the_profile_in_a_separate_table():
    lines = (
        ProfileLine("handle", "actors/driver/driver.py:117", 3.0, 12.34, 150.1),
        ProfileLine("<method 'get' of 'dict' objects>", "", 21.0, 1.5, 1.5),
    )
    assert rows(BenchReport(MACHINE, False, (), profile=lines))[1:] == [
        ["FUNCTION", "PLACE", "CALLS", "OWN", "WITH CALLED"],
        ["handle", "actors/driver/driver.py:117", "3.00", "12.3 µs", "150 µs"],
        ["<method 'get' of 'dict' objects>", "21.0", "1.50 µs", "1.50 µs"],
    ]


def test_bench_json_contains_the_complete_report():
    report = BenchReport(MACHINE, True, VALUES, PEERS, (MISSING,))
    assert msgspec.json.decode(shown(report, json=True), type=BenchReport) == report


# -- the verb -------------------------------------------------------------------------------------


def test_bench_command_measures_each_distinct_node_count_once(capsys):
    words = "bench --nodes 30 20 30 --only plan memory --quick --json"
    assert main(words.split()) == 0
    out, errors = capsys.readouterr()
    report = msgspec.json.decode(out, type=BenchReport)
    figures = ["plan", "full_pass_to_plan"] + [f.name for f in FIGURES if f.measure == "memory"]
    assert [(value.nodes, value.figure) for value in report.values] == [
        (nodes, figure) for nodes in (20, 30) for figure in figures
    ]
    assert (report.quick, report.exit_code, report.peers, report.missing_peers) == (True, 0, (), ())
    assert errors.splitlines() == [
        f"{nodes} nodes: {what}"
        for nodes in (20, 30)
        for what in (
            "converges in batches, no limit", "full pass, planning after one event",
            "memory of a node",
        )
    ]  # fmt: skip


def test_bench_command_caps_comparisons_with_other_libraries_at_ten_thousand_nodes(
    monkeypatch, capsys
):
    asked = []
    monkeypatch.setattr(
        bench, "benchmark_other_tools", lambda nodes, _: asked.append(nodes) or [*PEERS, MISSING]
    )
    monkeypatch.setattr(bench, "run_benchmarks", lambda _wanted, _progress: iter(()))
    for nodes in ("20", "100000"):
        assert main(["bench", "--peers", "--nodes", nodes, "--json"]) == 0
    assert asked == [20, 10_000]
    for line in capsys.readouterr().out.splitlines():
        report = msgspec.json.decode(line, type=BenchReport)
        assert (report.peers, report.missing_peers) == (PEERS, (MISSING,))


def test_bench_argument_parser_has_the_same_benchmark_names_and_node_counts_as_the_benchmark_code():
    # `arguments` repeats them, so that other verbs need not import the measures.
    measures = tuple(dict.fromkeys(figure.measure for figure in FIGURES))
    assert (measures, run.NODES) == (
        arguments.MEASURES + arguments.NAMED_ONLY,
        arguments.BENCH_NODES,
    )


def test_benchmarks_record_the_hosts_core_count_and_python_version():
    assert this_machine().cores >= 1
    assert this_machine().python.startswith(("CPython 3.", "PyPy 3."))


@pytest.mark.parametrize("found", [True, False], ids=["after a figure", "before any"])
@pytest.mark.parametrize("flags", [[], ["--json"]])
def test_an_interrupted_bench_prints_a_partial_table_but_no_partial_json(
    monkeypatch, capsys, found, flags
):
    def interrupted(_wanted, _progress):
        if found:
            yield VALUES[0]
        raise KeyboardInterrupt

    monkeypatch.setattr(bench, "run_benchmarks", interrupted)
    assert main(["bench", *flags]) == 130
    logger.warning("a repair on another thread")  # It is not logged.
    out, errors = capsys.readouterr()
    if found and not flags:
        assert [re.split("  +", line)[0] for line in out.splitlines()[1:]] == [
            "FIGURE", "full pass, a node",
        ]  # fmt: skip
        assert errors == "interrupted: the report omits the benchmarks that had not finished\n"
    else:
        assert (out, errors) == ("", "")


@pytest.mark.process
def test_sigint_ends_a_running_bench_without_further_output():
    words = [sys.executable, "-m", "cluster_reconciler.actors", "bench", "--nodes", "1000000"]
    with subprocess.Popen(
        words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as found:
        assert found.stderr.readline() == "1000000 nodes: converges in batches, no limit\n"
        found.send_signal(signal.SIGINT)
        assert (*found.communicate(timeout=DEADLINE_S), found.returncode) == (
            "",
            "",
            -signal.SIGINT,
        )
