"""The table of `results` for a terminal, a pipe and a spreadsheet."""

import csv
import io
from collections.abc import Callable, Sequence
from itertools import compress
from math import isfinite

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.output import aligned_table
from cluster_reconciler.actors.interfaces.cli.results import duration_text
from cluster_reconciler.actors.runs.control.api.result_table import (
    Cell,
    ResultTable,
    is_number,
    non_finite_as_text,
)
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.money import dollars
lazy from cluster_reconciler.actors.interfaces.cli.columns import (
    Column,
    ColumnRole,
    fit_table,
    round_cells,
    split_rows_into_tables,
)

_FORMULA_STARTS = ("=", "+", "-", "@")
_Format = tuple[str, Callable[[float], str], str]
"""A column's name, the function that rounds its floats, and the text of its empty cells."""


def as_plain_text(table: ResultTable) -> str:
    """Format the table for a pipe or file, without rounding numbers or fitting a width."""
    columns, rows = _table_as_strings(table, _exact_number_text)
    return aligned_table([*map(printable, columns)], rows)


def as_terminal_text(
    table: ResultTable, width: int, named: Sequence[str], top: int | None = None
) -> str:
    """Format the results table for a terminal, hiding columns that do not fit `width`.

    Columns that match a glob in `named` are never hidden.  `top` limits the number of rows, but all
    rows count when deciding whether a setting varies.  Groups with different settings or metrics
    get their own tables.
    """
    optional = {*table.settings, *table.numbers}
    filled = [[name for name in optional if row[name] is not None] for row in table.rows]
    parts = split_rows_into_tables(zip(map(_group_of_row, table.rows), filled, strict=True))
    if len(parts) < 2:
        return _format_table_to_width(table, width, named, top)
    texts = []
    for indexes in parts:
        unused = optional.difference(*(filled[index] for index in indexes))
        columns = tuple(name for name in table.columns if name not in unused)
        part = replace(table, columns=columns, rows=tuple(table.rows[index] for index in indexes))
        if shown := sum(top is None or index < top for index in indexes):
            texts.append(_format_table_to_width(part, width, named, shown))
    return "\n\n".join(texts)


def _group_of_row(row: dict[str, Cell]) -> str:
    """Return the name of the group that a row of the results table belongs to.

    The `node` cell holds a job's name such as "train-3", or just "train" in a row of averages.
    """
    node = str(row["node"])
    return group_of(node) if node.rpartition("-")[2].isdecimal() else node


def _format_table_to_width(
    table: ResultTable, width: int, named: Sequence[str], top: int | None
) -> str:
    """Format one table of results for a terminal, hiding the columns that do not fit `width`.

    Columns that match a glob in `named` stay visible.  `top` limits the number of rows.
    """
    roles = dict.fromkeys(table.settings, ColumnRole.SETTING) | dict.fromkeys(
        table.numbers, ColumnRole.NUMBER
    )
    roles |= {name: ColumnRole.NAMED for pattern in named for name in table.matching(pattern)}
    # Mark the columns that must stay visible in a narrow terminal.  These include the age of the
    # metrics, because without it an old metric would look current.
    keys = table.columns[0], "node", "state", table.age
    roles |= dict.fromkeys(filter(None, keys), ColumnRole.KEY) | {"note": ColumnRole.NOTE}
    names, rows = _table_as_strings(table, "%.6g".__mod__)
    is_of_matrix = [any(row.get(name) is not None for name in table.settings) for row in table.rows]
    columns = []
    for index, name in enumerate(names):
        cells = [row[index] for row in rows]
        # Round numbers that are stored as strings.  `_table_as_strings` has already rounded the
        # floats.
        if any(isinstance(row[name], str) for row in table.rows):
            cells = round_cells(cells)
        values = [*compress(cells, is_of_matrix)] if name in table.settings else cells
        role = roles.get(name, ColumnRole.DETAIL)
        columns.append(Column(printable(name), cells[:top], role, values))
    fitted = fit_table(columns, width, "--csv shows all")
    return "\n".join([*fitted.lines, *fitted.below])


def _exact_number_text(number: float) -> str:
    """Format a number without rounding, and without a trailing ".0"."""
    return repr(number).removesuffix(".0")


def _table_as_strings(
    table: ResultTable, number_text: Callable[[float], str]
) -> tuple[list[str], list[tuple[str, ...]]]:
    """Return the names of the columns, and the rows as text.  The columns `commit`, `cost` and
    `note` are omitted if they are empty.
    """
    table = table.with_moves_as_notes().with_pruned_as_state()
    optional = "commit", "cost", "note", *filter(None, [table.age])
    unused = {name for name in optional if all(row.get(name) is None for row in table.rows)}
    columns = [name for name in table.columns if name not in unused]
    special = {"duration": duration_text, "cost": dollars, table.age: duration_text}
    formats = [
        (name, special.get(name, number_text), "" if name == "note" else "-") for name in columns
    ]
    return columns, [_format_row(row, formats) for row in table.rows]


def _format_row(row: dict[str, Cell], formats: Sequence[_Format]) -> tuple[str, ...]:
    """Convert one row of the `results` table to text, rounding floats for display."""
    texts = []
    for column, rounded, empty in formats:
        cell = row[column]
        # The usual cases come first, since a table may have a million cells.
        if type(cell) is str and cell.isprintable():
            texts.append(cell)
        elif type(cell) is float and isfinite(cell):
            texts.append(rounded(cell))
        else:
            texts.append(empty if cell is None else _format_cell(cell))
    return tuple(texts)


def _format_cell(cell: Cell) -> str:
    return str(cell).lower() if isinstance(cell, bool) else printable(str(non_finite_as_text(cell)))


def as_csv(table: ResultTable) -> str:
    """Format the table as CSV, at full precision and without a final newline."""
    text = io.StringIO()
    lines = table.columns, *(row.values() for row in table.rows)
    csv.writer(text, lineterminator="\n").writerows(map(_csv_field, line) for line in lines)
    return text.getvalue().removesuffix("\n")


def _csv_field(cell: Cell) -> str:
    """Format a CSV cell, adding an apostrophe if a spreadsheet would take it for a formula."""
    text = "" if cell is None else _format_cell(cell)
    is_formula = isinstance(cell, str) and text.lstrip().startswith(_FORMULA_STARTS)
    return f"'{text}" if is_formula and not is_number(text) else text
