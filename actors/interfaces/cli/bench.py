"""Run `bench`: measure on this machine, and print the figures.

Progress goes to stderr, figures to stdout.  After Ctrl-C the command prints the figures measured so
far as a table.  With `--json` it then prints no document, because a program would take it for
complete.
"""

import signal
from collections.abc import Iterator

from loguru import logger

from cluster_reconciler.actors.interfaces.bench.figures import FIGURES, Measure, Value
from cluster_reconciler.actors.interfaces.bench.report import (
    BenchMachine,
    BenchReport,
    ProfileLine,
    SkippedTool,
    ToolComparison,
    this_machine,
)
from cluster_reconciler.actors.interfaces.bench.run import (
    BenchmarkSelection,
    Progress,
    run_benchmarks,
)
from cluster_reconciler.actors.interfaces.cli.arguments import Options
from cluster_reconciler.actors.interfaces.cli.exit_codes import INVALID, signal_exit_code
from cluster_reconciler.actors.interfaces.cli.log import reset_log_to_stderr
from cluster_reconciler.actors.interfaces.cli.output import Output, aligned_table, as_json
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.actors.system.text import counted, joined_lines
from cluster_reconciler.executors.provider import ProviderError
lazy from cluster_reconciler.actors.interfaces.bench import peers

PEER_NODES_MAX = 10_000
"""The maximum cluster size for benchmarking Ray and Dask, which take minutes on larger clusters."""

type Found = Value | ProfileLine | ToolComparison | SkippedTool

DIGITS = 3
"""Number of significant digits to show.  More digits would differ from run to run."""

PEER_COLUMNS = (
    "PEER", "NODES", "CONVERGE", "OURS", "RATIO", "STEADY", "OURS", "RATIO", "OURS, FULL", "RATIO",
)  # fmt: skip

PROFILE_COLUMNS = ("FUNCTION", "PLACE", "CALLS", "OWN", "WITH CALLED")


def bench(options: Options, output: Output) -> int:
    """Run the benchmarks, print the report, and return the exit code.

    The code is 0 on success, 2 if the benchmark with real local nodes fails, and 130 after Ctrl-C.
    """
    # Turn logging off, because it would add to the measured times.
    logger.remove()
    machine = this_machine()
    measurements: list[Found] = []
    interrupted = False
    measures = frozenset(map(Measure, options.only))
    wanted = BenchmarkSelection(tuple(options.nodes), measures, options.quick, options.profile)
    try:
        # Add the results to the list as they arrive, so that a report can be printed after Ctrl-C.
        measurements.extend(run_benchmarks(wanted, output.inform))
        if options.peers:
            measurements.extend(
                benchmark_other_tools(min(PEER_NODES_MAX, max(options.nodes)), output.inform)
            )
    except KeyboardInterrupt:
        interrupted = True
    except (ProviderError, ClusterError, ChildProcessError, TimeoutError) as error:
        if Measure.LOCAL not in options.only:
            raise
        output.inform(f"the benchmark `local` failed: {error}; leave it out of --only")
        return INVALID
    finally:
        # Leave logging off after Ctrl-C, because benchmark threads may still run and log errors.
        if not interrupted:
            reset_log_to_stderr()
    report = BenchReport(
        machine,
        options.quick,
        tuple(entry for entry in measurements if isinstance(entry, Value)),
        tuple(entry for entry in measurements if isinstance(entry, ToolComparison)),
        tuple(entry for entry in measurements if isinstance(entry, SkippedTool)),
        tuple(entry for entry in measurements if isinstance(entry, ProfileLine)),
    )
    if not interrupted:
        show_report(report, options.json, output)
        return report.exit_code
    if measurements and not options.json:
        show_report(report, False, output)
        output.inform("interrupted: the report omits the benchmarks that had not finished")
    return signal_exit_code(signal.SIGINT)


def benchmark_other_tools(nodes: int, progress: Progress) -> Iterator[ToolComparison | SkippedTool]:
    """Benchmark Ray and Dask against this project, on a cluster of `nodes` nodes."""
    return (peers.benchmark_against_tool(peer, nodes, progress) for peer in peers.PEERS)


def show_report(report: BenchReport, json: bool, output: Output) -> None:
    """Print the report as JSON, or as tables with a column for each cluster size."""
    if json:
        output.data(as_json(report))
        return
    output.data(_describe_machine(report.machine))
    sizes = sorted({value.nodes for value in report.values})
    cells = {(value.figure, value.nodes): _format_number(value.value) for value in report.values}
    shown = [figure for figure in FIGURES if any((figure.name, n) in cells for n in sizes)]
    rows = [(f.words, f.unit, *(cells.get((f.name, n), "-") for n in sizes)) for f in shown]
    if rows:
        columns = "FIGURE", "UNIT", *(counted(n, "node").upper() for n in sizes)
        output.data(aligned_table(columns, rows))
    if report.peers:
        output.data(aligned_table(PEER_COLUMNS, [_comparison_row(peer) for peer in report.peers]))
    for missing in report.missing_peers:
        why = f"{missing.peer} was not measured: {missing.reason}; it requires {missing.install}"
        output.data(joined_lines(why))
    if report.profile:
        output.data(aligned_table(PROFILE_COLUMNS, [_profile_row(line) for line in report.profile]))
    if report.quick:
        output.data("these figures are rough, because --quick was given")


def _comparison_row(peer: ToolComparison) -> tuple[str, ...]:
    """Format the table row that compares another tool's benchmark times with this project's."""
    return (
        f"{peer.peer} {peer.version}",
        str(peer.nodes),
        f"{_format_number(peer.converge_seconds)} s",
        f"{_format_number(peer.ours_converge_seconds)} s",
        _format_number(peer.converge_ratio),
        f"{_format_number(peer.steady_seconds * 1000)} ms",
        f"{_format_number(peer.ours_steady_seconds * 1000)} ms",
        _format_number(peer.steady_ratio),
        f"{_format_number(peer.ours_full_pass_seconds * 1000)} ms",
        _format_number(peer.full_pass_ratio),
    )


def _profile_row(line: ProfileLine) -> tuple[str, ...]:
    """Format one function's row of the CPU profile: name, location, calls, own and total time."""
    times = (
        f"{_format_number(time)} µs" for time in (line.own_microseconds, line.total_microseconds)
    )
    return joined_lines(line.function), line.place, _format_number(line.calls), *times


def _format_number(value: float) -> str:
    """Format a number with `DIGITS` significant digits, or `DIGITS` decimals if it is below 1.

    The integer part is always written in full.
    """
    digits = max(0, DIGITS - len(str(int(value)))) if value >= 1 else DIGITS
    return f"{value:.{digits}f}"


def _describe_machine(machine: BenchMachine) -> str:
    load = f", load {machine.load:.2f}" if machine.load is not None else ""
    processor = joined_lines(machine.processor) or "unknown processor"
    return f"{processor}, {machine.cores} cores, {machine.python}{load}"
