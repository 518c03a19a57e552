"""Reads the numbers in the `summary` files that a job has written."""

import os
import stat
from collections.abc import Callable
from datetime import datetime
from itertools import islice
from math import inf, isfinite
from typing import cast

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.series.files import (
    MetricsFileReader,
    count_step_resets,
    describe_file_error,
    file_change_signature,
    merge_file_metrics,
    oldest_first,
)
from cluster_reconciler.actors.results.series.formats import is_tensorboard_file
from cluster_reconciler.actors.results.series.rows import (
    INTEGER_MAX,
    Cell,
    FileMetrics,
    Unusable,
    with_distinct_names,
)
from cluster_reconciler.actors.results.series.series import NAMES_MAX, Series
from cluster_reconciler.executors.support.text import shortened
from cluster_reconciler.messages.lifecycle import has_wildcard
from cluster_reconciler.messages.records import Extremes, JobRecord, StoredNumber
lazy from cluster_reconciler.executors.node.files import paths_matching

Mask = Callable[[str], str]
BYTES_MAX = 20_000_000
"""The most bytes that one read of a job's summary parses."""
FILES_MAX = 200
TEXT_MAX = 200
CLOCK_ERROR_S = 2.0
NOT_FETCHED = "the summary was copied while the job ran, and may lack its last metrics"
SECRET_DIGITS_MIN = 8


class Summary(Struct, frozen=True):
    """The metrics that a job wrote to its `summary` file, or the reason why that file is
    unusable.
    """

    numbers: dict[str, Cell] = {}
    fault: str = ""
    version: object = None
    """Changes whenever one of the files does.  It is None if no file was found."""
    series: dict[str, Series] = {}
    """The history of each metric that has one.  `numbers` has its cell in the table."""


class SummaryReader:
    """Reads one job's summary repeatedly, and parses only what is new.  Calls must not overlap."""

    def __init__(self, first_rung: float = 0, step_name: str = "") -> None:
        """Create a reader that has read nothing yet.

        If the job's trials are pruned, pass `prune.after` as `first_rung` and `prune.step` as
        `step_name`.  The reader then keeps every point at which the trials are compared.
        """
        self._first_rung = first_rung
        self._step_name = step_name
        self._files: dict[str, MetricsFileReader] = {}
        self._numbers: dict[str, FileMetrics] = {}
        self._key: object = None
        self._may_hold_old_rows = False
        self._summary = Summary()

    def read(
        self,
        folder: str,
        pattern: str,
        not_before: datetime | None = None,
        mask: Mask = str,
        *,
        is_growing: bool = False,
        retried_at: datetime | None = None,
        was_absent: bool = False,
    ) -> Summary:
        """Read the metrics from the files that `pattern` matches in a job's outputs `folder`.

        Files older than `not_before` are ignored.  `mask` redacts secrets.  Pass `is_growing`
        unless the job has succeeded, so that a half-written last line is ignored.  `retried_at`
        is when the last try began, if an earlier try may have left files or rows.  Pass
        `was_absent` if no file matched at `not_before`, so that none has rows of an earlier run.
        """
        found, faults = _find_summary_files(folder, pattern)
        version = (
            tuple((name, file_change_signature(about)) for name, about in found.items()) or None
        )
        may_hold_old_rows = bool(retried_at or (not_before and not was_absent))
        key = folder, pattern, not_before, mask, is_growing, retried_at, was_absent, version, faults
        if key != self._key:
            if self._may_hold_old_rows != may_hold_old_rows:
                self._may_hold_old_rows = may_hold_old_rows
                self._files = {}
            summary = self._parse_summary_files(folder, pattern, found, not_before, is_growing)
            is_old = summary.numbers and retried_at and _are_all_files_older(found, retried_at)
            doubt = f"{pattern} was written by an earlier try" if is_old else ""
            fault = "; ".join(filter(None, (*faults[:1], doubt, summary.fault)))
            self._summary = _mask_summary(replace(summary, fault=fault, version=version), mask)
            self._key = key
        return self._summary

    @property
    def has_rows(self) -> bool:
        """Return whether any summary file holds a sequence of rows, rather than one JSON object."""
        return any(file.numbers.has_rows for file in self._files.values())

    def has_steps(self, name: str) -> bool:
        """Return whether the values of the metric `name` come with training step numbers."""
        read = [file.numbers for file in self._files.values()]
        if holders := [numbers for numbers in read if name in numbers.collector]:
            return all(name in numbers.with_steps for numbers in holders)
        # `name` is in no file, so check all files.  This happens for a column name that
        # `merge_file_metrics` built from a metric's name and a file's path.
        return all(numbers.has_steps for numbers in read)

    def step_reset_count(self, name: str) -> int:
        """Count how often the training step of the metric `name` decreases, as after a restart.

        This works only if the reader was created for pruning, with `first_rung`.
        """
        return count_step_resets(self._numbers, name)

    def series_before_step_reset(self, name: str) -> Series | None:
        """Return the values of the metric `name` from before its training step first decreased.

        Return None unless exactly one file contains the metric.
        """
        holders = [numbers for numbers in self._numbers.values() if name in numbers.collector]
        return holders[0].before_fall.get(name) if len(holders) == 1 else None

    def latest_step(self) -> float:
        """Return the last training step in the newest summary file.

        This works only if the reader was created for pruning, with `first_rung`.
        """
        return next((numbers.latest_step for numbers in reversed(self._numbers.values())), -inf)

    def steps_per_epoch(self) -> float | None:
        """Return the number of training steps in the first epoch of the newest summary file.

        This works only if the reader was created for pruning, with `first_rung`.
        """
        return next((numbers.epoch.steps for numbers in reversed(self._numbers.values())), None)

    def _parse_summary_files(
        self,
        folder: str,
        pattern: str,
        found: dict[str, os.stat_result],
        not_before: datetime | None,
        is_growing: bool,
    ) -> Summary:
        """Read and merge the metrics in the files `found`, and describe any problems with them.

        Files that were last written before `not_before` are skipped.  `is_growing` means that the
        job may still be writing.
        """
        names = oldest_first(found)
        faults = []
        if not_before and names:
            earliest = not_before.timestamp() - CLOCK_ERROR_S
            names = [name for name in names if found[name].st_mtime >= earliest]
            if not names:
                faults.append(f"{pattern} is older than the job's last start")
        if len(names) > FILES_MAX:
            names = names[-FILES_MAX:]
            faults.append(f"only the last {FILES_MAX} files of {pattern} were read")
        most = _byte_limit_per_file([found[name].st_size for name in names])
        known = self._files
        self._files = {}
        numbers = {}
        for name in names:
            path = f"{folder}/{name}"
            try:
                _require_regular_file_inside(folder, name, found[name])
            except Unusable as error:
                faults.append(f"{name} {describe_file_error(error)}")
                continue
            file = known.get(path) or MetricsFileReader(
                path,
                may_hold_old_rows=self._may_hold_old_rows,
                first_rung=self._first_rung,
                step_name=self._step_name,
            )
            file.read(found[name], most, is_growing=is_growing)
            self._files[path] = file
            numbers[name] = file.numbers
            faults += (f"{name} {fault}" for fault in file.faults if fault)
        self._numbers = numbers
        cells, series, note = merge_file_metrics(numbers)
        if not (series or faults or is_growing) and self.has_rows:
            note = f"{pattern} has no numbers"
        elif len(cells) > NAMES_MAX:
            note = f"only {NAMES_MAX} names of {pattern} were read"
        if len(faults) > 2:
            faults[2:] = [f"and {len(faults) - 2} more"]
        return Summary(cells, "; ".join(filter(None, (*faults, note))), series=series)


def read_summary(
    folder: str,
    pattern: str,
    not_before: datetime | None = None,
    mask: Mask = str,
    *,
    is_growing: bool = False,
) -> Summary:
    """Read a job's summary once, as `SummaryReader.read` does."""
    return SummaryReader().read(folder, pattern, not_before, mask, is_growing=is_growing)


def is_summary_absent(folder: str, pattern: str) -> bool:
    """Return whether `folder` certainly has no metrics file that matches the `summary` pattern."""
    found, faults = _find_summary_files(folder, pattern)
    return not found and faults in ([f"{pattern} is missing"], [f"{pattern} matches no file"])


def with_summary(job: JobRecord, summary: Summary) -> JobRecord:
    """Return the job's record with the metrics of `summary`: last, min and max, but no curves."""
    extremes = last_min_max_of(summary.series)
    return replace(job, numbers=summary.numbers, extremes=extremes, summary_fault=summary.fault)


def summary_from_record(job: JobRecord) -> Summary:
    """Return the metrics in a job's record.  Each series has only its last, min and max values."""
    return Summary(
        job.numbers, job.summary_fault, version=job.id, series=series_from_extremes(job.extremes)
    )


def last_min_max_of(series: dict[str, Series]) -> Extremes:
    """Return the last, lowest and highest value of each series, in a form that JSON can hold."""

    def to_stored_number(value: float) -> StoredNumber:
        """Return the number in a form that JSON can hold: NaN and infinities become strings."""
        return value if isfinite(value) else cast("StoredNumber", str(value))

    return {
        name: (to_stored_number(s.last), to_stored_number(s.min), to_stored_number(s.max))
        for name, s in series.items()
    }


def series_from_extremes(extremes: Extremes) -> dict[str, Series]:
    """Build a `Series` without data points from each metric's stored last, min and max values."""
    return {
        name: Series((), (), *(float(n) if isinstance(n, str) else n for n in stored))
        for name, stored in extremes.items()
    }


def _find_summary_files(folder: str, pattern: str) -> tuple[dict[str, os.stat_result], list[str]]:
    """Find the metrics files that match `pattern`.  Return their `os.stat` results and errors.

    The paths are relative to `folder`.  A matching folder stands for the TensorBoard files in it.
    """
    names = [pattern.rstrip("/")]
    found: dict[str, os.stat_result] = {}
    faults: list[str] = []

    def note_error(name: str, error: OSError) -> None:
        """Add to `faults` a message that says why the file `name` cannot be read."""
        faults.append(f"{name} {describe_file_error(error)}")

    if has_wildcard(pattern) and not os.path.lexists(f"{folder}/{pattern}"):
        names = paths_matching(folder, pattern, note_error)
    folders = {}
    for name in names:
        try:
            about = os.stat(f"{folder}/{name}")
            if not stat.S_ISDIR(about.st_mode):
                found[name] = about
                continue
            folders[pattern] = about
            if not _resolves_inside_folder(folder, name):
                continue
            for above, _, inner in os.walk(f"{folder}/{name}"):
                for path in (f"{above}/{file}" for file in inner if is_tensorboard_file(file)):
                    found[os.path.relpath(path, folder)] = os.stat(path)
        except OSError as error:
            note_error(name, error)
    if not names:
        faults.append(f"{pattern} matches no file")
    return found or folders, faults


def _are_all_files_older(files: dict[str, os.stat_result], than: datetime) -> bool:
    newest = max(about.st_mtime for about in files.values())
    # Add a second to a whole-second mtime, because some fetches round times down.
    return newest + newest.is_integer() < than.timestamp()


def _resolves_inside_folder(folder: str, name: str) -> bool:
    path = f"{folder}/{name}"
    is_direct = "/" not in name and not os.path.islink(path)
    return is_direct or f"{os.path.realpath(path)}/".startswith(f"{os.path.realpath(folder)}/")


def _require_regular_file_inside(folder: str, name: str, about: os.stat_result) -> None:
    """Raise Unusable if the summary file `name` is not a regular file, or links out of `folder`."""
    if not _resolves_inside_folder(folder, name):
        raise Unusable("the summary file is a link that leads out of its folder")
    if stat.S_ISDIR(about.st_mode):
        raise Unusable(
            "the summary path is not a regular file; set `summary` to a file, or to a folder "
            "that contains TensorBoard event files"
        )
    if not stat.S_ISREG(about.st_mode):
        raise Unusable("the summary file is not a regular file")


def _byte_limit_per_file(sizes: list[int]) -> int:
    """Return how many bytes may be parsed of each file, so that the sum fits into `BYTES_MAX`."""
    left = BYTES_MAX
    for done, size in enumerate(sorted(sizes)):
        if size > (share := left // (len(sizes) - done)):
            return share
        left -= size
    return BYTES_MAX


def _mask_summary(summary: Summary, mask: Mask) -> Summary:
    """Redact the secrets in a summary, and only then shorten its long texts."""

    def mask_cell(cell: Cell) -> Cell:
        """Return one metric's value with any secret hidden, and with a long text shortened."""
        if isinstance(cell, str):
            return _shorten_and_escape(mask(cell))
        if cell is None or abs(cell) < 10 ** (SECRET_DIGITS_MIN - 1):
            return cell
        number = cell if abs(cell) < INTEGER_MAX else float(cell)
        return _mask_secret_number(str(cell).removesuffix(".0"), mask) or number

    written = islice({**summary.numbers, **summary.series}, NAMES_MAX)
    numbers = {}
    series = {}
    for column, name in with_distinct_names(
        (_shorten_and_escape(mask(n)), n) for n in written
    ).items():
        if name in summary.numbers:
            numbers[column] = mask_cell(summary.numbers[name])
        curve = summary.series.get(name)
        if curve and not any(
            isinstance(mask_cell(n), str) for n in (curve.last, curve.min, curve.max)
        ):
            series[column] = curve
    fault = summary.fault and _shorten_and_escape(mask(summary.fault), 3 * TEXT_MAX)
    return replace(summary, numbers=numbers, fault=fault, series=series)


def _mask_secret_number(number: str, mask: Mask) -> str:
    """Return the masked form of a number that is a secret, or else "".

    Only a long whole number counts, and all its digits must match.  A metric such as 1000 or 0.001
    may equal a secret by chance.
    """
    digits = number.removeprefix("-")
    if len(digits) < SECRET_DIGITS_MIN or not digits.isdigit():
        return ""
    masked = mask(number)
    return "" if masked == number or any(map(str.isdigit, masked)) else masked


def _shorten_and_escape(text: str, most: int = TEXT_MAX) -> str:
    """Shorten the text, and escape lone surrogates, which JSON allows but UTF-8 cannot encode."""
    text = shortened(text, most)
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()
