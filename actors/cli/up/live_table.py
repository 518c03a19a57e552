"""Lays out the live table of `up`, with as many of the jobs' numbers as fit the terminal."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from itertools import islice

from cluster_reconciler.actors.cli.formatting import COLUMNS, node_cells, styled_lines
from cluster_reconciler.actors.cli.output import aligned
from cluster_reconciler.actors.cli.results import by_metric, range_text
from cluster_reconciler.actors.control.run_dir.summaries import JobRow
from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.executors.text import printable, shortened, some

NOTES_MAX = 2
_NAME_MAX = 24
"""The most characters of a number's heading."""
_NUMBER_WIDTH = len("0.123456")
"""The least width of a column of numbers, so that the columns stay put while the values change."""
_WAIT_WIDTH = 16
"""The characters that the numbers leave for the beginning of a wait."""
_GAP = 2
_Columns = dict[str, list[str]]
"""The cells of each column, by its heading."""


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
    rows = [node_cells(node, now) for node in shown]
    fixed = {name: [row[index] for row in rows] for index, name in enumerate(COLUMNS)}
    waits = {COLUMNS[-1]: fixed.pop(COLUMNS[-1])}
    if with_provider:
        fixed["PROVIDER"] = [printable(node.provider) or "-" for node in shown]
    metrics = by_metric(numbers)
    if metrics and not any(node.restarts for node in shown):
        del fixed["RESTARTS"]
    if metrics and not any(waits[COLUMNS[-1]]):
        waits = {}
    room = width - _width_of(fixed) - (_WAIT_WIDTH if waits else -_GAP)
    columns = [*fixed.items()]
    left_out = []
    for name, values in metrics.items():
        heading = printable(shortened(name, _NAME_MAX)).ljust(_NUMBER_WIDTH)
        if room < len(heading):
            left_out.append(name)
            continue
        cells = [range_text([values[n.node]]) if n.node in values else "-" for n in shown]
        room -= _width_of({heading: cells})
        if room < 0:
            left_out.append(name)
        else:
            columns.append((heading, cells))
    columns += waits.items()
    table = aligned(
        [heading for heading, _ in columns], [*zip(*(cells for _, cells in columns), strict=True)]
    )
    notes = _notes(numbers)
    if left_out:
        notes.insert(0, f"no room for {some(left_out, 3)}; widen the terminal, or see `results`")
    notes = notes[: max(0, height - 4)]  # A heading, a node with its cause, and the count remain.
    lines = styled_lines(table, shown, len(nodes) + unlisted, height - len(notes))
    return [*lines, *((printable(note), "dim") for note in notes)]


def _width_of(columns: _Columns) -> int:
    return sum(max(map(len, (heading, *cells))) + _GAP for heading, cells in columns.items())


def _notes(numbers: Mapping[str, JobRow]) -> list[str]:
    """Return a line for each of the first reasons why numbers are missing or inexact."""
    nodes: dict[str, list[str]] = {}
    for row in numbers.values():
        if row.numbers or row.state == "succeeded":  # A failure has its cause below its row.
            for note in filter(None, row.notes):
                nodes.setdefault(note, []).append(row.node)
    return [f"{some(nodes[note], 1)}: {note}" for note in islice(nodes, NOTES_MAX)]
