"""Reads the rows of a `matrix` from a CSV file, as spreadsheets save it.

Cells stay text.  Whatever could be read in two ways is refused, or gets a remark.
"""

import codecs
import csv
import io
import os
import re
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import islice

from msgspec import Struct

from cluster_reconciler.executors.text import quoted
from cluster_reconciler.messages.matrix import Row, Rows, identity_of

BYTES_MAX, ROWS_MAX, COLUMNS_MAX = 16 * 2**20, 100_000, 1000
SEPARATORS = ",;\t|"
_NAME = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_DECIMAL_COMMA = re.compile(r"[-+]?\d[\d.\s]{0,30},\d+(?:[eE][-+]?\d+)?")
_NUMBER = re.compile(r"[-+]?\d[\d.,eE+-]*")
_TOTAL = re.compile(r"(?:grand )?(?:totals?|sum):?", re.IGNORECASE)
_COMMENT = re.compile(r"#(?![0-9a-fA-F]{6}$)")  # A colour is no comment.
_SAVE = 'save it as "CSV UTF-8"'
_HEADER = "the first line must name every column; remove any title above it"
_INDEX = f"{_HEADER}, or in pandas write it with index=False"


class BadTable(Exception):
    """Says what is wrong with a table, and what to do about it."""

    def __init__(self, found: str, hint: str) -> None:
        super().__init__(found, hint)
        self.found = found
        self.hint = hint


class Table(Struct, frozen=True):
    """The rows of a table, with remarks on what may not have been read as it was meant."""

    rows: Rows
    remarks: list[str]
    lines: list[int]
    """The number of the line at which each row begins."""


def read_table(path: str) -> Table:
    """Read the table in the file `path`, whose first line names the variables.  Raises BadTable."""
    remarks: list[str] = []
    lines = _lines_in(_text_of(path, remarks), remarks)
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
            _check_names(first, names)
        row = {name: cell for name, cell in zip(header, cells, strict=False) if name}
        earlier, _ = rows.setdefault(identity_of(row), (number, row))
        if earlier != number:
            hint = "remove one, or add a column such as a seed"
            raise BadTable(f"that line {number} repeats line {earlier}", hint)
        if len(rows) > ROWS_MAX:
            raise BadTable(f"more than {ROWS_MAX} rows", "split the table")
    if not rows:
        raise BadTable(
            "no rows", "write the names in the first line, and a task in each further one"
        )
    remarks += _remarks_on([*rows.values()])
    return Table(
        tuple(row for _, row in rows.values()), remarks, [line for line, _ in rows.values()]
    )


def _remarks_on(rows: list[tuple[int, Row]]) -> Iterator[str]:
    """Yield what suggests that a table, given as numbered rows, was written for people."""
    cells = ((number, cell) for number, row in rows for cell in row.values())
    for number, cell in cells:
        if _DECIMAL_COMMA.fullmatch(cell):
            cause = f"line {number} has {quoted(cell)}, which the task gets with its comma"
            yield f"{cause}; if that is a number, write it as in 1234.5"
            break
    marked = [number for number, row in rows if _COMMENT.match(next(iter(row.values()), ""))]
    if 0 < len(marked) < len(rows):  # If all rows have the sign, it is part of their values.
        yield f"line {marked[0]} begins with #, but is a task too; to leave it out, remove it"
    has_number = [any(map(_NUMBER.fullmatch, row.values())) for _, row in rows[:10]]
    if len(rows) > 2 and not has_number[0] and all(has_number[1:]):
        yield f"line {rows[0][0]} has no number, and is a task too; if it has units, remove it"
    number, last = rows[-1]
    if any(map(_TOTAL.fullmatch, [*last.values()][:1])):
        yield f"line {number} is a task too; if it has totals, remove it"


def _text_of(path: str, remarks: list[str]) -> str:
    if not os.path.isfile(path):  # Opening a pipe would wait for ever.
        raise BadTable(
            "no such file", 'for a task for each file, write { name = { files = "..." } }'
        )
    try:
        with open(path, "rb") as file:
            content = file.read(BYTES_MAX + 1)
    except OSError as error:
        raise BadTable(f"the error {error.strerror}", "check its permissions") from error
    if len(content) > BYTES_MAX:
        raise BadTable(f"more than {BYTES_MAX // 2**20} MiB", "split the table")
    is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    if content.startswith((b"PK\3\4", b"\xd0\xcf\x11\xe0")):
        raise BadTable("a workbook", _SAVE)
    try:
        text = content.decode("utf-16" if is_wide else "utf-8-sig")
    except UnicodeDecodeError:
        text = content.decode("cp1252", errors="replace").replace("\ufffd", "\0")
        remarks.append(f"it is not in UTF-8, and is read as Windows-1252; to be sure, {_SAVE}")
    if "\0" in text:  # Valid Unicode may have U+FFFD, as scraped texts often do.
        raise BadTable("characters that cannot be read", _SAVE)
    return text.removesuffix("\x1a")  # DOS ends a file with that.


def _lines_in(text: str, remarks: list[str]) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the cells of each line that is not empty."""
    # Names have no separator in them, so the first one in the first line that has text is it.
    stated = re.match(r'"?sep=(.)"?[,;]*[\r\n]', text)
    header = re.search(rf"[^\r\n]*[^\s\"{SEPARATORS}][^\r\n]*", text.lstrip()[:100_000])
    used = [mark for mark in SEPARATORS if header and mark in header[0].strip(" ")]
    separator = stated[1] if stated else next(iter(used), ",")
    cells_in = partial(csv.reader, delimiter=separator, skipinitialspace=True, strict=True)
    reader = cells_in(io.StringIO(text, newline=None))
    # Spreadsheets quote cells between tabs too, but most programs write them as they are.
    may_have_plain_quotes = separator == "\t" and '"' in text
    if may_have_plain_quotes and not _can_read(cells_in(io.StringIO(text, newline=None))):
        reader = cells_in(io.StringIO(text, newline=None), quoting=csv.QUOTE_NONE)
        remarks.append("not all of its quotes enclose a cell, so all are kept as text")
    number = 1
    try:
        for cells in reader:
            if any(map(str.strip, cells)) and not (stated and number == 1):
                yield number, [cell.strip() for cell in cells]
            number = reader.line_num + 1
    except (csv.Error, ValueError) as error:
        lines = islice(io.StringIO(text, newline=None), number - 1, reader.line_num)
        # A reader that is not strict accepts any quotes, and so fails only at a long cell.
        if not _can_read(csv.reader(lines, reader.dialect, strict=False)):
            found = f"a cell of more than {csv.field_size_limit()} characters in line {number}"
            hint = "keep long texts in files, and name those; or close a quote that is open"
            raise BadTable(found, hint) from error
        raise BadTable(f"in line {number}: {error}", "check its quotes") from error


def _can_read(reader: Iterator[list[str]]) -> bool:
    try:
        deque(reader, maxlen=0)
    except csv.Error:
        return False
    return True


def _check_names(number: int, names: list[str]) -> None:
    if len(names) > COLUMNS_MAX:
        raise BadTable(f"more than {COLUMNS_MAX} columns", "remove some")
    for name in names:
        if not _NAME.fullmatch(name):
            hint = "the first line names the variables: use letters, digits and _, no digit first"
            raise BadTable(f"the name {quoted(name)} in line {number}", hint)
        if names.count(name) > 1:
            raise BadTable(f"the name {quoted(name)} twice in line {number}", "rename one")


def _check_cells(number: int, cells: list[str], first: int, header: list[str]) -> None:
    if cells == header:
        raise BadTable(f"that line {number} repeats the names of line {first}", "remove it")
    for column, cell in enumerate(cells):
        if cell and not (column < len(header) and header[column]):
            found = f"{quoted(cell)} in line {number}, in a column that line {first} does not name"
            hint = f"{_HEADER}, and put a value with a separator in quotes"
            raise BadTable(found, _INDEX if column == 0 else hint)
    if any(header[len(cells) :]):
        found = f"fewer values in line {number} than names in line {first}"
        raise BadTable(found, "complete that line, or remove it")
