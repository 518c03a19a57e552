"""The table of `results` for a terminal, a pipe and a spreadsheet."""

import csv
import io
from collections.abc import Callable, Sequence
from itertools import compress
from math import isfinite

from cluster_reconciler.actors.cli.output import aligned
from cluster_reconciler.actors.cli.results import duration_text
from cluster_reconciler.actors.control.api.result_table import Cell, ResultTable, is_number, spelled
from cluster_reconciler.executors.text import printable
from cluster_reconciler.messages.money import dollars

_FORMULA_STARTS = ("=", "+", "-", "@")
_Format = tuple[str, Callable[[float], str], str]
"""A column's name, the function that rounds its floats, and the text of its empty cells."""


def as_text(table: ResultTable) -> str:
    """Format the table for a pipe, with all columns that are in use, and all digits."""
    columns, rows = _texts(table, _exact)
    return aligned([*map(printable, columns)], rows)


def as_fitted(table: ResultTable, width: int, named: Sequence[str], top: int | None = None) -> str:
    """Format the table for a terminal.  The columns that match a `named` pattern always stay.

    Only the `top` rows are shown, but a setting that sets them apart from the rest keeps its place.
    """
    from cluster_reconciler.actors.cli.columns import Column, Role, fit, rounded  # noqa: PLC0415

    roles = dict.fromkeys(table.settings, Role.SETTING) | dict.fromkeys(table.numbers, Role.NUMBER)
    roles |= {name: Role.NAMED for pattern in named for name in table.matching(pattern)}
    # Without its age, an old number would pass for a current one.
    keys = table.columns[0], "node", "state", table.age
    roles |= dict.fromkeys(filter(None, keys), Role.KEY) | {"note": Role.NOTE}
    names, rows = _texts(table, "%.6g".__mod__)
    is_of_matrix = [any(row.get(name) is not None for name in table.settings) for row in table.rows]
    columns = []
    for index, name in enumerate(names):
        cells = [row[index] for row in rows]
        if any(isinstance(row[name], str) for row in table.rows):  # Floats are rounded already.
            cells = rounded(cells)
        values = [*compress(cells, is_of_matrix)] if name in table.settings else cells
        role = roles.get(name, Role.DETAIL)
        columns.append(Column(printable(name), cells[:top], role, values))
    fitted = fit(columns, width, "--csv has all")
    return "\n".join([*fitted.lines, *fitted.below])


def _exact(number: float) -> str:
    return repr(number).removesuffix(".0")


def _texts(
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
    return columns, [_shown(row, formats) for row in table.rows]


def _shown(row: dict[str, Cell], formats: Sequence[_Format]) -> tuple[str, ...]:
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
            texts.append(empty if cell is None else _plain(cell))
    return tuple(texts)


def _plain(cell: Cell) -> str:
    return str(cell).lower() if isinstance(cell, bool) else printable(str(spelled(cell)))


def as_csv(table: ResultTable) -> str:
    """Format the table as CSV, at full precision and without a final newline."""
    text = io.StringIO()
    lines = table.columns, *(row.values() for row in table.rows)
    csv.writer(text, lineterminator="\n").writerows(map(_field, line) for line in lines)
    return text.getvalue().removesuffix("\n")


def _field(cell: Cell) -> str:
    """Format a CSV cell, adding an apostrophe if a spreadsheet would take it for a formula."""
    text = "" if cell is None else _plain(cell)
    is_formula = isinstance(cell, str) and text.lstrip().startswith(_FORMULA_STARTS)
    return f"'{text}" if is_formula and not is_number(text) else text
