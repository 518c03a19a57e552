"""Lays out the live table of `up`, with as many of the jobs' numbers as fit the terminal."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from itertools import islice

from cluster_reconciler.actors.cli.columns import Column, Role, fit, node_columns
from cluster_reconciler.actors.cli.formatting import COLUMNS, node_cells, styled_lines
from cluster_reconciler.actors.cli.results import SEE_NODE, SEE_RESULTS, by_metric, range_text
from cluster_reconciler.actors.control.run_dir.summaries import JobRow
from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.executors.text import printable, some

NOTES_MAX = 2
_NUMBER_WIDTH = len("0.123456")
"""The least width of a column of numbers, so that the columns stay put while the values change."""
_ROLES = {"AGE": Role.URGENT, "PROVIDER": Role.URGENT, "WAITS FOR": Role.TAIL}


def table_lines(
    nodes: Sequence[NodeStatus],
    numbers: Mapping[str, JobRow],
    now: datetime,
    *,
    width: int,
    height: int,
    unlisted: int = 0,
    with_provider: bool = False,
) -> list[tuple[str, str]]:
    """Return at most `height` pairs of a line and its style, for `nodes` in their display order.

    `numbers` has the rows of `results`, by node name.  The caller cuts lines that are too long.
    `unlisted` further nodes are only counted.
    """
    shown = nodes[:height]
    headings = [*COLUMNS]
    rows = [[*node_cells(node, now, with_values=False)] for node in shown]
    if with_provider:
        headings.insert(-1, "PROVIDER")
        for node, row in zip(shown, rows, strict=True):
            row.insert(-1, printable(node.provider) or "-")
    columns = node_columns(headings, rows, [node.values for node in shown], _ROLES)
    metrics = by_metric(numbers)
    is_sweep = bool(metrics) or any(node.values for node in shown)
    if is_sweep:  # A column of zeros is not worth a line that says that it is hidden.
        columns = [c for c in columns if (c.heading, c.role) != ("RESTARTS", Role.DETAIL)]
    for name, values in metrics.items():
        of_nodes = ([values[node.node]] if node.node in values else [] for node in shown)
        cells = [range_text(found, keeps_integers=True) for found in of_nodes]
        columns.insert(-1, Column(printable(name).ljust(_NUMBER_WIDTH), cells, Role.NUMBER))
    table = fit(columns, width, SEE_RESULTS if metrics else SEE_NODE)
    notes = [*table.below, *_notes(numbers)]
    notes = notes[: max(0, height - 4)]  # A heading, a node with its cause, and the count remain.
    lines = styled_lines("\n".join(table.lines), shown, len(nodes) + unlisted, height - len(notes))
    return [*lines, *((printable(note), "dim") for note in notes)]


def _notes(numbers: Mapping[str, JobRow]) -> list[str]:
    """Return a line for each of the first reasons why numbers are missing or inexact."""
    nodes: dict[str, list[str]] = {}
    for row in numbers.values():
        if row.numbers or row.state == "succeeded":  # A failure has its cause below its row.
            cause = row.pruned.text if row.pruned else ""  # Its own line has that.
            for note in (note for note in row.notes if note and note != cause):
                nodes.setdefault(note, []).append(row.node)
    return [f"{some(nodes[note], 1)}: {note}" for note in islice(nodes, NOTES_MAX)]
