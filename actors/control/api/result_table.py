"""The table that `results` prints and the dashboard shows."""

import re
from math import isfinite

from msgspec import Struct
from msgspec.structs import replace

Cell = str | bool | int | float | None

_NUMBER = re.compile(r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
"""`assets/plot.js` judges alike."""
_WORDS = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}


class ResultTable(Struct, frozen=True, tag_field="type", tag="results"):
    """A row for each job.  Programs rely on it: fields may be added, but not renamed or removed."""

    name: str
    columns: tuple[str, ...]
    """`node`, the `settings`, `state`, `duration`, `cost`, the `numbers`, and `note`."""
    settings: tuple[str, ...]
    """The columns that come from a matrix.  Their cells are text."""
    numbers: tuple[str, ...]
    """The columns that come from the summaries."""
    rows: tuple[dict[str, Cell], ...]
    """Each has all columns.  None: it has no such value, or that is not known."""
    warnings: tuple[str, ...] = ()
    """Why the rows may be out of date."""

    def sorted_by(self, column: str, *, descending: bool = False) -> "ResultTable":
        """In either direction, numbers come first, then texts, NaN and infinities, and empty cells.
        A column that it lacks changes nothing."""
        if column not in self.columns:
            return self
        if column == "node":  # The status has trial-2 before trial-10.
            return replace(self, rows=self.rows[:: -1 if descending else 1])
        rows = sorted(self.rows, key=lambda row: _rank(row[column]), reverse=descending)
        return replace(self, rows=tuple(sorted(rows, key=lambda row: _rank(row[column])[0])))

    def without_nan(self) -> "ResultTable":
        """For JSON, which has no such numbers.  They become the texts that `float` reads."""
        rows = ({name: spelled(cell) for name, cell in row.items()} for row in self.rows)
        return replace(self, rows=tuple(rows))


def spelled(cell: Cell) -> Cell:
    """NaN and the infinities as Python's `json` writes them.  Any other cell stays as it is."""
    return _WORDS[str(cell)] if type(cell) is float and not isfinite(cell) else cell


def is_number(text: str) -> bool:
    """Whether it looks like one, as the setting "1e-3" does."""
    return _NUMBER.fullmatch(text) is not None


def is_same(setting: str, cell: Cell) -> bool:
    """Whether the cell only repeats the setting, as 0.001 does "1e-3"."""
    return setting == str(cell) or (type(cell) is float and _rank(setting) == (0, cell))


def _rank(cell: Cell) -> tuple[int, float | str]:
    if cell is None:
        return 3, 0
    if isinstance(cell, str) and not is_number(cell):
        return 1, cell
    number = float(cell) if isinstance(cell, str) else cell
    return (0, number) if isfinite(number) else (2, 0)
