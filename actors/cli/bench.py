"""Run `bench`: measure on this machine, and print the figures.

Progress goes to stderr, figures to stdout.  After Ctrl-C the command prints the figures measured so
far as a table.  With `--json` it then prints no document, because a program would take it for
complete.
"""

import signal
from collections.abc import Iterator
from typing import TypeAlias

from loguru import logger

from cluster_reconciler.actors.bench.figures import FIGURES, Measure, Value
from cluster_reconciler.actors.bench.report import (
    BenchReport,
    Compared,
    Machine,
    Missing,
    ProfileLine,
    this_machine,
)
from cluster_reconciler.actors.bench.run import BenchChoice, Progress, measure
from cluster_reconciler.actors.cli.arguments import Options
from cluster_reconciler.actors.cli.exit_codes import INVALID, after_signal
from cluster_reconciler.actors.cli.log import restore_log
from cluster_reconciler.actors.cli.output import Output, aligned, as_json
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.actors.system.text import counted, joined_lines
from cluster_reconciler.executors.provider import ProviderError

PEER_NODES_MAX = 10_000
"""The maximum cluster size for benchmarking Ray and Dask, which take minutes on larger clusters."""

Found: TypeAlias = Value | ProfileLine | Compared | Missing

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
    logger.remove()  # Writing a log would add to the measured times.
    machine = this_machine()
    measurements: list[Found] = []
    interrupted = False
    measures = frozenset(map(Measure, options.only))
    wanted = BenchChoice(tuple(options.nodes), measures, options.quick, options.profile)
    try:
        # `extend` keeps what was measured before an interruption.
        measurements.extend(measure(wanted, output.inform))
        if options.peers:
            measurements.extend(compare(min(PEER_NODES_MAX, max(options.nodes)), output.inform))
    except KeyboardInterrupt:
        interrupted = True
    except (ProviderError, ClusterError, ChildProcessError, TimeoutError) as error:
        if Measure.LOCAL not in options.only:
            raise
        output.inform(f"local cannot be measured: {error}; leave it out of --only")
        return INVALID
    finally:
        if not interrupted:  # After Ctrl-C, threads may still run and log errors.
            restore_log()
    report = BenchReport(
        machine,
        options.quick,
        tuple(entry for entry in measurements if isinstance(entry, Value)),
        tuple(entry for entry in measurements if isinstance(entry, Compared)),
        tuple(entry for entry in measurements if isinstance(entry, Missing)),
        tuple(entry for entry in measurements if isinstance(entry, ProfileLine)),
    )
    if not interrupted:
        show_report(report, options.json, output)
        return report.exit_code
    if measurements and not options.json:
        show_report(report, False, output)
        output.inform("interrupted: what was not measured yet is left out")
    return after_signal(signal.SIGINT)


def compare(nodes: int, progress: Progress) -> Iterator[Compared | Missing]:
    """Benchmark Ray and Dask against this project, on a cluster of `nodes` nodes."""
    from cluster_reconciler.actors.bench import peers  # noqa: PLC0415  # slow to import

    return (peers.measure_peer(peer, nodes, progress) for peer in peers.PEERS)


def show_report(report: BenchReport, json: bool, output: Output) -> None:
    """Print the report as JSON, or as tables with a column for each cluster size."""
    if json:
        output.data(as_json(report))
        return
    output.data(_machine(report.machine))
    sizes = sorted({value.nodes for value in report.values})
    cells = {(value.figure, value.nodes): _shown(value.value) for value in report.values}
    shown = [figure for figure in FIGURES if any((figure.name, n) in cells for n in sizes)]
    rows = [(f.words, f.unit, *(cells.get((f.name, n), "-") for n in sizes)) for f in shown]
    if rows:
        columns = "FIGURE", "UNIT", *(counted(n, "node").upper() for n in sizes)
        output.data(aligned(columns, rows))
    if report.peers:
        output.data(aligned(PEER_COLUMNS, [_peer_row(peer) for peer in report.peers]))
    for missing in report.missing_peers:
        why = f"{missing.peer} was not measured: {missing.reason}; it takes {missing.install}"
        output.data(joined_lines(why))
    if report.profile:
        output.data(aligned(PROFILE_COLUMNS, [_profile_row(line) for line in report.profile]))
    if report.quick:
        output.data("these figures are rough: --quick")


def _peer_row(peer: Compared) -> tuple[str, ...]:
    return (
        f"{peer.peer} {peer.version}",
        str(peer.nodes),
        f"{_shown(peer.converge_seconds)} s",
        f"{_shown(peer.ours_converge_seconds)} s",
        _shown(peer.converge_ratio),
        f"{_shown(peer.steady_seconds * 1000)} ms",
        f"{_shown(peer.ours_steady_seconds * 1000)} ms",
        _shown(peer.steady_ratio),
        f"{_shown(peer.ours_full_pass_seconds * 1000)} ms",
        _shown(peer.full_pass_ratio),
    )


def _profile_row(line: ProfileLine) -> tuple[str, ...]:
    times = (f"{_shown(time)} µs" for time in (line.own_microseconds, line.total_microseconds))
    return joined_lines(line.function), line.place, _shown(line.calls), *times


def _shown(value: float) -> str:
    """Format a number with `DIGITS` significant digits, or `DIGITS` decimals if it is below 1.

    The integer part is always written in full.
    """
    digits = max(0, DIGITS - len(str(int(value)))) if value >= 1 else DIGITS
    return f"{value:.{digits}f}"


def _machine(machine: Machine) -> str:
    load = f", load {machine.load:.2f}" if machine.load is not None else ""
    processor = joined_lines(machine.processor) or "unknown processor"
    return f"{processor}, {machine.cores} cores, {machine.python}{load}"
