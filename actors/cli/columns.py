"""Chooses and lays out the columns of a table for a terminal of a given width.

`results`, `status` and the tables of `up` all use `fit`.  Nothing here is used for a pipe.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from itertools import accumulate, compress
from math import isfinite
from unicodedata import category, east_asian_width

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.result_table import is_number
from cluster_reconciler.executors.text import printable, some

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


class Role(Enum):
    """What a column is to the reader.  The later roles give way first."""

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


_STAYING = (Role.KEY, Role.NAMED, Role.NOTE, Role.TAIL)


class Column(Struct, frozen=True):
    """A column of printable texts, with a cell for each row."""

    heading: str
    cells: Sequence[str]
    role: Role
    values: Sequence[str] = ()
    """What a setting is in all rows of a matrix, even those that this table does not show."""

    @property
    def width(self) -> int:
        """Return how many cells of a terminal the column takes."""
        return max(map(width_of, {self.heading, *self.cells}))

    @property
    def is_empty(self) -> bool:
        """Return whether no row has a value."""
        return _EMPTY.issuperset(self.cells)

    @property
    def is_constant(self) -> bool:
        """Return whether there are several rows, which all have the same value."""
        values = self.values or self.cells
        return len(values) > 1 and len({*values}) == 1


class Fitted(Struct, frozen=True):
    """A table that is ready to be printed."""

    lines: list[str]
    """The heading, and then a line for each row."""
    below: list[str]
    """The footnotes, and the line that names the hidden columns."""


def fit(columns: Sequence[Column], width: int, advice: str) -> Fitted:
    """Lay out as many of the columns as `width` allows.  `advice` says how to see the others.

    The lines are wider only if the columns that always stay need that.
    """
    if sum(column.width + _GAP for column in columns) - _GAP <= width:
        return Fitted(_lines(columns), [])
    headings = _cut([column.heading for column in columns])
    narrow = [*map(_narrowed, columns, headings)]
    room = width + _GAP
    shown: dict[int, Column] = {}
    hidden: list[Column] = []
    for index in _by_importance(columns):
        column = columns[index]
        needed = _least_width(narrow[index]) + _GAP
        gives_way = bool(hidden) and _says_little(column)
        if _stays(column) or (needed <= room and not gives_way):
            shown[index] = narrow[index]
            room -= needed
        elif not column.is_empty:
            hidden.append(column)
    below: list[str] = []
    for index, column in shown.items():
        if column.role is Role.NOTE:
            growth = columns[index].width - column.width
            if growth <= max(room, 0):
                shown[index] = columns[index]
                room -= growth
            else:
                below += (f"{mark} {text}" for text, mark in _marks(columns[index]).items())
    if hidden:
        below.append(_hidden_line(hidden, width, advice))
    return Fitted(_lines([shown[index] for index in sorted(shown)]), below)


def node_columns(
    headings: Sequence[str],
    rows: Sequence[Sequence[str]],
    values: _Settings,
    roles: Mapping[str, Role],
    others: _Settings = (),
) -> list[Column]:
    """Return the columns of a table of nodes, with their settings `values` after the first.

    `roles` has the role of any heading that is special in the caller's table.  `others` has the
    settings of the nodes in a neighbouring table.
    """
    columns = []
    for index, heading in enumerate(headings):
        cells = [row[index] for row in rows]
        role = Role.DETAIL
        if heading in {"NODE", "STATE"}:
            role = Role.KEY
        elif heading in {"RESTARTS", "EXIT CODE"} and {*cells} - {"0", "-"}:
            role = Role.URGENT
        columns.append(Column(heading, cells, roles.get(heading, role)))
    return [columns[0], *_setting_columns(values, others), *columns[1:]]


def rounded(cells: Sequence[str]) -> list[str]:
    """Round the long decimal fractions among the cells, as far as different ones still differ."""
    return _distinct(cells, (partial(_rounded, digits=n) for n in range(_DIGITS, 17)))


def width_of(text: str) -> int:
    """Return how many cells of a terminal the printable text takes."""
    return len(text) if text.isascii() else sum(map(_width_of_character, text))


def _setting_columns(rows: _Settings, others: _Settings) -> list[Column]:
    """Return a column for each setting in these rows of a matrix."""
    all_rows = *rows, *others
    columns = []
    for name in dict.fromkeys(name for row in rows for name in row):
        cells = rounded([printable(row.get(name, "-")) or "''" for row in all_rows])
        values = [*compress(cells, all_rows)]  # A step without a matrix has no other value.
        columns.append(Column(printable(name), cells[: len(rows)], Role.SETTING, values))
    return columns


def _width_of_character(character: str) -> int:
    if category(character) in {"Mn", "Me"}:
        return 0
    return 2 if east_asian_width(character) in {"W", "F"} else 1


def _stays(column: Column) -> bool:
    if column.role in {Role.NOTE, Role.TAIL}:
        return not column.is_empty
    return column.role in _STAYING


def _says_little(column: Column) -> bool:
    return column.is_empty or (column.role is Role.SETTING and column.is_constant)


def _by_importance(columns: Sequence[Column]) -> list[int]:
    """Return the indexes of the columns, in the order in which they get room."""
    leading = _leading_number(columns)

    def rank(index: int) -> tuple[int, int, bool]:
        column = columns[index]
        if _stays(column):
            return 0, 0, False
        if index in leading:
            return 1, 0, False
        if _says_little(column):
            return 3, 0, column.is_empty
        return 2, column.role.value, column.is_constant

    return sorted(range(len(columns)), key=rank)


def _leading_number(columns: Sequence[Column]) -> Collection[int]:
    """Return the index of the number that outlasts the settings although nobody named it."""
    named = [column.heading for column in columns if column.role is Role.NAMED]
    if any(map(_is_loss, named)):
        return ()
    numbers = [n for n, c in enumerate(columns) if c.role is Role.NUMBER and not c.is_empty]
    numbers.sort(key=lambda index: columns[index].is_constant)
    losses = [index for index in numbers if _is_loss(columns[index].heading)]
    losses.sort(key=lambda index: "train" in columns[index].heading.lower())
    return losses[:1] or numbers[:1]


def _is_loss(heading: str) -> bool:
    return "loss" in heading.lower()


def _narrowed(column: Column, heading: str) -> Column:
    """Return the column in its narrow form.  Details are paths or hosts, useless once cut."""
    cells = column.cells
    if column.role is Role.NOTE:
        marks = _marks(column)
        cells = [marks.get(cell, cell) for cell in cells]
    elif column.role in {Role.NAMED, Role.SETTING, Role.NUMBER}:
        cells = _cut(cells)
    return replace(column, heading=heading, cells=cells)


def _least_width(column: Column) -> int:
    return min(column.width, _TAIL_MIN) if column.role is Role.TAIL else column.width


def _marks(column: Column) -> dict[str, str]:
    """Return the mark of each text's footnote."""
    texts = dict.fromkeys(cell for cell in column.cells if cell not in _EMPTY)
    return {text: f"[{number}]" for number, text in enumerate(texts, 1)}


def _distinct(cells: Sequence[str], forms: Iterable[Callable[[str], str]]) -> list[str]:
    """Return the cells in the first of the `forms` that keeps different cells apart."""
    texts = {*cells}
    for form in forms:
        short = {text: form(text) for text in texts}
        # 1e-5 and a rounded 1e-05 would also look alike.
        meanings = {_meaning(text) for text in short.values()}
        if len({*short.values()}) == len(texts) and len(meanings) == len({*map(_meaning, texts)}):
            return [short[cell] for cell in cells]
    return [*cells]


def _meaning(text: str) -> float | str:
    return float(text) if is_number(text) else text


def _rounded(text: str, digits: int) -> str:
    is_fraction = "." in text and is_number(text) and isfinite(float(text))
    if len(text) <= _NUMBER_MAX or not is_fraction:
        return text
    whole_digits = len(text.lstrip("+-").partition(".")[0])
    return min(text, f"{float(text):.{max(digits, whole_digits)}g}", key=len)


def _cut(cells: Sequence[str]) -> list[str]:
    return _distinct(cells, (partial(_without_middle, most=n) for n in range(_TEXT_MAX, 80, 6)))


def _without_middle(text: str, most: int) -> str:
    words = text.split()
    is_numeric = bool(words) and is_number(words[0]) and is_number(words[-1]) and len(words) <= 3
    if width_of(text) <= most or is_numeric:  # A number, or a range such as "0.2 to 0.5".
        return text
    half = (most - len("...")) // 2
    head = sum(width <= half for width in accumulate(map(_width_of_character, text)))
    tail = sum(width <= half + 1 for width in accumulate(map(_width_of_character, text[::-1])))
    return f"{text[:head]}...{text[-tail:]}"


def _hidden_line(hidden: Sequence[Column], width: int, advice: str) -> str:
    """Name the hidden columns, with the value of each constant setting if there is room."""
    names = [column.heading.rstrip() for column in hidden]
    with_values = [
        f"{name}={(column.values or column.cells)[0]}" if _says_little(column) else name
        for name, column in zip(names, hidden, strict=True)
    ]
    counts = range(min(len(names), width), 0, -1)
    lists = ", ".join(with_values), *(some(names, count) for count in counts)
    lines = [f"hidden: {listed}; {advice}" for listed in lists]
    return next((line for line in lines if width_of(line) <= width), lines[-1])


def _lines(columns: Sequence[Column]) -> list[str]:
    padded = []
    for column in columns:
        width = column.width + _GAP
        texts = column.heading, *column.cells
        padded.append([text + " " * (width - width_of(text)) for text in texts])
    return ["".join(row).rstrip() for row in zip(*padded, strict=True)]
