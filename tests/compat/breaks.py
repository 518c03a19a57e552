"""The deliberate breaks of programs that follow the last release's manual.

Each needs an upgrade step. Empty `BREAKS` and `NEVER_SHOWN` when you make a release.
"""

from typing import NamedTuple


class Break(NamedTuple):
    what: str
    step: str
    """A link to the upgrade step."""
    names: tuple[str, ...] = ()
    """What is gone, as test_names.py reports it. A change of behaviour has no names."""
    moves: frozendict[str, str] = frozendict()
    """For each module that is gone, the module in which test_names.py now looks for its names."""


_OF_BENCH = {
    "subcommand ": "bench",
    "option bench --": "json no-color nodes only peers profile quick",
    "BenchMachine.": "cores load processor python",
    "BenchReport.": "exit_code machine missing_peers peers profile quick values",
    "ProfileLine.": "calls function own_microseconds place total_microseconds",
    "SkippedTool.": "install peer reason",
    "ToolComparison.": "aim converge_ratio converge_seconds full_pass_ratio met nodes peer version "
    "ours_converge_seconds ours_full_pass_seconds ours_steady_seconds steady_ratio steady_seconds",
    "Value.": "aim aim_is figure measure met nodes unit value words",
    "word ": "ToolComparison aim aim_is",
}

BREAKS = [
    Break("Python 3.14 is not supported.", "docs/upgrading.md#python-315-or-later"),
    Break(
        "Six modules that only forwarded an import are gone.",
        "docs/upgrading.md#names-that-have-moved",
        moves=frozendict(
            {
                "cluster_reconciler.actors.service.doctor": "cluster_reconciler",
                "cluster_reconciler.actors.service.offers": "cluster_reconciler",
                "cluster_reconciler.actors.runtime.store": "cluster_reconciler",
                "cluster_reconciler.actors.stepping_oracle": "cluster_reconciler.actors.testing",
                "cluster_reconciler.actors.stepping_witness": "cluster_reconciler.actors.testing",
                "cluster_reconciler.executors.code": "cluster_reconciler.executors",
            }
        ),
    ),
    Break(
        "A provider sets `unattended_jobs` in place of `finishes_if_stored`.",
        "docs/upgrading.md#from-0120",
    ),
    Break(
        "The subcommand `bench` is gone.",
        "docs/upgrading.md#from-0120",
        tuple(prefix + name for prefix, names in _OF_BENCH.items() for name in names.split()),
    ),
]

NEVER_SHOWN: set[str] = set()
"""Lost names that test_names.py takes for public, although their page means another thing."""

EXCUSED = NEVER_SHOWN.union(*(each.names for each in BREAKS))
MOVED = {old: new for each in BREAKS for old, new in each.moves.items()}
