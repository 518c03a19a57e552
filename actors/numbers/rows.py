"""Turns the rows of a log, or a JSON document, into table cells and series."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from math import nan
from typing import Any, TypeVar

from cluster_reconciler.actors.numbers.series import NAMES_MAX, Collector
from cluster_reconciler.executors.text import some

Cell = str | bool | int | float | None
DEPTH_MAX = 10
INTEGER_MAX = 10**20
"""Integers from this size on get no series, and are shown as floats."""
STEP_NAMES = tuple(
    spelling(name)
    for name in ("step", "global_step", "_step", "iteration", "iter", "epoch")
    for spelling in (str.lower, str.title, str.upper)
)
"""The first of these names that a row has gives the row's step."""

_MISSING = frozenset(("NA", "N/A", "n/a", "#N/A", "<NA>", "None", "none", "null", "NULL", "-"))
"""What programs and spreadsheets write in place of a number that they do not have."""
_Value = TypeVar("_Value")
_TOO_DEEP = f"has more than {DEPTH_MAX} levels"


class Unusable(Exception):
    """A summary file cannot be used.  The message is shown after the file's name."""


class _StoppedColumns:
    """Finds the columns that had a value in every row up to some row, and in none after it.

    pandas writes NaN as an empty cell, so the last number of such a column may hide a divergence.
    """

    def __init__(self, first_row: dict[str, Cell]) -> None:
        numeric = {name for name, cell in first_row.items() if type(cell) in {int, float}}
        self._filled = numeric.difference(STEP_NAMES)
        self.names: set[str] = set()

    def follow(self, row: dict[str, Cell], earlier: dict[str, Cell]) -> None:
        """Take the next row.  `earlier` has the names of all rows before it."""
        if self.names:
            self.names.difference_update(row)  # A column that goes on is only sparse.
        if row.keys() >= self._filled:
            return
        lacking = self._filled.difference(row)
        self._filled -= lacking
        # A row with new names is of another kind, such as the test that follows the training.
        if row.keys() <= earlier.keys():
            self.names |= lacking


class _Falls:
    """Counts how often the step of each series has gone back."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._total = 0
        self._latest: dict[str, tuple[float, int]] = {}
        """The latest step of each series, with the `_total` at that time."""

    def follow(self, name: str, step: float) -> None:
        latest, total = self._latest.get(name, (step, self._total))
        if step < latest:
            self.counts[name] += 1
            self._total += 1
        elif step == latest and total < self._total:  # The end of each epoch has the same step.
            self.counts[name] += 1
        self._latest[name] = step, self._total


class Numbers:
    """Holds what was read from one file: the last value of each name, and its series."""

    def __init__(self, *, may_hold_old_rows: bool = False, first_rung: int = 0) -> None:
        """Pass `may_hold_old_rows` if the job may have appended to a file of an earlier run.

        The rows so far are then dropped whenever the steps start over.  `Collector` explains
        `first_rung`.
        """
        self.has_rows = True
        """Says whether the file is a log of rows or events, rather than one JSON object."""
        self._may_hold_old_rows = may_hold_old_rows
        self._first_rung = first_rung
        self.falls = _Falls()
        """Follows the steps only for `prune`.  Unlike the values, it outlasts `forget`."""
        self.forget("")

    def forget(self, note: str) -> None:
        """Drop all values that were added so far.  `note` tells the user why."""
        self.cells: dict[str, Cell] = {}
        self.collector = Collector(first_rung=self._first_rung)
        self.has_steps = False
        self.with_steps: set[str] = set()
        """The names of the series that have a point with a step of its own."""
        self._note = note
        self._stopped: _StoppedColumns | None = None
        self._first: dict[str, float] = {}
        self._previous: dict[str, tuple[float, float, float]] = {}
        """Maps each step column to the previous row's (step, epoch, offset).

        The offset is added to the steps of a program that counts from zero in each epoch.
        """
        self._epoch_rows: dict[str, dict[str, Cell]] = {}
        """Maps each step column to the latest row with an epoch, which is taken as a training row.

        Comparing columns with that row reveals validation rows that count their own steps.
        """

    def doubt(self) -> str:
        """Return why the series may lack rows or have too many, or "" if they are exact."""
        is_unclear = self._may_hold_old_rows and not (self.has_steps or self._note)
        if is_unclear and any(s.min < s.max for s in self.collector.series().values()):
            return "has no steps, so min and max include any rows of earlier runs"
        return self._note

    def stopped_columns(self) -> str:
        """Return a note on the columns that were filled in every row until they stopped, or ""."""
        if not (self._stopped and self._stopped.names):
            return ""
        names = some(sorted(self._stopped.names), 3)
        return f"ends without {names}, which may mean NaN; the last number is shown"

    def add(self, name: str, step: float | None, cell: Cell) -> None:
        """Make `cell` the last value of `name`, and add it to the series if it is a number."""
        if len(self.cells) <= NAMES_MAX or name in self.cells:
            self.cells[name] = cell
            if type(cell) is float or (type(cell) is int and abs(cell) < INTEGER_MAX):
                self.collector.add(name, step, cell)
                if step is not None:
                    self.with_steps.add(name)
                    if self._first_rung:
                        self.falls.follow(name, step)

    def add_row(self, row: dict[str, Cell], prefix: str = "") -> None:
        """Add a row's values, with `prefix` before their names.  Pass no empty cells."""
        if not _MISSING.isdisjoint(row.values()):
            # In a column without numbers, such a word may be a setting.
            row = {
                name: cell
                for name, cell in row.items()
                if cell not in _MISSING or prefix + name not in self.collector
            }
        had_steps = self.has_steps
        axis = step = None
        for name in STEP_NAMES:
            if name in row and (written := _amount(row[name])) is not None:
                axis = name
                step = self._step(prefix + name, written, row)
                break
        # The rows before the first step hold settings, and the lists of a document are no log.
        if self._stopped and had_steps == self.has_steps:
            self._stopped.follow(row, self.cells)
        elif not prefix:
            self._stopped = _StoppedColumns(row)
        for name, cell in row.items():
            if name == axis:
                self.cells[prefix + name] = cell
            else:
                self.add(prefix + name, step, cell)

    def _step(self, axis: str, step: float, row: dict[str, Cell]) -> float:
        """Return a row's place in the curves, given the `step` that is written in the row."""
        last_step, last_epoch, offset = self._previous.get(axis, (step, nan, 0))
        written = _amount(row.get("epoch"))
        epoch = last_epoch if written is None else written
        main = self._epoch_rows.get(axis)
        if main and written is None and len(main.keys() & row.keys()) == 1:
            # A row that shares only the step's name may have its own counter, as Lightning's
            # validation batches do.  It says nothing about the progress of training.
            return offset + step
        if step < last_step and epoch > last_epoch:  # The program counts anew in each epoch.
            offset += last_step + 1
        elif self._may_hold_old_rows and step < last_step and step <= self._first[axis]:
            self.forget("starts over, so its earlier rows are left out")
            offset = 0
        if written is not None:
            self._epoch_rows[axis] = row
            if not main:
                self._first[axis] = step
        self._first.setdefault(axis, step)
        self._previous[axis] = step, epoch, offset
        self.has_steps = True
        return offset + step

    def add_object(self, tree: dict[str, Any], prefix: str = "") -> None:
        """Add a JSON object as one row."""
        row = {
            name: cell_of(value) if type(value) is str else _shown(value)
            for name, value in _flattened(tree)
            if value is not None and value != ""
        }
        self.add_row(row, prefix)


def read_document(content: bytes, first_rung: int = 0) -> Numbers:
    """Read a JSON object, or a list of objects.  Raises Unusable."""
    try:
        tree = json.loads(content, parse_int=_integer)
    except RecursionError:
        raise Unusable(_TOO_DEEP) from None
    except ValueError as error:
        raise Unusable(f"is no JSON: {error}" if content.strip() else "is empty") from None
    numbers = Numbers(first_rung=first_rung)
    if isinstance(tree, list) and tree and all(isinstance(row, dict) for row in tree):
        for row in tree:
            numbers.add_object(row)
        return numbers
    if not isinstance(tree, dict):
        raise Unusable('is no JSON object, such as {"loss": 0.25}')
    values = with_distinct_names(islice(_flattened(tree), NAMES_MAX + 1))
    for name, value in values.items():
        for item in value if isinstance(value, list) else ():
            if isinstance(item, dict):
                numbers.add_object(item, f"{name}.")
            elif type(item) in {int, float}:
                numbers.add(name, None, item)
    cells = {name: _shown(value) for name, value in values.items()}
    for name in numbers.collector.series():
        cells.setdefault(f"{name}.last", numbers.cells[name])
    numbers.cells, numbers.has_rows = cells, False
    return numbers


def cell_of(text: str) -> Cell:
    """Return the number that `text` spells, or else the text."""
    try:
        number = float(text)
    except ValueError:
        return text
    if "_" in text:  # Python takes a date such as 20260314_0915 for a number.
        return text
    if "." in text or not text.lstrip("+-").isdigit():
        return number
    # As a number, a long id would lose its leading zeros, and a secret would not be recognized.
    return text if text[0] == "0" and text[7:] else _integer(text)


def with_distinct_names(pairs: Iterable[tuple[str, _Value]]) -> dict[str, _Value]:
    """Return the pairs as a dictionary, with apostrophes after a repeated name."""
    values: dict[str, _Value] = {}
    for name, value in pairs:
        distinct = name
        while distinct in values:
            distinct += "'"
        values[distinct] = value
    return values


def _integer(text: str) -> int | float:
    return float(text) if text[300:] else int(text)  # A longer integer cannot become a float.


JSON = json.JSONDecoder(parse_int=_integer)


def _amount(cell: Cell) -> float | None:
    return cell if (type(cell) is int or type(cell) is float) and abs(cell) < 2**63 else None


def _shown(value: Cell | list[object]) -> Cell:
    return f"[list of {len(value)}]" if isinstance(value, list) else value


def _flattened(tree: dict[str, Any], above: str = "", depth: int = 1) -> Iterator[tuple[str, Any]]:
    if depth > DEPTH_MAX:
        raise Unusable(_TOO_DEEP)
    for key, value in tree.items():
        name = above + key or '""'
        if isinstance(value, dict):
            yield from _flattened(value, f"{name[:10_000]}.", depth + 1)
        else:
            yield name, value
