"""Turns the rows of a log, or a JSON document, into table cells and series."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from math import inf, nan
from typing import Any

from cluster_reconciler.actors.results.series.series import NAMES_MAX, Series, SeriesCollector
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.executors.support.text import join_first_few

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
_FORMATTED = lazy_pattern(
    r"(?:tensor|np\.\w+)\([-\d].*\)|[-+\u2212(]?[$€£]?"
    r"(?:\d{1,3}(?:[,.'\u2019\s]\d{2,3})*[,.'\u2019\s]\d{3}|\d+)(?:[.,]\d+)?"
    r"(?:[eE][-+]?\d+)?\)?(?:\s?[%$€£])?"
)
"""Matches a number in a notation that is not read: 1,250.5, 1 250, 12,5, 85% or tensor(0.5)."""
_NEAR_NUMBER = lazy_pattern(
    r"-?\d+(?:\.\d+ ?| )[^\W\d][\w/]{0,7}|(?:[~<>≈]=? ?|[^\W\d]+\.? )-?\d*\.?\d+|#[A-Z/0]+[!?]"
)
"""Matches a text that stands for a number only among numbers: 12 ms, <0.01 or #DIV/0!."""
_TOO_DEEP = f"the summary file has more than {DEPTH_MAX} levels"


class Unusable(Exception):
    """A summary file cannot be used.  The message is shown after "NAME is ignored:"."""


class _EndedColumnFinder:
    """Finds the columns that had a value in every row up to some row, and in none after it.

    pandas writes NaN as an empty cell, so the last number of such a column may hide a divergence.
    """

    def __init__(self, first_row: dict[str, Cell]) -> None:
        numeric = {name for name, cell in first_row.items() if type(cell) in {int, float}}
        self._filled = numeric.difference(STEP_NAMES)
        self.names: set[str] = set()

    def track_row(self, row: dict[str, Cell], earlier: dict[str, Cell]) -> None:
        """Update `names`, the columns that were always filled and then stayed empty, from `row`.

        `earlier` has all columns that were seen before.
        """
        if self.names:
            # If a column has a value again, its empty cells were only a gap, so remove the column
            # from `names`.
            self.names.difference_update(row)
        if row.keys() >= self._filled:
            return
        lacking = self._filled.difference(row)
        self._filled -= lacking
        # A row with new columns is a different kind of row, such as a final test after training.
        # Such a row normally lacks the training columns, so do not record them as having stopped.
        if row.keys() <= earlier.keys():
            self.names |= lacking


class _SkippedNumberFinder:
    """Finds the texts that were meant as numbers, and so are missing from a series."""

    def __init__(self) -> None:
        self._first: dict[str, tuple[str, float | None]] = {}
        """The first text in each column that resembles a number, with its step."""
        self._with_words: set[str] = set()
        self._is_constant: dict[str, bool] = {}

    def track_text(self, name: str, step: float | None, text: str) -> None:
        """Take note of a text in the column `name`."""
        if name in self._first:
            self._is_constant[name] = self._is_constant.get(name, True) and (
                text == self._first[name][0]
            )
        is_short = len(text) < 100 and not text.isdigit()
        if is_short and (_FORMATTED.fullmatch(text) or _NEAR_NUMBER.fullmatch(text)):
            self._first.setdefault(name, (text, step))
        elif text not in _MISSING:
            self._with_words.add(name)

    def note(self, numeric: SeriesCollector) -> str:
        """Return a note that quotes such a text, or "".  The `numeric` columns have a series."""
        for name, (text, step) in self._first.items():
            # A column without any number may hold ordinary texts, or a setting such as "64,128".
            is_text = name in self._with_words or self._is_constant.get(name)
            if name in numeric or (_FORMATTED.fullmatch(text) and not is_text):
                place = name if step is None else f"{name} at step {step:.15g}"
                cause = f'has "{text}" for {place}, which is not read as a number'
                return f"{cause}; write plain numbers such as 1250.5"
        return ""


class _StepResetCounter:
    """Counts how often the step of each series has gone back."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self._total = 0
        self._latest: dict[str, tuple[float, int]] = {}
        """The latest step of each series, with the `_total` at that time."""

    def is_repeated_step(self, name: str, step: float) -> bool:
        """Return whether the metric `name` was last logged at this same training step.

        Return False if any metric's step has gone back since, as at the start of a new epoch.
        """
        return self._latest.get(name) == (step, self._total)

    def add_step(self, name: str, step: float) -> None:
        """Record that the metric `name` was logged at `step`, and count a reset if it went back."""
        latest, total = self._latest.get(name, (step, self._total))
        if step < latest:
            self.counts[name] += 1
            self._total += 1
        elif step == latest and total < self._total:
            # Another metric's step has gone back since this metric was last logged, so count a
            # reset here too.  Example: steps run from 0 to 99 in each epoch.  A metric that is
            # logged at the end of each epoch always has step 99, so its own step never goes back.
            self.counts[name] += 1
        self._latest[name] = step, self._total


class _EpochLengthEstimator:
    """Measures roughly how many steps the first epoch has."""

    def __init__(self) -> None:
        self.steps: float | None = None
        self._first: float | None = None
        self._previous_step = 0.0

    def add_step(self, step: float, epoch: float) -> None:
        """Note the epoch at a training step, and set `steps` once a whole epoch has passed."""
        if self._first is None:
            self._first = epoch
        elif self.steps is None and epoch - self._first >= 1:
            self.steps = (self._previous_step + 1) / (epoch - self._first)
        self._previous_step = step


class FileMetrics:
    """Holds the metrics from one summary file: the last value and the curve of each."""

    def __init__(
        self, *, may_hold_old_rows: bool = False, first_rung: float = 0, step_name: str = ""
    ) -> None:
        """Pass `may_hold_old_rows` if the job may have appended to a file of an earlier run.

        The rows so far are then dropped whenever the steps start over.  `SeriesCollector` explains
        `first_rung`.  With `step_name`, only that column gives the step, and a series takes only
        the first value at each step.
        """
        self.has_rows = True
        """Says whether the file is a log of rows or events, rather than one JSON object."""
        self._may_hold_old_rows = may_hold_old_rows
        self._first_rung = first_rung
        self._step_name = step_name
        self.falls = _StepResetCounter()
        """Follows the steps only for `prune`.  Unlike the values, it outlasts `clear_values`."""
        self.before_fall: dict[str, Series] = {}
        self.latest_step = -inf
        self._event_step = -1
        self._event_row: dict[str, Cell] = {}
        self.clear_values("")

    def clear_values(self, note: str) -> None:
        """Drop all values that were added so far.  `note` tells the user why."""
        self.cells: dict[str, Cell] = {}
        self.collector = SeriesCollector(first_rung=self._first_rung)
        self.has_steps = False
        self.with_steps: set[str] = set()
        """The names of the series that have a point with a step of its own."""
        self.epoch = _EpochLengthEstimator()
        self._note = note
        self._skipped = _SkippedNumberFinder()
        self._stopped: _EndedColumnFinder | None = None
        self._first: dict[str, float] = {}
        self._previous: dict[str, tuple[float, float, float]] = {}
        """Maps each step column to the previous row's (step, epoch, offset).

        The offset is added to the steps of a program that counts from zero in each epoch.
        """
        self._epoch_rows: dict[str, dict[str, Cell]] = {}
        """Maps each step column to the latest row with an epoch, which is taken as a training row.

        Comparing columns with that row reveals validation rows that count their own steps.
        """

    def accuracy_note(self) -> str:
        """Return why the series may lack rows or have too many, or "" if they are exact."""
        is_unclear = self._may_hold_old_rows and not (self.has_steps or self._note)
        if is_unclear and any(s.min < s.max for s in self.collector.series().values()):
            return "has no steps, so min and max include any rows of earlier runs"
        return self._note

    def stopped_columns_note(self) -> str:
        """Return a note that names the metrics missing only from the file's last rows, or "".

        Such empty cells may stand for NaN.
        """
        if not (self._stopped and self._stopped.names):
            return ""
        names = join_first_few(sorted(self._stopped.names), 3)
        return f"ends without {names}, which may mean NaN; the last number is shown"

    def skipped_cell_note(self) -> str:
        """Return a note that quotes a cell that was meant as a number but is not one, or ""."""
        return self._skipped.note(self.collector)

    def add(self, name: str, step: float | None, cell: Cell) -> None:
        """Make `cell` the last value of `name`, and add it to the series if it is a number."""
        if len(self.cells) <= NAMES_MAX or name in self.cells:
            self.cells[name] = cell
            if type(cell) is float or (type(cell) is int and abs(cell) < INTEGER_MAX):
                self._add_point(name, step, cell)
            elif type(cell) is str:
                self._skipped.track_text(name, step, cell)

    def _add_point(self, name: str, step: float | None, value: float) -> None:
        """Add `value` to the curve of the metric `name`, at the training step `step` if known."""
        # With `prune.step = "epoch"`, a trial can log a metric several times per epoch.  Keep only
        # the first value, so that pruning compares all trials at the same point of the epoch.
        if self._step_name and (step is None or self._has_point_at_step(name, step)):
            return
        if step is not None:
            self.with_steps.add(name)
            if self._first_rung:
                self._track_for_pruning(name, step, value)
        self.collector.add(name, step, value)

    def _has_point_at_step(self, name: str, step: float) -> bool:
        """Return whether the metric's curve already ends with a value for this training step."""
        return name in self.collector and self.falls.is_repeated_step(name, step)

    def _track_for_pruning(self, name: str, step: float, value: float) -> None:
        """Note the training step at which a metric was logged, so that trials can be compared.

        This tracks the latest step, how often steps have gone back, and the length of an epoch.
        """
        self.latest_step = step
        self.falls.add_step(name, step)
        if name in self.falls.counts and name not in self.before_fall and name in self.collector:
            self.before_fall[name] = self.collector.series()[name]
        if name == "epoch" or name.endswith(("/epoch", ".epoch")):
            self.epoch.add_step(step, value)

    def add_tensorboard_scalar(self, tag: str, step: int, value: float) -> None:
        """Add one value from a TensorBoard file.

        If another tag, such as "epoch", serves as the step counter, the values with the same
        TensorBoard step are combined into a row.
        """
        if self._step_name in {"", "step"}:
            self.add(tag, step, value)
            return
        if step != self._event_step:
            self._event_step, self._event_row = step, {}
        self._event_row[tag] = value
        if self._step_name in self._event_row:
            self.add_row(self._event_row)
            self._event_row = {self._step_name: self._event_row[self._step_name]}

    def add_row(self, row: dict[str, Cell], prefix: str = "") -> None:
        """Add a row's values, with `prefix` before their names.  Pass no empty cells."""
        if not _MISSING.isdisjoint(row.values()):
            # In a numeric column, a word such as "none" means a missing value, so drop it.  In
            # other columns it can be a real value, as in `scheduler=none`.
            row = {
                name: cell
                for name, cell in row.items()
                if cell not in _MISSING or prefix + name not in self.collector
            }
        had_steps = self.has_steps
        axis = step = None
        for name in (self._step_name,) if self._step_name else STEP_NAMES:
            if name in row and (written := _number_or_none(row[name])) is not None:
                axis = name
                step = self._global_step(prefix + name, written, row)
                break
        if self._stopped and had_steps == self.has_steps:
            # Watch for columns that become empty, because pandas writes NaN as an empty cell.
            self._stopped.track_row(row, self.cells)
        elif not prefix:
            # Start tracking at the first row.  Start again at the first row that has a step,
            # because earlier rows hold settings.  A row with a `prefix` comes from a JSON list, not
            # a log.
            self._stopped = _EndedColumnFinder(row)
        for name, cell in row.items():
            if name == axis:
                self.cells[prefix + name] = cell
            else:
                self.add(prefix + name, step, cell)

    def _global_step(self, axis: str, step: float, row: dict[str, Cell]) -> float:
        """Convert the row's `step` to one that keeps rising even if each epoch counts from 0."""
        last_step, last_epoch, offset = self._previous.get(axis, (step, nan, 0))
        written = _number_or_none(row.get("epoch"))
        epoch = last_epoch if written is None else written
        main = self._epoch_rows.get(axis)
        if main and written is None and len(main.keys() & row.keys()) == 1:
            # This row shares only the step column with the training rows (`main`).  Its step might
            # count something else, such as validation batches, so a lower step is no sign of a
            # reset.
            return offset + step
        # If the step goes back as a new epoch begins, the program counts steps per epoch.  Add the
        # finished epoch's steps to `offset`, so that the returned step keeps rising.
        if step < last_step and epoch > last_epoch:
            offset += last_step + 1
        elif self._may_hold_old_rows and step < last_step and step <= self._first[axis]:
            self.clear_values("starts over, so its earlier rows are left out")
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
            name: parse_cell(value) if type(value) is str else _display_cell(value)
            for name, value in _flatten(tree)
            if value is not None and value != ""
        }
        self.add_row(row, prefix)


def parse_json_summary(content: bytes, first_rung: float = 0, step_name: str = "") -> FileMetrics:
    """Parse the metrics in a JSON object, or in a list of objects.  Raises Unusable."""
    try:
        tree = json.loads(content, parse_int=_parse_integer)
    except RecursionError:
        raise Unusable(_TOO_DEEP) from None
    except ValueError as error:
        fault = f"not valid JSON: {error}" if content.strip() else "empty"
        raise Unusable(f"the summary file is {fault}") from None
    numbers = FileMetrics(first_rung=first_rung, step_name=step_name)
    if isinstance(tree, list) and tree and all(isinstance(row, dict) for row in tree):
        for row in tree:
            numbers.add_object(row)
        return numbers
    if not isinstance(tree, dict):
        raise Unusable('the summary file is not a JSON object, such as {"loss": 0.25}')
    values = with_distinct_names(islice(_flatten(tree), NAMES_MAX + 1))
    for name, value in values.items():
        for item in value if isinstance(value, list) else ():
            if isinstance(item, dict):
                numbers.add_object(item, f"{name}.")
            elif type(item) in {int, float}:
                numbers.add(name, None, item)
    cells = {name: _display_cell(value) for name, value in values.items()}
    for name in numbers.collector.series():
        cells.setdefault(f"{name}.last", numbers.cells[name])
    numbers.cells, numbers.has_rows = cells, False
    return numbers


def parse_cell(text: str) -> Cell:
    """Return the number that `text` spells, or else the text."""
    try:
        number = float(text)
    except ValueError:
        return text
    # `float` ignores underscores, so it would turn a date such as 20260314_0915 into a number.
    if "_" in text:
        return text
    if "." in text or not text.lstrip("+-").isdigit():
        return number
    # Keep an id such as 00123456 (a leading zero, and at least 8 digits) as text.  It may be a
    # secret, which could not be found and masked once its leading zeros were lost.
    return text if text[0] == "0" and text[7:] else _parse_integer(text)


def with_distinct_names[Value](pairs: Iterable[tuple[str, Value]]) -> dict[str, Value]:
    """Return the pairs as a dictionary, with apostrophes after a repeated name."""
    values: dict[str, Value] = {}
    for name, value in pairs:
        distinct = name
        while distinct in values:
            distinct += "'"
        values[distinct] = value
    return values


def _parse_integer(text: str) -> int | float:
    """Convert an integer in a JSON file to an int, or to a float if it is huge."""
    # Return a float if the number has more than 300 digits.  Such a huge int could raise
    # OverflowError when it is later converted to a float.
    return float(text) if text[300:] else int(text)


JSON = json.JSONDecoder(parse_int=_parse_integer)


def _number_or_none(cell: Cell) -> float | None:
    """Return a metrics file's value if it is a number below 2**63 in magnitude, or else None."""
    return cell if (type(cell) is int or type(cell) is float) and abs(cell) < 2**63 else None


def _display_cell(value: Cell | list[object]) -> Cell:
    """Return a JSON value as the results table shows it.  A list becomes, say, "[list of 3]"."""
    return f"[list of {len(value)}]" if isinstance(value, list) else value


def _flatten(tree: dict[str, Any], above: str = "", depth: int = 1) -> Iterator[tuple[str, Any]]:
    """Yield the leaves of nested dicts with dotted names, such as ("val.loss", 0.2)."""
    if depth > DEPTH_MAX:
        raise Unusable(_TOO_DEEP)
    for key, value in tree.items():
        name = above + key or '""'
        if isinstance(value, dict):
            yield from _flatten(value, f"{name[:10_000]}.", depth + 1)
        else:
            yield name, value
