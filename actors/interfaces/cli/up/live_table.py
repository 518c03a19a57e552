"""Lays out the live table of `up`, with as many of the jobs' metrics as fit the terminal."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from itertools import islice

from cluster_reconciler.actors.interfaces.cli.columns import (
    Column,
    ColumnRole,
    fit_table,
    node_table_columns,
)
from cluster_reconciler.actors.interfaces.cli.formatting import (
    COLUMNS,
    node_table_row,
    style_node_table,
)
from cluster_reconciler.actors.interfaces.cli.results import (
    SEE_NODE,
    SEE_RESULTS,
    range_text,
    values_by_metric,
)
from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.runs.control.run_dir.summaries import JobRow
from cluster_reconciler.executors.support.text import join_first_few, printable

NOTES_MAX = 2
_NUMBER_WIDTH = len("0.123456")
"""The least width of a column of numbers, so that the columns stay put while the values change."""
_ROLES = {"AGE": ColumnRole.URGENT, "PROVIDER": ColumnRole.URGENT, "WAITS FOR": ColumnRole.TAIL}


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
    """Return the live node table of `up`, as at most `height` pairs of a line and its style.

    `nodes` must be in display order, and `numbers` has their metrics by node name.  `unlisted`
    further nodes are only counted.  The caller cuts lines that are too long.
    """
    shown = nodes[:height]
    headings = [*COLUMNS]
    rows = [[*node_table_row(node, now, with_values=False)] for node in shown]
    if with_provider:
        headings.insert(-1, "PROVIDER")
        for node, row in zip(shown, rows, strict=True):
            row.insert(-1, printable(node.provider) or "-")
    columns = node_table_columns(headings, rows, [node.values for node in shown], _ROLES)
    metrics = values_by_metric(numbers)
    is_sweep = bool(metrics) or any(node.values for node in shown)
    # In a sweep, drop the RESTARTS column while no node has restarted (its role is then DETAIL).
    # Otherwise a narrow terminal would waste a line on saying that the column is hidden.
    if is_sweep:
        columns = [c for c in columns if (c.heading, c.role) != ("RESTARTS", ColumnRole.DETAIL)]
    for name, values in metrics.items():
        of_nodes = ([values[node.node]] if node.node in values else [] for node in shown)
        cells = [range_text(found, keeps_integers=True) for found in of_nodes]
        columns.insert(-1, Column(printable(name).ljust(_NUMBER_WIDTH), cells, ColumnRole.NUMBER))
    table = fit_table(columns, width, SEE_RESULTS if metrics else SEE_NODE)
    notes = [*table.below, *_metric_notes(numbers)]
    # Reserve four lines: the heading, one node, its error, and the count of the other nodes.
    notes = notes[: max(0, height - 4)]
    lines = style_node_table(
        "\n".join(table.lines), shown, len(nodes) + unlisted, height - len(notes)
    )
    return [*lines, *((printable(note), "dim") for note in notes)]


def _metric_notes(numbers: Mapping[str, JobRow]) -> list[str]:
    """Return up to `NOTES_MAX` lines that explain why some metrics are missing or inexact."""
    nodes: dict[str, list[str]] = {}
    for row in numbers.values():
        # Collect notes only from jobs that have succeeded or have metrics.  The table already
        # shows a failed job's error below its row.
        if row.state == "succeeded" or (row.numbers and row.state != "failed"):
            # Skip the reason for pruning, which the trial's own row shows.
            cause = row.pruned.text if row.pruned else ""
            for note in (note for note in row.notes if note and note != cause):
                nodes.setdefault(note, []).append(row.node)
    return [f"{join_first_few(nodes[note], 1)}: {note}" for note in islice(nodes, NOTES_MAX)]
