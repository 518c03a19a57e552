"""The table that `results` prints and the dashboard shows."""

import re
from collections import Counter
from collections.abc import Container, Sequence
from fnmatch import fnmatchcase
from math import hypot, isfinite, nan, sqrt

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.jobs import relative_if_under_cwd
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.lifecycle import Pruned

Cell = str | bool | int | float | None
Row = dict[str, Cell]

EXPERIMENT = ("run", "date", "commit")
"""The columns in front of `node` in the table of all runs."""
SUPERSEDED = "superseded"
"""In the table of all runs, the state of a job whose task its own run has repeated or dropped."""
DEVIATION = ".std"
"""The suffix of a column with the standard deviation that belongs to a mean."""
NUMBERS_MAX = 200
"""The most columns of metrics that a table has, besides those that were asked for."""
TOO_MANY = f"metrics beyond the first {NUMBERS_MAX} are shown only on request"

_NUMBER = lazy_pattern(r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
"""Matches a cell of the results table that is a number, such as `-1.5e3`.  `assets/settings.js`
uses the same rule.
"""
_NON_FINITE_NAMES = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}


class ResultTable(Struct, frozen=True, tag_field="type", tag="results"):
    """A table of results, with a row for each job.  Programs rely on it: fields may be added, but
    not renamed or removed.
    """

    name: str
    columns: tuple[str, ...]
    """The column names: `node`, the `settings`, `state`, `duration`, `cost`, the `numbers`, `note`
    and `folder`.  The table of all runs begins with `run`, `date` and `commit`.
    """
    settings: tuple[str, ...]
    """The names of the columns that hold the jobs' `matrix` parameters.  Their cells are strings.
    """
    numbers: tuple[str, ...]
    """The names of the columns that hold metrics read from the jobs' summary files."""
    rows: tuple[Row, ...]
    """The rows, each with every column.  A missing or unknown value is None."""
    warnings: tuple[str, ...] = ()
    """The reasons why the rows may be out of date."""
    stale: tuple[str, ...] = ()
    """The names of the jobs whose results are stale, as RUN/NODE in the table of all runs."""
    age: str | None = None
    """The name of the column with the seconds since unfinished jobs reported their metrics.  It
    comes before `note`, and exists only while there are such numbers.
    """
    mixed_software: tuple[str, ...] = ()
    """A line for each group whose successful rows were made with different software."""
    provider: str | None = None
    """The name of the column with each job's provider.  It follows `state`, and exists only if a
    job lists providers.
    """
    spent: dict[str, float] = {}
    """The US dollars that the run has spent at each provider, if a job lists providers."""
    folder: str | None = None
    """The name of the column with the absolute path at which each job's outputs are now.  Its cell
    is None if they are gone or not yet fetched, and in a row of means.
    """
    moved: dict[str, str] = {}
    """The folders that later results have moved to `earlier/`, by job name as in `stale`."""
    pruned: dict[str, Pruned] = {}
    """Why each pruned trial was stopped, by job name as in `stale`.  Its `state` is "cancelled"."""
    pruning: tuple[str, ...] = ()
    """Lines that say how many trials of each group were pruned, or why none was."""
    pruned_means: tuple[int, ...] = ()
    """The indexes of the rows whose means lack pruned trials, and so look better than they are."""

    @property
    def _columns_before_node(self) -> tuple[str, ...]:
        """The columns left of `node`, which describe each job's run in `results --all`."""
        return self.columns[: self.columns.index("node")]

    def sorted_by(self, *columns: str, descending: bool = False) -> ResultTable:
        """Return the table sorted by these columns, with later columns breaking ties.

        In either direction, numbers come first, then texts, then NaN and infinities, then empty
        cells.  A metric's mean that lacks pruned trials follows the complete means.  Unknown
        columns are ignored.
        """
        partial = {*self.pruned_means}
        order = [*range(len(self.rows))]
        for column in (name for name in reversed(columns) if name in self.columns):
            # To sort by node name, use the original row order.  It has trial-2 before trial-10,
            # which sorting the names as strings would reverse.
            if column == "node":
                order.sort(reverse=descending)
                continue
            ranks = [_sort_key(row[column]) for row in self.rows]
            order.sort(key=ranks.__getitem__, reverse=descending)
            if column in self.numbers:
                order.sort(key=partial.__contains__)
            order.sort(key=[kind for kind, _ in ranks].__getitem__)
        places = tuple(place for place, index in enumerate(order) if index in partial)
        return replace(self, rows=tuple(self.rows[index] for index in order), pruned_means=places)

    def mean_over(self, *settings: str, deviations: Sequence[str] = ()) -> ResultTable:
        """Return a table that averages the results over the named matrix variables.

        A merged row has the means of the successful jobs.  Its `node` names the group, and its
        `state` says how many jobs succeeded, and how many were pruned.  Runs stay apart, unless
        `run` is among the settings.
        Each number that matches a glob in `deviations` is followed by its sample standard
        deviation NAME.std, unless the table has such a column already.
        """
        others = tuple(name for name in self.settings if name not in settings)
        apart = (*(name for name in self._columns_before_node[:1] if name not in settings), *others)
        spreads = self._deviation_columns(deviations)
        columns: list[str] = []
        for name in (name for name in self.columns if name not in settings):
            columns += (name, name + DEVIATION) if name + DEVIATION in spreads else (name,)
        alike = self._rows_alike_in(apart)
        stale, metrics = set(self.stale), set(self.numbers)
        rows = (
            _averaged_cells(_succeeded(jobs), columns, metrics, spreads)
            | self._labels_of_mean(jobs, apart, has_folder=self.folder in columns)
            | {"state": self._state_of_mean(jobs), "note": self._note_on_mean(jobs, stale)}
            for jobs in alike
        )
        return replace(
            self,
            columns=tuple(columns),
            settings=others,
            numbers=tuple(name for name in columns if name in metrics or name in spreads),
            rows=tuple(rows),
            moved={},
            pruned={},
            pruned_means=tuple(at for at, jobs in enumerate(alike) if self._count_pruned(jobs)),
        )

    def _rows_alike_in(self, columns: Sequence[str]) -> list[list[Row]]:
        """Collect the rows of each group that agree in these columns, without superseded ones."""
        alike: dict[tuple[Cell, ...], list[Row]] = {}
        for row in (row for row in self.rows if row["state"] != SUPERSEDED):
            key = group_of(str(row["node"])), *(row[name] for name in columns)
            alike.setdefault(key, []).append(row)
        return [*alike.values()]

    def _labels_of_mean(self, jobs: list[Row], apart: Sequence[str], *, has_folder: bool) -> Row:
        """Return the cells that say which jobs a mean is about, even if none has succeeded."""
        labels: Row = {"node": group_of(str(jobs[0]["node"]))}
        labels |= {name: jobs[0][name] for name in apart}
        if self._columns_before_node:
            labels["date"] = max(str(job["date"]) for job in jobs)
        if self.folder and has_folder:
            labels[self.folder] = None
        return labels

    def _state_of_mean(self, jobs: list[Row]) -> str:
        """Return a text such as "2 of 4 succeeded, 1 pruned"."""
        state = f"{len(_succeeded(jobs))} of {len(jobs)} succeeded"
        return f"{state}, {count} pruned" if (count := self._count_pruned(jobs)) else state

    def _note_on_mean(self, jobs: list[Row], stale: Container[str]) -> str | None:
        """Join the successful jobs' notes, and say if their mean is partly stale or incomplete."""
        done = _succeeded(jobs)
        notes = [*dict.fromkeys(str(job["note"]) for job in done if job["note"])]
        if 0 < (old := sum(job_name(job) in stale for job in done)) < len(done):
            notes.insert(0, f"mixed mean of {old} stale and {len(done) - old} current")
        return "; ".join([*notes, *_incomplete_mean_notes(done, self.numbers)]) or None

    def _count_pruned(self, jobs: list[Row]) -> int:
        return sum(job_name(job) in self.pruned for job in jobs)

    def _deviation_columns(self, patterns: Sequence[str]) -> set[str]:
        """Return the names of the standard deviation columns to add to a table of averages.

        The globs in `patterns` select the metrics that get such a column.
        """
        names = {name for pattern in patterns for name in self.matching(pattern)}
        measured = {*self.numbers, *{"duration", "cost"}.intersection(patterns)}
        return {name + DEVIATION for name in names & measured}.difference(self.columns)

    def matching(self, pattern: str) -> list[str]:
        """Return the column names that match the glob `pattern`.

        If a column is literally named `pattern`, return only that name.  No glob matches `folder`.
        """
        if pattern in self.columns:
            return [pattern]
        return [name for name in self.columns if name != self.folder and fnmatchcase(name, pattern)]

    def narrowed(self, *patterns: str) -> ResultTable:
        """Return a copy of the table with only the columns whose names match the glob `patterns`.

        The columns `node`, `state`, `age` and `note`, and those of the matrix, are always kept.
        """
        age = [self.age] if self.age else []
        chosen = (name for pattern in patterns for name in self.matching(pattern) if name != "note")
        columns = (
            *dict.fromkeys(
                (*self._columns_before_node, "node", *self.settings, "state", *chosen, *age)
            ),
            "note",
        )
        numbers = tuple(name for name in columns if name in self.numbers)
        rows = tuple({name: row[name] for name in columns} for row in self.rows)
        provider = self.provider if self.provider in columns else None
        folder = self.folder if self.folder in columns else None
        return replace(
            self, columns=columns, numbers=numbers, rows=rows, provider=provider, folder=folder
        )

    def with_moves_as_notes(self) -> ResultTable:
        """Return a copy for display, without the column of output folders.

        A job whose output folder has moved gets the note "moved to PATH" instead.  If the user has
        explicitly selected the folder column, the table is returned unchanged.
        """
        if self.folder in self.columns[:-1]:
            return self
        # A job that its own run has repeated has several rows, but only one entry in `moved`.
        row_counts = Counter(map(job_name, self.rows))

        def add_move_note(row: Row) -> Row:
            """Return the row without its folder column, with a note if its outputs have moved."""
            row = row.copy()
            own = row.pop(self.folder) if self.folder else None
            folder = self.moved.get(job_name(row))
            if folder and (own == folder if self.folder else row_counts[job_name(row)] == 1):
                notes = f"moved to {relative_if_under_cwd(folder)}", row["note"]
                row["note"] = "; ".join(str(note) for note in notes if note)
            return row

        columns = tuple(name for name in self.columns if name != self.folder)
        return replace(
            self, columns=columns, rows=tuple(map(add_move_note, self.rows)), folder=None
        )

    def with_pruned_as_state(self) -> ResultTable:
        """Return a copy for display, in which pruned trials have "pruned" in the `state` column."""
        if not self.pruned:
            return self
        rows = ({**r, "state": "pruned"} if job_name(r) in self.pruned else r for r in self.rows)
        return replace(self, rows=tuple(rows))

    def without_nan(self) -> ResultTable:
        """Return the table with NaN and infinities as strings, because JSON has no such numbers."""
        rows = ({name: non_finite_as_text(cell) for name, cell in row.items()} for row in self.rows)
        return replace(self, rows=tuple(rows))


def job_name(row: Row) -> str:
    """Name the job in a row of the `results` table: NODE, or RUN/NODE for `results --all`."""
    return f"{row['run']}/{row['node']}" if next(iter(row)) == "run" else str(row["node"])


def non_finite_as_text(cell: Cell) -> Cell:
    """Return a non-finite float as the string "NaN", "Infinity" or "-Infinity", and any other value
    unchanged.
    """
    return _NON_FINITE_NAMES[str(cell)] if type(cell) is float and not isfinite(cell) else cell


def is_number(text: str) -> bool:
    """Return whether the text looks like a number, such as "1e-3"."""
    return _NUMBER.fullmatch(text) is not None


def equals_setting(setting: str, cell: Cell) -> bool:
    """Return whether a cell of the results table equals `setting`, the value of a matrix variable.

    A float cell is compared as a number, so 0.001 equals "1e-3".
    """
    return setting == str(cell) or (type(cell) is float and _sort_key(setting) == (0, cell))


def _succeeded(jobs: list[Row]) -> list[Row]:
    return [job for job in jobs if job["state"] == "succeeded"]


def _averaged_cells(
    jobs: list[Row], columns: Sequence[str], metrics: Container[str], spreads: Container[str]
) -> Row:
    """Return the jobs' mean in each column, or their standard deviation in one of `spreads`."""
    return {
        name: _standard_deviation([job[name.removesuffix(DEVIATION)] for job in jobs])
        if name in spreads
        else _mean_or_common_value([job[name] for job in jobs], name in metrics)
        for name in columns
    }


def _incomplete_mean_notes(rows: list[Row], columns: tuple[str, ...]) -> list[str]:
    """Return notes such as "mean of only 2 for loss", for columns that some averaged rows lack."""
    names: dict[int, list[str]] = {}
    for name in columns:
        if 0 < (count := sum(row[name] is not None for row in rows)) < len(rows):
            names.setdefault(count, []).append(name)
    return [
        f"mean of only {count} for {join_first_few(names[count], 3)}" for count in sorted(names)
    ]


def _mean_or_common_value(cells: list[Cell], is_metric: bool) -> Cell:
    """Combine several table cells into one by averaging them, ignoring empty cells.

    Text cannot be averaged, so `["a", "a"]` gives "a", and `["a", "b"]` gives None.  In the
    column of a metric, a text such as "0.3" counts as a number.
    """
    given = [cell for cell in cells if cell is not None]
    if len({*given}) < 2:
        return given[0] if given else None
    numbers = [
        float(cell)
        for cell in given
        if type(cell) in {int, float} or (is_metric and is_number(str(cell)))
    ]
    return sum(numbers) / len(numbers) if len(numbers) == len(given) else None


def _standard_deviation(cells: list[Cell]) -> float | None:
    """Return the sample standard deviation of the cells that are not empty.

    Return None if there are fewer than two, or if one of them is no number.
    """
    given = [cell for cell in cells if cell is not None]
    numbers = [float(cell) for cell in given if type(cell) is float or is_number(str(cell))]
    if len(given) < 2 or len(numbers) < len(given):
        return None
    if not all(map(isfinite, numbers)):
        return nan
    # Subtract the first number, so that equal numbers give a deviation of exactly 0.
    offsets = [number - numbers[0] for number in numbers]
    mean = sum(offsets) / len(offsets)
    return hypot(*(offset - mean for offset in offsets)) / sqrt(len(offsets) - 1)


def _sort_key(cell: Cell) -> tuple[int, float | str]:
    """Return a key that sorts numbers first, then texts, non-finite numbers, and empty cells."""
    if cell is None:
        return 3, 0
    if isinstance(cell, str) and not is_number(cell):
        return 1, cell
    number = float(cell) if isinstance(cell, str) else cell
    return (0, number) if isfinite(number) else (2, 0)
