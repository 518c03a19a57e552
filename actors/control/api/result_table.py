"""The table that `results` prints and the dashboard shows."""

import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import starmap
from math import hypot, isfinite, nan, sqrt

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.jobs import short_path
from cluster_reconciler.executors.patterns import lazy_pattern
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.lifecycle import Pruned

Cell = str | bool | int | float | None

EXPERIMENT = ("run", "date", "commit")
"""The columns in front of `node` in the table of all runs."""
SUPERSEDED = "superseded"
"""In the table of all runs, the state of a job whose task its own run has repeated or dropped."""
DEVIATION = ".std"
"""The suffix of a column with the standard deviation that belongs to a mean."""
NUMBERS_MAX = 200
"""The most columns of metrics that a table has, besides those that were asked for."""
TOO_MANY = f"numbers beyond the first {NUMBERS_MAX} are shown only on request"

_NUMBER = lazy_pattern(r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?", re.ASCII)
"""Matches a cell of the results table that is a number, such as `-1.5e3`.  `assets/settings.js`
uses the same rule.
"""
_WORDS = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}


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
    rows: tuple[dict[str, Cell], ...]
    """The rows, each with every column.  A missing or unknown value is None."""
    warnings: tuple[str, ...] = ()
    """The reasons why the rows may be out of date."""
    stale: tuple[str, ...] = ()
    """The names of the jobs whose results are stale, as RUN/NODE in the table of all runs."""
    age: str | None = None
    """The name of the column with the seconds since unfinished jobs reported their numbers.  It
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

    @property
    def _leading(self) -> tuple[str, ...]:
        return self.columns[: self.columns.index("node")]

    def sorted_by(self, *columns: str, descending: bool = False) -> "ResultTable":
        """Return the table sorted by these columns, with later columns breaking ties.

        In either direction, numbers come first, then texts, then NaN and infinities, then empty
        cells.  Unknown columns are ignored.
        """
        order = [*range(len(self.rows))]
        for column in (name for name in reversed(columns) if name in self.columns):
            if column == "node":  # Keep the natural order: trial-2 before trial-10.
                order.sort(reverse=descending)
                continue
            ranks = [_rank(row[column]) for row in self.rows]
            order.sort(key=ranks.__getitem__, reverse=descending)
            order.sort(key=[kind for kind, _ in ranks].__getitem__)
        return replace(self, rows=tuple(self.rows[index] for index in order))

    def mean_over(self, *settings: str, deviations: Sequence[str] = ()) -> "ResultTable":
        """Return a table that averages the results over the named matrix variables.

        A merged row has the means of the successful jobs.  Its `node` names the group, and its
        `state` says how many jobs succeeded, and how many were pruned.  Runs stay apart, unless
        `run` is among the settings.
        Each number that matches a glob in `deviations` is followed by its sample standard
        deviation NAME.std, unless the table has such a column already.
        """
        others = tuple(name for name in self.settings if name not in settings)
        spreads = self._deviation_columns(deviations)
        sources: dict[str, str] = {}
        for name in (name for name in self.columns if name not in settings):
            sources[name] = name
            if name + DEVIATION in spreads:
                sources[name + DEVIATION] = name
        columns = tuple(sources)
        stale, metrics = set(self.stale), set(self.numbers)
        alike: dict[tuple[Cell, ...], list[dict[str, Cell]]] = {}
        apart = (*(name for name in self._leading[:1] if name not in settings), *others)
        for row in (row for row in self.rows if row["state"] != SUPERSEDED):
            key = group_of(str(row["node"])), *(row[name] for name in apart)
            alike.setdefault(key, []).append(row)

        def merged(key: tuple[Cell, ...], rows: list[dict[str, Cell]]) -> dict[str, Cell]:
            done = [row for row in rows if row["state"] == "succeeded"]
            notes = [*dict.fromkeys(str(row["note"]) for row in done if row["note"])]
            if 0 < (old := sum(job_name(row) in stale for row in done)) < len(done):
                notes.insert(0, f"mixed mean of {old} stale and {len(done) - old} current")
            notes += _partial_means(done, self.numbers)
            combined: dict[str, Cell] = {}
            for name, source in sources.items():
                cells = [row[source] for row in done]
                combined[name] = (
                    _deviation(cells) if name in spreads else _mean(cells, name in metrics)
                )
            return {
                **combined,
                **dict(zip(("node", *apart), key, strict=True)),
                **({"date": max(str(row["date"]) for row in rows)} if self._leading else {}),
                "state": f"{len(done)} of {len(rows)} succeeded{self._pruned_among(rows)}",
                "note": "; ".join(notes) or None,
                **({self.folder: None} if self.folder in columns else {}),
            }

        rows = tuple(starmap(merged, alike.items()))
        numbers = tuple(name for name in columns if name in metrics or name in spreads)
        table = replace(self, columns=columns, settings=others, numbers=numbers, rows=rows)
        return replace(table, moved={}, pruned={})

    def _pruned_among(self, rows: Sequence[dict[str, Cell]]) -> str:
        count = sum(job_name(row) in self.pruned for row in rows)
        return f", {count} pruned" if count else ""

    def _deviation_columns(self, patterns: Sequence[str]) -> set[str]:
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

    def narrowed(self, *patterns: str) -> "ResultTable":
        """Return a copy of the table with only the columns whose names match the glob `patterns`.

        The columns `node`, `state`, `age` and `note`, and those of the matrix, are always kept.
        """
        age = [self.age] if self.age else []
        chosen = (name for pattern in patterns for name in self.matching(pattern) if name != "note")
        columns = (
            *dict.fromkeys((*self._leading, "node", *self.settings, "state", *chosen, *age)),
            "note",
        )
        numbers = tuple(name for name in columns if name in self.numbers)
        rows = tuple({name: row[name] for name in columns} for row in self.rows)
        provider = self.provider if self.provider in columns else None
        folder = self.folder if self.folder in columns else None
        return replace(
            self, columns=columns, numbers=numbers, rows=rows, provider=provider, folder=folder
        )

    def with_moves_as_notes(self) -> "ResultTable":
        """Return the table for people, which names only the folders that have moved, in `note`.

        A table whose `folder` was chosen by name, and so comes before `note`, stays as it is.
        """
        if self.folder in self.columns[:-1]:
            return self

        def noted(row: dict[str, Cell]) -> dict[str, Cell]:
            row = row.copy()
            if self.folder:
                del row[self.folder]
            if folder := self.moved.get(job_name(row)):
                notes = f"moved to {short_path(folder)}", row["note"]
                row["note"] = "; ".join(str(note) for note in notes if note)
            return row

        columns = tuple(name for name in self.columns if name != self.folder)
        return replace(self, columns=columns, rows=tuple(map(noted, self.rows)), folder=None)

    def with_pruned_as_state(self) -> "ResultTable":
        """Return the table for people, in which the `state` of a pruned trial is "pruned"."""
        if not self.pruned:
            return self
        rows = ({**r, "state": "pruned"} if job_name(r) in self.pruned else r for r in self.rows)
        return replace(self, rows=tuple(rows))

    def without_nan(self) -> "ResultTable":
        """Return the table with NaN and infinities as strings, because JSON has no such numbers."""
        rows = ({name: spelled(cell) for name, cell in row.items()} for row in self.rows)
        return replace(self, rows=tuple(rows))


def job_name(row: dict[str, Cell]) -> str:
    """Name the job in a row of the `results` table: NODE, or RUN/NODE for `results --all`."""
    return f"{row['run']}/{row['node']}" if next(iter(row)) == "run" else str(row["node"])


def spelled(cell: Cell) -> Cell:
    """Return a non-finite float as the string "NaN", "Infinity" or "-Infinity", and any other value
    unchanged.
    """
    return _WORDS[str(cell)] if type(cell) is float and not isfinite(cell) else cell


def is_number(text: str) -> bool:
    """Return whether the text looks like a number, such as "1e-3"."""
    return _NUMBER.fullmatch(text) is not None


def is_same(setting: str, cell: Cell) -> bool:
    """Return whether a cell of the results table equals `setting`, the value of a matrix variable.

    A float cell is compared as a number, so 0.001 equals "1e-3".
    """
    return setting == str(cell) or (type(cell) is float and _rank(setting) == (0, cell))


def _partial_means(rows: list[dict[str, Cell]], columns: tuple[str, ...]) -> list[str]:
    """Return notes that name the columns in which only some of the rows have a value."""
    names: dict[int, list[str]] = {}
    for name in columns:
        if 0 < (count := sum(row[name] is not None for row in rows)) < len(rows):
            names.setdefault(count, []).append(name)
    return [f"mean of only {count} for {some(names[count], 3)}" for count in sorted(names)]


def _mean(cells: list[Cell], is_metric: bool) -> Cell:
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


def _deviation(cells: list[Cell]) -> float | None:
    """Return the sample standard deviation of the cells that are not empty.

    Return None if there are fewer than two, or if one of them is no number.
    """
    given = [cell for cell in cells if cell is not None]
    numbers = [float(cell) for cell in given if type(cell) is float or is_number(str(cell))]
    if len(given) < 2 or len(numbers) < len(given):
        return None
    if not all(map(isfinite, numbers)):
        return nan
    offsets = [number - numbers[0] for number in numbers]  # Equal numbers then give exactly 0.
    mean = sum(offsets) / len(offsets)
    return hypot(*(offset - mean for offset in offsets)) / sqrt(len(offsets) - 1)


def _rank(cell: Cell) -> tuple[int, float | str]:
    if cell is None:
        return 3, 0
    if isinstance(cell, str) and not is_number(cell):
        return 1, cell
    number = float(cell) if isinstance(cell, str) else cell
    return (0, number) if isfinite(number) else (2, 0)
