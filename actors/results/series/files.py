"""Reads a summary file again as it grows, and merges the numbers of several files."""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from math import isnan, nan
from typing import BinaryIO

from cluster_reconciler.actors.results.series.formats import (
    MetricsFileParser,
    format_of,
    is_tensorboard_file,
)
from cluster_reconciler.actors.results.series.rows import (
    Cell,
    FileMetrics,
    Unusable,
    parse_json_summary,
)
from cluster_reconciler.actors.results.series.series import Series, SeriesCollector
from cluster_reconciler.executors.support.patterns import lazy_pattern

DOCUMENT_MAX = 5_000_000
"""The most bytes of a JSON document, which must be parsed whole after each change."""

_DIGITS = lazy_pattern(r"[0-9]+")
_REPETITION = lazy_pattern(r"(?<![a-z])(?:k?fold|seed|split|rank)[_=-]?[0-9]+", re.IGNORECASE)
_SAMPLE = 1024


def file_change_signature(about: os.stat_result) -> tuple[int, ...]:
    """Return a file's inode, size and times, which are compared to detect a change."""
    return about.st_ino, about.st_size, about.st_ctime_ns, about.st_mtime_ns


class MetricsFileReader:
    """Reads the metrics in one file, parsing only what was appended since the last read."""

    def __init__(
        self, path: str, *, may_hold_old_rows: bool, first_rung: float = 0, step_name: str = ""
    ) -> None:
        self._path, self._may_hold_old_rows = path, may_hold_old_rows
        self._first_rung = first_rung
        self._step_name = step_name
        self._version: tuple[int, ...] = (0, 0)
        self._log: MetricsFileParser | None = None
        self._sample = b""
        self.numbers = FileMetrics()
        self.faults: tuple[str, ...] = ()

    def read(self, about: os.stat_result, most: int, *, is_growing: bool) -> None:
        """Read the file's new metrics into `numbers`, and any problems into `faults`.

        `about` is the file's `os.stat`.  At most `most` bytes are parsed.  `is_growing` means that
        the job may still be writing.
        """
        version = *file_change_signature(about), is_growing
        if version == self._version:
            return
        inode, size = self._version[:2]
        if about.st_ino != inode or about.st_size <= size or not self._version[-1]:
            self._log = None
        self._version = version
        try:
            with open(os.open(self._path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                self._parse(file, about.st_size, most, is_growing)
        except (OSError, Unusable) as error:
            self._log, self.numbers, self.faults = (
                None,
                FileMetrics(),
                (describe_file_error(error),),
            )

    def _parse(self, file: BinaryIO, size: int, most: int, is_growing: bool) -> None:
        """Parse the open file's metrics, continuing from the last read where possible.

        `most` limits the bytes to parse.  Raises Unusable.
        """
        log = self._log
        # Start over if the parsed part has changed: Lightning rewrites its CSV when it adds a
        # column.
        if log is None or _head_and_tail_bytes(file, log.offset) != self._sample:
            kind = format_of(self._path, file)
            empty = FileMetrics(
                may_hold_old_rows=self._may_hold_old_rows,
                first_rung=self._first_rung,
                step_name=self._step_name,
            )
            log = kind(empty) if kind else None
        self._log = log
        if log:
            log.read(file, size, most, is_growing=is_growing)
            self._sample = _head_and_tail_bytes(file, log.offset)
            self.numbers = log.numbers
            self.faults = (
                log.fault,
                log.accuracy_note(),
                log.numbers.accuracy_note(),
                log.numbers.stopped_columns_note(),
                log.numbers.skipped_cell_note(),
            )
        elif size > min(most, DOCUMENT_MAX):
            raise Unusable(
                f"the summary file exceeds the limit of {min(most, DOCUMENT_MAX) / 1e6:.3g} MB"
            )
        else:
            self.numbers = parse_json_summary(
                os.pread(file.fileno(), size, 0), self._first_rung, self._step_name
            )
            self.faults = self.numbers.stopped_columns_note(), self.numbers.skipped_cell_note()


def _head_and_tail_bytes(file: BinaryIO, end: int) -> bytes:
    """Return the file's first bytes and those just before `end`, to detect a rewrite later."""
    count = min(end, _SAMPLE)
    return os.pread(file.fileno(), count, 0) + os.pread(file.fileno(), count, end - count)


def describe_file_error(error: Exception) -> str:
    """Return why a file cannot be used, as the end of a sentence, such as "is missing"."""
    if isinstance(error, FileNotFoundError | NotADirectoryError):
        return "is missing"
    if isinstance(error, OSError):
        return f"cannot be read: {error.strerror}"
    return f"is ignored: {error}"


def oldest_first(files: Mapping[str, os.stat_result]) -> list[str]:
    """Sort the paths by the numbers and dates in them, or else by the files' times.

    The names are preferred because a copy of the outputs loses the times.
    """

    def pad_digits(path: str) -> str:
        """Pad each number in the path with zeros, so that `version_2` sorts before `version_10`."""
        return _DIGITS.sub(lambda digits: digits[0].zfill(20), path)

    paths = sorted(files, key=pad_digits)
    # Sort TensorBoard files by the creation time that follows "tfevents" in their names.
    if all(map(is_tensorboard_file, paths)):
        paths.sort(key=lambda path: pad_digits(path.rpartition("tfevents")[2]))
    elif len({_DIGITS.sub("0", path) for path in paths}) > 1:
        paths.sort(key=lambda path: files[path].st_mtime_ns)
    return paths


def merge_file_metrics(
    files: Mapping[str, FileMetrics],
) -> tuple[dict[str, Cell], dict[str, Series], str]:
    """Combine the metrics of a job's summary files, which are given oldest first.

    Return each metric's last value, each metric's curve, and a note for the user or "".
    """
    series_in = {path: numbers.collector.series() for path, numbers in files.items()}
    holders: dict[str, list[str]] = {}
    for path, numbers in files.items():
        for name in {**numbers.cells, **series_in[path]}:
            holders.setdefault(name, []).append(path)
    cells, series, note = {}, {}, ""
    for name, all_paths in holders.items():
        for column, paths in _group_files_by_column(name, all_paths).items():
            last = files[paths[-1]]
            if name in last.cells:
                cells[column] = last.cells[name]
            if paths[1:] and not last.has_steps:
                note = f"{name} is in several files, and {paths[-1]} is taken as the latest"
            parts: list[tuple[Series, bool]] = []
            for path in (path for path in paths if name in series_in[path]):
                part, has_steps = series_in[path][name], files[path].has_steps
                if parts and has_steps and part.steps[0] <= parts[0][0].steps[0]:
                    parts, note = [], f"{path} starts {name} over, so earlier files are left out"
                parts.append((part, has_steps))
            if parts:
                series[column] = _join_series(parts, last.collector.first_rung)
    if series and any(map(is_tensorboard_file, files)):
        cells = {"step": max(curve.steps[-1] for curve in series.values()), **cells}
    return cells, series, note


def count_step_resets(files: Mapping[str, FileMetrics], column: str) -> int:
    """Count how often the metric `column` goes back to a lower training step in these files.

    That happens, for example, when each epoch counts its steps from 0.
    """
    names = {name for numbers in files.values() for name in numbers.with_steps}
    for name in filter(column.endswith, names):
        holders = [path for path, numbers in files.items() if name in numbers.collector]
        if paths := _group_files_by_column(name, holders).get(column):
            steps = [files[path].collector.series()[name].steps for path in paths]
            between = sum(later[0] < earlier[-1] for earlier, later in pairwise(steps))
            return between + sum(files[path].falls.counts[name] for path in paths)
    return 0


def _group_files_by_column(name: str, paths: list[str]) -> dict[str, list[str]]:
    """Decide which of the files that report `name` continue each other, and name their columns.

    Paths that differ only in numbered parts, such as `version_0` and `version_1`, are tries of one
    job and share a column.  `train` and `validation`, or `fold0` and `fold1`, get a column each.
    """
    if len(paths) == 1:
        return {name: paths}
    # A folder that begins with the metric's name gets its own column, even if it contains digits.
    # For example, PyTorch's `add_scalars` writes two curves of `acc` to `acc_top1` and `acc_top5`.
    own = name.replace("/", "_") + "_"
    words = {}
    for path in paths:
        parts = os.path.splitext(path)[0].split("/")
        words[path] = [part for part in parts if part.startswith(own) or not _DIGITS.search(part)]
        words[path] += _REPETITION.findall(path)
    shared = set.intersection(*map(set, words.values()))
    columns: dict[str, list[str]] = {}
    for path in paths:
        distinct = [word for word in words[path] if word not in shared]
        columns.setdefault("/".join([*distinct, name]), []).append(path)
    return columns


def _join_series(parts: Sequence[tuple[Series, bool]], first_rung: float) -> Series:
    """Join the series of consecutive files, given as (series, whether its file has steps).

    The points of a file without steps are numbered on from the previous file.
    """
    if len(parts) == 1:
        return parts[0][0]
    collector, following = SeriesCollector(first_rung=first_rung), 0.0
    for part, has_steps in parts:
        offset = 0 if has_steps else int(following)
        for step, value in zip(part.steps, part.values, strict=True):
            collector.add("", offset + step, value)
        following = offset + part.steps[-1] + 1
    whole = collector.series()[""]
    ends = _without_nan(end for part, _ in parts for end in (part.min, part.max))
    return Series(whole.steps, whole.values, whole.last, min(ends), max(ends))


def _without_nan(values: Iterable[float]) -> list[float]:
    """Return the values that are not NaN, or else [NaN], so that the list is never empty."""
    return [value for value in values if not isnan(value)] or [nan]
