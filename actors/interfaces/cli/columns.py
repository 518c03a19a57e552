"""Chooses and lays out the columns of a table for a terminal of a given width.

`results`, `status` and the tables of `up` all use `fit_table`.  Nothing here is used for a pipe.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from itertools import accumulate, compress
from math import isfinite
from unicodedata import category, east_asian_width

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.result_table import is_number
from cluster_reconciler.executors.support.text import join_first_few, printable

_GAP = 2
_DIGITS = 4
"""The fewest significant digits of a rounded setting."""
_NUMBER_MAX = len("0.123456")
"""The longest number that is never rounded."""
_TEXT_MAX = 20
"""The width to which long texts are cut, if they then still differ."""
_TAIL_MIN = 16
_EMPTY = {"", "-"}
_Settings = Sequence[Mapping[str, str]]


class ColumnRole(Enum):
    """The purpose of a column.  In a narrow terminal, the later roles are hidden first."""

    KEY = auto()
    """The column identifies a row, as the node and its state do, and is never hidden or cut."""
    NAMED = auto()
    """The user has named the column in `--sort` or `--columns`, so it is never hidden."""
    NOTE = auto()
    """The column has remarks, which become footnotes if they do not fit."""
    TAIL = auto()
    """The last column has a long text, which the caller cuts at the edge of the terminal."""
    URGENT = auto()
    """The column shows trouble or progress, and is hidden only after the settings."""
    SETTING = auto()
    NUMBER = auto()
    DETAIL = auto()


_NEVER_HIDDEN = (ColumnRole.KEY, ColumnRole.NAMED, ColumnRole.NOTE, ColumnRole.TAIL)


class Column(Struct, frozen=True):
    """A column of printable texts, with a cell for each row."""

    heading: str
    cells: Sequence[str]
    role: ColumnRole
    values: Sequence[str] = ()
    """What a setting is in all rows of a matrix, even those that this table does not show."""

    @property
    def width(self) -> int:
        """Return how many cells of a terminal the column takes."""
        return max(map(display_width, {self.heading, *self.cells}))

    @property
    def is_empty(self) -> bool:
        """Return whether no row has a value."""
        return _EMPTY.issuperset(self.cells)

    @property
    def is_constant(self) -> bool:
        """Return whether there are several rows, which all have the same value."""
        values = self.values or self.cells
        return len(values) > 1 and len({*values}) == 1


class FittedTable(Struct, frozen=True):
    """A table that is ready to be printed."""

    lines: list[str]
    """The heading, and then a line for each row."""
    below: list[str]
    """The footnotes, and the line that names the hidden columns."""


def fit_table(columns: Sequence[Column], width: int, advice: str) -> FittedTable:
    """Format a table for a terminal of this `width`, hiding the least important columns.

    `advice` tells the user how to see the hidden columns.  The table exceeds `width` only if the
    columns that are never hidden do not fit.
    """
    if sum(column.width + _GAP for column in columns) - _GAP <= width:
        return FittedTable(_aligned_lines(columns), [])
    headings = _shorten_cells([column.heading for column in columns])
    narrow = [*map(_abbreviate_column, columns, headings, strict=True)]
    width_left = width + _GAP
    shown: dict[int, Column] = {}
    hidden: list[Column] = []
    for index in _indexes_by_priority(columns):
        column = columns[index]
        needed = _minimum_column_width(narrow[index]) + _GAP
        gives_way = bool(hidden) and _is_uninformative(column)
        if _is_never_hidden(column) or (needed <= width_left and not gives_way):
            shown[index] = narrow[index]
            width_left -= needed
        elif not column.is_empty:
            hidden.append(column)
    below: list[str] = []
    for index, column in shown.items():
        if column.role is ColumnRole.NOTE:
            growth = columns[index].width - column.width
            if growth <= max(width_left, 0):
                shown[index] = columns[index]
                width_left -= growth
            else:
                below += (
                    f"{mark} {text}" for text, mark in _footnote_marks(columns[index]).items()
                )
    if hidden:
        below.append(_hidden_columns_note(hidden, width, advice))
    return FittedTable(_aligned_lines([shown[index] for index in sorted(shown)]), below)


def node_table_columns(
    headings: Sequence[str],
    rows: Sequence[Sequence[str]],
    values: _Settings,
    roles: Mapping[str, ColumnRole],
    others: _Settings = (),
) -> list[Column]:
    """Build the columns of a table of nodes, inserting a column for each sweep setting.

    `values` has each node's settings, which go after the first column.  `roles` overrides the role
    of a heading.  `others` has the settings of the nodes in a neighbouring table.
    """
    columns = []
    for index, heading in enumerate(headings):
        cells = [row[index] for row in rows]
        role = ColumnRole.DETAIL
        if heading in {"NODE", "STATE"}:
            role = ColumnRole.KEY
        elif heading in {"RESTARTS", "EXIT CODE"} and {*cells} - {"0", "-"}:
            role = ColumnRole.URGENT
        columns.append(Column(heading, cells, roles.get(heading, role)))
    return [columns[0], *_setting_columns(values, others), *columns[1:]]


def split_rows_into_tables(rows: Iterable[tuple[str, Iterable[str]]]) -> list[list[int]]:
    """Split rows into tables, so that node groups share a table only if they use the same columns.

    Each row is given as (group name, names of its filled columns).  Return each table's row
    indexes.
    """
    groups = []
    filled: dict[str, set[str]] = {}
    for group, names in rows:
        groups.append(group)
        filled.setdefault(group, set()).update(names)
    keys = {group: frozenset(names) for group, names in filled.items()}
    tables: dict[frozenset[str], list[int]] = {}
    for index, group in enumerate(groups):
        tables.setdefault(keys[group], []).append(index)
    return [*tables.values()]


def round_cells(cells: Sequence[str]) -> list[str]:
    """Round long decimal numbers, keeping enough digits that different values stay distinct."""
    return _shorten_unambiguously(
        cells, (partial(_round_number, digits=n) for n in range(_DIGITS, 17))
    )


def display_width(text: str) -> int:
    """Return the text's width in terminal columns.  A wide character counts as two."""
    return len(text) if text.isascii() else sum(map(_width_of_character, text))


def _setting_columns(rows: _Settings, others: _Settings) -> list[Column]:
    """Return a table column for each sweep setting, such as `lr`, that occurs in `rows`."""
    all_rows = *rows, *others
    columns = []
    for name in dict.fromkeys(name for row in rows for name in row):
        cells = round_cells([printable(row.get(name, "-")) or "''" for row in all_rows])
        # A node outside a sweep has an empty row, and its cell is "-".  `compress` drops those
        # cells, so that "-" does not count as a value of the setting.
        values = [*compress(cells, all_rows)]
        columns.append(Column(printable(name), cells[: len(rows)], ColumnRole.SETTING, values))
    return columns


def _width_of_character(character: str) -> int:
    """Return how many terminal columns the character occupies: 0, 1 or 2."""
    if category(character) in {"Mn", "Me"}:
        return 0
    return 2 if east_asian_width(character) in {"W", "F"} else 1


def _is_never_hidden(column: Column) -> bool:
    """Return whether the column must be shown, however narrow the terminal is."""
    if column.role in {ColumnRole.NOTE, ColumnRole.TAIL}:
        return not column.is_empty
    return column.role in _NEVER_HIDDEN


def _is_uninformative(column: Column) -> bool:
    """Return whether the column is empty, or shows a setting that is the same in every row."""
    return column.is_empty or (column.role is ColumnRole.SETTING and column.is_constant)


def _indexes_by_priority(columns: Sequence[Column]) -> list[int]:
    """Return the indexes of the columns, with the most important column first."""
    leading = _main_metric_index(columns)

    def priority_key(index: int) -> tuple[int, int, bool]:
        """Return a sort key that is lower for a column that is more important to show."""
        column = columns[index]
        if _is_never_hidden(column):
            return 0, 0, False
        if index in leading:
            return 1, 0, False
        if _is_uninformative(column):
            return 3, 0, column.is_empty
        return 2, column.role.value, column.is_constant

    return sorted(range(len(columns)), key=priority_key)


def _main_metric_index(columns: Sequence[Column]) -> Collection[int]:
    """Return the index of the most important metric column, preferably a loss.

    The result has at most one item.  In a narrow terminal, that column is kept in preference to the
    columns of a sweep's settings.
    """
    named = [column.heading for column in columns if column.role is ColumnRole.NAMED]
    if any(map(_is_loss_column, named)):
        return ()
    numbers = [n for n, c in enumerate(columns) if c.role is ColumnRole.NUMBER and not c.is_empty]
    numbers.sort(key=lambda index: columns[index].is_constant)
    losses = [index for index in numbers if _is_loss_column(columns[index].heading)]
    losses.sort(key=lambda index: "train" in columns[index].heading.lower())
    return losses[:1] or numbers[:1]


def _is_loss_column(heading: str) -> bool:
    """Guess from a column's heading whether the column shows a training loss."""
    return "loss" in heading.lower()


def _abbreviate_column(column: Column, heading: str) -> Column:
    """Return a copy of the column with shortened cells, for a narrow terminal.

    `DETAIL` cells stay whole, because a shortened path or host name is useless.
    """
    cells = column.cells
    if column.role is ColumnRole.NOTE:
        marks = _footnote_marks(column)
        cells = [marks.get(cell, cell) for cell in cells]
    elif column.role in {ColumnRole.NAMED, ColumnRole.SETTING, ColumnRole.NUMBER}:
        cells = _shorten_cells(cells)
    return replace(column, heading=heading, cells=cells)


def _minimum_column_width(column: Column) -> int:
    """Return the width to reserve for a column.  Only a final column of long text may be cut."""
    return min(column.width, _TAIL_MIN) if column.role is ColumnRole.TAIL else column.width


def _footnote_marks(column: Column) -> dict[str, str]:
    """Map each distinct text in the column to a footnote mark, such as "[1]"."""
    texts = dict.fromkeys(cell for cell in column.cells if cell not in _EMPTY)
    return {text: f"[{number}]" for number, text in enumerate(texts, 1)}


def _shorten_unambiguously(
    cells: Sequence[str], forms: Iterable[Callable[[str], str]]
) -> list[str]:
    """Apply the first shortening function in `forms` that keeps different cells distinct."""
    texts = {*cells}
    for form in forms:
        short = {text: form(text) for text in texts}
        # Accept this form only if different cells stay different, both as text and as numbers.  For
        # example, "1e-5" and a value rounded to "1e-05" differ as text, but not as numbers.
        meanings = {_parse_if_number(text) for text in short.values()}
        if len({*short.values()}) == len(texts) and len(meanings) == len(
            {*map(_parse_if_number, texts)}
        ):
            return [short[cell] for cell in cells]
    return [*cells]


def _parse_if_number(text: str) -> float | str:
    return float(text) if is_number(text) else text


def _round_number(text: str, digits: int) -> str:
    """Round a long decimal number to `digits` significant digits, and leave other text unchanged.

    More digits are kept if the integer part needs them.
    """
    is_fraction = "." in text and is_number(text) and isfinite(float(text))
    if len(text) <= _NUMBER_MAX or not is_fraction:
        return text
    whole_digits = len(text.lstrip("+-").partition(".")[0])
    return min(text, f"{float(text):.{max(digits, whole_digits)}g}", key=len)


def _shorten_cells(cells: Sequence[str]) -> list[str]:
    """Abbreviate long cells with "..." in the middle, while keeping different cells distinct."""
    return _shorten_unambiguously(
        cells, (partial(_abbreviate_middle, most=n) for n in range(_TEXT_MAX, 80, 6))
    )


def _abbreviate_middle(text: str, most: int) -> str:
    """Shorten the text to about `most` terminal columns, by replacing its middle with "..."."""
    words = text.split()
    is_numeric = bool(words) and is_number(words[0]) and is_number(words[-1]) and len(words) <= 3
    # Never shorten a number, or a range such as "0.2 to 0.5".
    if display_width(text) <= most or is_numeric:
        return text
    half = (most - len("...")) // 2
    head = sum(width <= half for width in accumulate(map(_width_of_character, text)))
    tail = sum(width <= half + 1 for width in accumulate(map(_width_of_character, text[::-1])))
    return f"{text[:head]}...{text[-tail:]}"


def _hidden_columns_note(hidden: Sequence[Column], width: int, advice: str) -> str:
    """Return the line below a table that names the columns which did not fit the terminal.

    If `width` allows, a sweep setting that is equal in all rows is shown with its value.
    """
    names = [column.heading.rstrip() for column in hidden]
    with_values = [
        f"{name}={(column.values or column.cells)[0]}" if _is_uninformative(column) else name
        for name, column in zip(names, hidden, strict=True)
    ]
    counts = range(min(len(names), width), 0, -1)
    lists = ", ".join(with_values), *(join_first_few(names, count) for count in counts)
    lines = [f"hidden: {listed}; {advice}" for listed in lists]
    return next((line for line in lines if display_width(line) <= width), lines[-1])


def _aligned_lines(columns: Sequence[Column]) -> list[str]:
    """Return a table's heading and rows as lines, with each cell padded to its column's width."""
    padded = []
    for column in columns:
        width = column.width + _GAP
        texts = column.heading, *column.cells
        padded.append([text + " " * (width - display_width(text)) for text in texts])
    return ["".join(row).rstrip() for row in zip(*padded, strict=True)]
