"""Measures the CPU time and memory of the driver and the decider, and compares Ray and Dask.

    python -m tests.proofs.bench --only plan event --nodes 1000 --quick
    python -m tests.proofs.bench --only local                     # starts 100 real nodes
    python -m tests.proofs.bench --only ray dask [--venv FOLDER]

`local`, `ray` and `dask` run only if `--only` names them.  Dask comes with the dependency group
`peers`.  Progress goes to stderr, and figures to stdout.  After Ctrl-C or a failure, the figures
that were already measured are still printed.
"""

import os
import platform
import signal
import sys
from functools import partial

from loguru import logger

from cluster_reconciler.actors.interfaces.cli.output import aligned_table
from cluster_reconciler.actors.system.text import counted
from tests.proofs import ray_environment
from tests.proofs.bench import peers
from tests.proofs.bench.figures import FIGURES, Measure, Value
from tests.proofs.bench.peers import Comparison
from tests.proofs.bench.repairs import ProfileLine
from tests.proofs.bench.run import BenchmarkSelection, run_benchmarks
from tests.proofs.command_line import parser_of

PEERS = ("ray", "dask")
PEER_NODES_MAX = 10_000
"""The maximum cluster size for benchmarking Ray and Dask, which take minutes on larger clusters."""

DIGITS = 3
"""Number of significant digits to show.  More digits would differ from run to run."""

PEER_COLUMNS = (
    "PEER", "NODES", "CONVERGE", "OURS", "RATIO", "STEADY", "OURS", "RATIO", "OURS, FULL", "RATIO",
)  # fmt: skip

PROFILE_COLUMNS = ("FUNCTION", "PLACE", "CALLS", "OWN", "WITH CALLED")


def measure(options, progress):
    """Run the chosen benchmarks, and yield each result as soon as it is measured."""
    measures = frozenset(Measure(name) for name in options.only if name not in PEERS)
    wanted = BenchmarkSelection(tuple(options.nodes), measures, options.quick, options.profile)
    yield from run_benchmarks(wanted, progress)
    nodes = min(PEER_NODES_MAX, max(options.nodes))
    if "ray" in options.only:
        with ray_environment.existing_or_temporary(options.venv) as venv:
            yield peers.compare(partial(peers.time_ray, venv), nodes, progress)
    if "dask" in options.only:
        yield peers.compare(peers.time_dask, nodes, progress)


def print_tables(results):
    """Print a table for each kind of result.  The figures have a column for each cluster size."""
    values, comparisons, profile = (
        [one for one in results if isinstance(one, kind)]
        for kind in (Value, Comparison, ProfileLine)
    )
    sizes = sorted({value.nodes for value in values})
    cells = {(value.figure, value.nodes): _format_number(value.value) for value in values}
    shown = [figure for figure in FIGURES if any((figure, n) in cells for n in sizes)]
    tables = {
        ("FIGURE", "UNIT", *(counted(n, "node").upper() for n in sizes)): [
            (f.words, f.unit, *(cells.get((f, n), "-") for n in sizes)) for f in shown
        ],
        PEER_COLUMNS: [*map(_comparison_row, comparisons)],
        PROFILE_COLUMNS: [*map(_profile_row, profile)],
    }
    for columns, rows in tables.items():
        if rows:
            print(aligned_table(columns, rows))


def _comparison_row(found: Comparison) -> tuple[str, ...]:
    """Format the row of one other tool.  Each ratio is that tool's time divided by ours."""
    return (
        found.peer,
        str(found.nodes),
        f"{_format_number(found.converge)} s",
        f"{_format_number(found.ours_converge)} s",
        _format_number(found.converge / found.ours_converge),
        f"{_format_number(found.steady * 1000)} ms",
        f"{_format_number(found.ours_steady * 1000)} ms",
        _format_number(found.steady / found.ours_steady),
        f"{_format_number(found.ours_full_pass * 1000)} ms",
        _format_number(found.steady / found.ours_full_pass),
    )


def _profile_row(line: ProfileLine) -> tuple[str, ...]:
    """Format one function's row of the CPU profile: name, location, calls, own and total time."""
    times = (
        f"{_format_number(time)} µs" for time in (line.own_microseconds, line.total_microseconds)
    )
    return line.function, line.place, _format_number(line.calls), *times


def _format_number(value: float) -> str:
    """Format a number with `DIGITS` significant digits, or `DIGITS` decimals if it is below 1.

    The integer part is always written in full.
    """
    digits = max(0, DIGITS - len(str(int(value)))) if value >= 1 else DIGITS
    return f"{value:.{digits}f}"


def main(arguments=None):
    usual = BenchmarkSelection()
    parser = parser_of(".bench", __doc__)
    add = parser.add_argument
    add("--nodes", type=int, nargs="+", metavar="N", default=usual.nodes, help="%(default)s")
    add("--only", nargs="+", choices=[*map(str, Measure), *PEERS], default=usual.measures)
    add("--quick", action="store_true", help="repeat less often, for rough figures within seconds")
    add("--profile", action="store_true", help="also profile one event in the largest cluster")
    ray_environment.add_option(parser)
    options = parser.parse_args(arguments)
    if min(options.nodes) < 1:
        parser.error("--nodes must be 1 or more")
    python = f"{platform.python_implementation()} {platform.python_version()}"
    print(f"{os.process_cpu_count()} cores, {python}, load {os.getloadavg()[0]:.2f}", flush=True)
    results = []
    try:
        results.extend(measure(options, partial(print, file=sys.stderr)))
    finally:
        print_tables(results)


if __name__ == "__main__":
    logger.remove()  # Logging would add to the measured times.
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that local nodes are removed.
    main()
