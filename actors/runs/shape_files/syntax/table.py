"""Reads the rows of a `matrix` from a CSV file, as spreadsheets save it.

Cells stay text.  Whatever could be read in two ways is refused, or gets a remark.
"""

import csv
import io
import math
import os
import re
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import islice

from msgspec import Struct

from cluster_reconciler.executors.support.text import NotUtf8, decode_file, quoted
from cluster_reconciler.messages.matrix import Row, Rows, row_identity

BYTES_MAX, ROWS_MAX, COLUMNS_MAX = 16 * 2**20, 100_000, 1000
SEPARATORS = ",;\t|"
_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_DECIMAL_COMMA = re.compile(r"[-+]?\d[\d.\s]{0,30},\d+(?:[eE][-+]?\d+)?")
_NUMBER = re.compile(r"[-+]?\d[\d.,eE+-]*")
_TOTAL = re.compile(
    r"(?i)(?:(?:grand |sub)?total[es]?|totaal|sum|summe|suma|somme|gesamt\w*|итого|合計|合计)"
    r"(?:[ :].*)?"
)
_SETTING = re.compile(r"(?i)none|null|n/?a|auto|default|all|full|off|false|true")
"""Matches the words that are usual values in a column of numbers."""
_FOOTER_ROWS_MAX = 3
# Matches a leading "#", except in a colour such as #ff8800.
_COMMENT = re.compile(r"#(?![0-9a-fA-F]{6}$)")
_SAVE_HINT = 'save it as "CSV UTF-8"'
_HEADER_HINT = "the first line must name every column; remove any title above it"
_INDEX_HINT = f"{_HEADER_HINT}, or in pandas write it with index=False"


class BadTable(Exception):
    """Raised for an unusable CSV file of matrix rows, with the problem and a hint to fix it."""

    def __init__(self, found: str, hint: str) -> None:
        super().__init__(found, hint)
        self.found = found
        self.hint = hint


class UndecodableTable(BadTable):
    """Raised if the file of a table is not UTF-8 text."""


class CsvTable(Struct, frozen=True):
    """The rows read from a CSV file, with warnings about content that may have been misread."""

    rows: Rows
    remarks: list[str]
    lines: list[int]
    """The number of the line at which each row begins."""


def read_csv_table(path: str) -> CsvTable:
    """Read the table in the file `path`, whose first line names the variables.  Raises BadTable."""
    remarks: list[str] = []
    lines = _parse_lines(_read_csv_text(path), remarks)
    first, header = next(lines, (0, []))
    names = [name for name in header if name]
    rows: dict[tuple[str, ...], tuple[int, Row]] = {}
    # pandas and R write the rows' numbers into a first column that has no name.
    has_index = bool(header) and not header[0]
    for number, cells in lines:
        if has_index and cells[0].isdecimal():
            cells[0] = ""
        _check_cells(number, cells, first, header)
        if not rows:
            _check_column_names(first, names)
        row = {name: cell for name, cell in zip(header, cells, strict=False) if name}
        earlier, _ = rows.setdefault(row_identity(row), (number, row))
        if earlier != number:
            hint = "remove one, or add a column such as a seed"
            raise BadTable(f"a duplicate row (line {number} repeats line {earlier})", hint)
        if len(rows) > ROWS_MAX:
            raise BadTable(f"more than {ROWS_MAX} rows", "split the table")
    if not rows:
        raise BadTable(
            "no rows", "write the column names in the first line, and one task in each line below"
        )
    remarks += _formatting_warnings([*rows.values()])
    return CsvTable(
        tuple(row for _, row in rows.values()), remarks, [line for line, _ in rows.values()]
    )


def _formatting_warnings(rows: list[tuple[int, Row]]) -> Iterator[str]:
    """Yield warnings about decimal commas, comments, units and totals in a CSV table's rows."""
    cells = ((number, cell) for number, row in rows for cell in row.values())
    for number, cell in cells:
        if _DECIMAL_COMMA.fullmatch(cell):
            cause = f"line {number} has {quoted(cell)}, which the task gets with its comma"
            yield f"{cause}; if that is a number, write it as in 1234.5"
            break
    marked = [number for number, row in rows if _COMMENT.match(next(iter(row.values()), ""))]
    # If every row begins with "#", the character is part of the values and not a comment.
    if 0 < len(marked) < len(rows):
        yield f"line {marked[0]} begins with #, but is a task too; to leave it out, remove it"
    values = [[*row.values()] for _, row in rows]
    if len(rows) > 1 and _is_units_row(values[0], values[1:10]):
        cause = f"line {rows[0][0]} has text above numbers, and is a task too"
        yield f"{cause}; if that line holds units, remove it"
    for index in range(max(1, len(rows) - _FOOTER_ROWS_MAX), len(rows)):
        if _is_totals_row(values[index], values[:index]):
            yield f"line {rows[index][0]} is a task too; if it has totals, remove it"


def _is_units_row(row: list[str], below: list[list[str]]) -> bool:
    """Guess whether a CSV row holds units, such as "kg", and not data.

    It does if it has text in at least half of the columns that are numeric in the rows `below`.
    """
    cells = [
        cell for cell, *column in zip(row, *below, strict=True) if cell and _parse_numbers(column)
    ]
    units = [cell for cell in cells if not (_parse_numbers([cell]) or _SETTING.fullmatch(cell))]
    return bool(units) and 2 * len(units) >= len(cells)


def _is_totals_row(row: list[str], above: list[list[str]]) -> bool:
    """Return whether the row is labelled as a total, or adds up the rows above it."""
    label = next((cell for cell in row if cell and not _NUMBER.fullmatch(cell)), "")
    # A word such as "sum" can also be an ordinary value of a setting.  Treat it as the label of a
    # total only if it is in the first column, or if the row has empty cells.
    is_heading = label == row[0] or not all(row)
    if is_heading and _TOTAL.fullmatch(label) and not any(label in other for other in above):
        return True
    sums, has_gap = 0, False
    for cell, *column in zip(row, *above, strict=True):
        own, numbers = _parse_numbers([cell]), _parse_numbers(column)
        has_gap |= all(column) and (not cell or bool(numbers and not own))
        if own and sum(map(bool, numbers)) > 1 and not _continues_series(own[0], numbers):
            sums += math.isclose(own[0], sum(numbers))
    # A value may equal its column's sum by chance, so a row of totals must also have an empty cell
    # or a text label.
    return sums > 0 and (has_gap or bool(label and len(above) > 2))


def _continues_series(value: float, before: list[float]) -> bool:
    """Return whether `value` continues an arithmetic (1, 2, 3) or geometric (1, 2, 4) series."""
    first, second = before[-2:]
    return math.isclose(value + first, 2 * second) or math.isclose(value * first, second * second)


def _parse_numbers(cells: list[str]) -> list[float]:
    """Convert the non-empty cells to floats.  Return [] if any of them is not a number."""
    try:
        return [float(_normalize_number_text(cell)) for cell in cells if cell]
    except ValueError:
        return []


def _normalize_number_text(cell: str) -> str:
    """Rewrite a number such as "1.234,5" or "1,234.5 %" so that `float` accepts it."""
    return re.sub(r"[.,](?=.*[.,])|[\s%$€£]", "", cell).replace(",", ".")


def _read_csv_text(path: str) -> str:
    """Return the text of a CSV file.  Raises BadTable if it is unreadable or too large."""
    if not os.path.isfile(path):  # Opening a pipe would wait for ever.
        raise BadTable(
            "no such file", 'to run one task per file, write { name = { files = "..." } }'
        )
    try:
        with open(path, "rb") as file:
            content = file.read(BYTES_MAX + 1)
    except OSError as error:
        raise BadTable(f"the error {error.strerror}", "check its permissions") from error
    if len(content) > BYTES_MAX:
        raise BadTable(
            f"a table file larger than the limit of {BYTES_MAX // 2**20} MiB", "split the table"
        )
    if content.startswith((b"PK\3\4", b"\xd0\xcf\x11\xe0")):
        raise BadTable("a workbook", _SAVE_HINT)
    try:
        # Remove the DOS end-of-file marker.
        return decode_file(content).removesuffix("\x1a")
    except NotUtf8:
        raise UndecodableTable("a file that is not UTF-8 text", _SAVE_HINT) from None


def _parse_lines(text: str, remarks: list[str]) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the cells of each line that is not empty."""
    # A first line such as `sep=;` states the separator.  Otherwise detect it from the header,
    # because column names cannot contain separator characters.
    stated = re.match(r'"?sep=(.)"?[,;]*[\r\n]', text)
    header = re.search(rf"[^\r\n]*[^\s\"{SEPARATORS}][^\r\n]*", text.lstrip()[:100_000])
    used = [mark for mark in SEPARATORS if header and mark in header[0].strip(" ")]
    separator = stated[1] if stated else next(iter(used), ",")
    cells_in = partial(csv.reader, delimiter=separator, skipinitialspace=True, strict=True)
    reader = cells_in(io.StringIO(text, newline=None))
    # Many programs write quotes as ordinary text in tab-separated files.  If such a file is not
    # valid CSV, read it again with quoting turned off.
    may_have_plain_quotes = separator == "\t" and '"' in text
    if may_have_plain_quotes and not _is_valid_csv(cells_in(io.StringIO(text, newline=None))):
        reader = cells_in(io.StringIO(text, newline=None), quoting=csv.QUOTE_NONE)
        remarks.append(
            "some quotes in the table do not enclose a cell, so all quotes are kept as text"
        )
    number = 1
    try:
        for cells in reader:
            if any(map(str.strip, cells)) and not (stated and number == 1):
                yield number, [cell.strip() for cell in cells]
            number = reader.line_num + 1
    except (csv.Error, ValueError) as error:
        lines = islice(io.StringIO(text, newline=None), number - 1, reader.line_num)
        # Find the cause by parsing the failing lines again.  `strict=False` tolerates bad quotes,
        # so a second failure means that a cell is too large.
        if not _is_valid_csv(csv.reader(lines, reader.dialect, strict=False)):
            found = f"a cell of more than {csv.field_size_limit()} characters in line {number}"
            hint = "keep long texts in files, and name those; or close a quote that is open"
            raise BadTable(found, hint) from error
        raise BadTable(f"in line {number}: {error}", "check its quotes") from error


def _is_valid_csv(reader: Iterator[list[str]]) -> bool:
    try:
        deque(reader, maxlen=0)
    except csv.Error:
        return False
    return True


def _check_column_names(number: int, names: list[str]) -> None:
    """Raise BadTable if the column names in line `number` are invalid, repeated or too many."""
    if len(names) > COLUMNS_MAX:
        raise BadTable(f"more than {COLUMNS_MAX} columns", "remove some")
    for name in names:
        if not _NAME.fullmatch(name):
            hint = "the first line names the variables: use letters, digits and _, no digit first"
            raise BadTable(f"the invalid column name {quoted(name)} in line {number}", hint)
        if names.count(name) > 1:
            raise BadTable(f"the column name {quoted(name)} twice in line {number}", "rename one")


def _check_cells(number: int, cells: list[str], first: int, header: list[str]) -> None:
    """Raise BadTable if a CSV row repeats the header, or has missing or surplus values.

    `number` is the line number of the row, and `first` is that of the header.
    """
    if cells == header:
        raise BadTable(
            f"a duplicate header (line {number} repeats the names in line {first})", "remove it"
        )
    for column, cell in enumerate(cells):
        if cell and not (column < len(header) and header[column]):
            found = f"{quoted(cell)} in line {number}, in a column that line {first} does not name"
            hint = f"{_HEADER_HINT}, and put a value with a separator in quotes"
            raise BadTable(found, _INDEX_HINT if column == 0 else hint)
    if any(header[len(cells) :]):
        found = f"fewer values in line {number} than names in line {first}"
        raise BadTable(found, f"add the missing values to line {number}, or remove the line")
