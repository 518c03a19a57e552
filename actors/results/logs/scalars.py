"""Reads a job's `scalars` from its stored log.

The reconciler saves its progress beside the log.  Other readers continue from there, so they parse
only the latest lines, and the numbers outlast the lines that rotation deletes.
"""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from zlib import crc32

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.journal import UNREAD, Bookmark, OutputReader
from cluster_reconciler.actors.results.records.logs import SCALARS
from cluster_reconciler.actors.results.records.summary import (
    Summary,
    last_min_max_of,
    series_from_extremes,
)
from cluster_reconciler.actors.results.series.printed import STEP, MetricScanner
from cluster_reconciler.actors.results.series.series import Series
from cluster_reconciler.executors.node.keeper.recent_output import REDRAWN, RENUMBERED
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.messages.records import JobRecord, PrintedNumbers

LOG_GONE = "its log was not kept here, so the present scalars cannot be read"
_LOSS = lazy_pattern(
    rf"{re.escape(RENUMBERED)}|{re.escape(UNREAD)}"
    r"|\[output that was not kept: |\[keeper\] \d+ bytes are left out"
)
"""Matches the notes in a log which say that an unknown number of lines is missing."""


class PrintedMetrics(Struct, frozen=True, gc=False):
    """The metrics that a job has printed."""

    series: dict[str, Series] = {}
    doubts: tuple[str, ...] = ()
    at: datetime | None = None
    """When the latest number arrived."""

    @classmethod
    def from_record(cls, job: JobRecord, *, is_outdated: bool = False) -> PrintedMetrics:
        """Return the numbers in a job's record, as series without points.

        Pass `is_outdated` if the patterns have been edited since.
        """
        saved = job.printed or PrintedNumbers()
        doubts = (LOG_GONE, *saved.doubts) if is_outdated else saved.doubts
        return cls(series_from_extremes(saved.numbers), doubts)

    def for_record(self) -> PrintedNumbers:
        """Return these metrics in the form that a job's record stores, without their curves."""
        return PrintedNumbers(last_min_max_of(self.series), self.doubts)

    def unmatched_note(self, patterns: Mapping[str, str], *, is_over: bool) -> str:
        """Return a note that names the patterns without a number, or "" if there are none."""
        missing = [f'{name} = "{patterns[name]}"' for name in patterns if name not in self.series]
        is_known = missing and LOG_GONE not in self.doubts
        until = "" if is_over else " so far"
        return f"no line matches {', '.join(missing)}{until}" if is_known else ""

    def merge_into_summary(self, summary: Summary, patterns: Mapping[str, str]) -> Summary:
        """Return `summary` with these printed numbers added, and None for unmatched `patterns`.

        If both have a name, the summary's number is renamed to summary.NAME.
        """
        numbers: dict[str, float | None] = dict.fromkeys(patterns)
        for name, series in self.series.items():
            is_count = name == STEP and abs(series.last) < 2**53 and series.last % 1 == 0
            numbers[name] = int(series.last) if is_count else series.last

        def summary_column_name(name: str) -> str:
            """Return a summary metric's name, as `summary.NAME` if a printed metric has it too."""
            return f"summary.{name}" if name in numbers else name

        curves = {name: series for name, series in self.series.items() if name != STEP}
        return replace(
            summary,
            numbers={
                **numbers,
                **{summary_column_name(name): cell for name, cell in summary.numbers.items()},
            },
            series=curves
            | {summary_column_name(name): series for name, series in summary.series.items()},
        )


class _ScanProgress(Struct):
    """How far a job's log has been scanned for metrics, and what was found."""

    scanner: MetricScanner
    former: list[MetricScanner] = []
    """The scanners of the patterns that the job had before they were edited, newest first."""
    bookmark: Bookmark = field(default_factory=Bookmark)
    start: tuple[int, int] = (0, 0)
    """The attempt and the restart on its machine that the scanner has reached."""
    at: datetime | None = None
    success: tuple[int, int] | None = None
    """The latest start that has succeeded.  What follows is a rerun, and no further try."""

    def advance_to_command_start(self, start: tuple[int, int]) -> None:
        """Move on to a later start of the command, given as (attempt, restart number)."""
        if start > self.start:
            if self.start == self.success:
                self.scanner = MetricScanner(self.scanner.patterns)
                self.former = [MetricScanner(old.patterns) for old in self.former]
            self.start, self.at = start, None
            for scanner in self.scanner, *self.former:
                scanner.begin_new_try()

    def scan_new_lines(self, reader: OutputReader, last: tuple[int, int]) -> bool:
        """Scan the log's unread lines for metrics, and return whether anything is new.

        `last` identifies the latest start of the command, as (attempt, restart number).
        """
        has_news = self.start != last
        for line in reader.stream_from_bookmark("", self.bookmark, last[0]):
            has_news = True
            start = line.attempt, line.life
            # Ignore a line from an earlier try.  The last lines from a replaced machine can arrive
            # after the next try has begun to print.
            if start < self.start:
                continue
            self.advance_to_command_start(start)
            text = line.text.removesuffix(REDRAWN)
            for scanner in self.scanner, *self.former:
                if line.missing or _LOSS.match(text):
                    scanner.note_lost_lines()
                elif scanner.scan_line(text, is_unfinished=text != line.text):
                    self.at = line.at
        self.advance_to_command_start(last)
        return has_news


class PrintedMetricsReader:
    """Reads the metrics in a job's log repeatedly, scanning only the new lines each time."""

    def __init__(self, log: Path, scanner: MetricScanner) -> None:
        self._reader = OutputReader(log)
        self._reader.elsewhere[""] = log
        self._progress = _ScanProgress(scanner)

    @property
    def scanner(self) -> MetricScanner:
        """Return the scanner that holds the metrics from all lines read so far."""
        return self._progress.scanner

    def read(self, attempt: int) -> PrintedMetrics | None:
        """Return the metrics that the job printed in its latest try on the machine of `attempt`.

        Return None if that attempt has no log.
        """
        starts = [start for start in self._reader.command_starts("") if start[0] == attempt]
        if not starts:
            return None
        self._progress.scan_new_lines(self._reader, starts[-1])
        return PrintedMetrics(self.scanner.series(), at=self._progress.at)


def read_printed_metrics(
    log: Path,
    patterns: dict[str, str],
    attempt: int,
    *,
    is_over: bool,
    saves: bool = False,
    began_with: dict[str, str] | None = None,
    has_succeeded: bool = False,
) -> PrintedMetrics | None:
    """Find the `patterns` in a job's folder of logs, and return the numbers of its latest try.

    Return None if there is no log.  Only a job that `is_over` may use the log of another `attempt`.
    With `saves`, store the progress for later calls; only the reconciler may do that.

    A pattern that matches nothing falls back on its earlier versions, because the job may run older
    code.  Those come from the stored progress and from `began_with`.
    """
    reader = OutputReader(log)
    reader.elsewhere[""] = log
    starts, saved = reader.command_starts(""), _load_scan_progress(log / SCALARS)
    # Read the log only up to the requested attempt.  Higher attempt numbers may be left over from
    # an earlier run.
    if (attempt, 0) in starts:
        starts = [start for start in starts if start[0] <= attempt]
    elif not is_over:
        return None
    if not starts:
        doubts = [LOG_GONE] if saved and saved.scanner.patterns != patterns else []
        return _collect_metrics(saved, *doubts) if saved else None
    progress = _ScanProgress(MetricScanner(patterns), success=saved.success if saved else None)
    if saved and saved.scanner.patterns == patterns and saved.start <= starts[-1]:
        progress = saved
    else:
        progress.former = _scanners_for_old_patterns(patterns, saved, began_with)
    has_news = progress.scan_new_lines(reader, starts[-1]) or progress is not saved
    if has_succeeded and progress.success != progress.start:
        has_news, progress.success = True, progress.start
    if saves and has_news:
        _save_scan_progress(log / SCALARS, progress)
    return _collect_metrics(progress)


def _scanners_for_old_patterns(
    patterns: dict[str, str], saved: _ScanProgress | None, began_with: dict[str, str] | None
) -> list[MetricScanner]:
    """Return a new scanner for each version that `patterns` had before the user edited them."""
    known = [scanner.patterns for scanner in (saved.scanner, *saved.former)] if saved else []
    versions = [patterns]
    for old in *known, began_with or {}:
        if (version := {name: old.get(name, patterns[name]) for name in patterns}) not in versions:
            versions.append(version)
    return [*map(MetricScanner, versions[1:])]


def _collect_metrics(progress: _ScanProgress, *doubts: str) -> PrintedMetrics:
    """Return the scanned metrics.  Where an edited pattern has no match, use the old one's."""
    present = progress.scanner
    series, notes = present.series(), [*doubts, *present.accuracy_notes()]
    for old in progress.former:
        found = old.series()
        if gained := [name for name in found if name not in series]:
            # Only the old patterns match the metrics in `gained`, so use the old scanner's values.
            same = [name for name in found if old.patterns[name] == present.patterns[name]]
            # If only the old scanner has found the training steps, take the unedited metrics
            # (`same`) from it too, so that they keep their step numbers.
            series |= {name: found[name] for name in gained + same * (STEP in gained)}
            texts = ", ".join(f'{name} = "{old.patterns[name]}"' for name in gained)
            notes += f"only the earlier pattern matches: {texts}", *old.accuracy_notes()
    return PrintedMetrics(series, (*dict.fromkeys(notes),), progress.at)


def _load_scan_progress(path: Path) -> _ScanProgress | None:
    """Read how far a job's log was scanned for metrics.  Return None if missing or damaged."""
    with suppress(OSError, ValueError, msgspec.DecodeError):
        content = path.read_bytes() if path.is_file() else b""
        if content[:4] == crc32(content[4:]).to_bytes(4):
            return msgspec.msgpack.decode(content[4:], type=_ScanProgress)
    return None


def _save_scan_progress(path: Path, progress: _ScanProgress) -> None:
    """Save how far a job's log was scanned, and the metrics found, for other readers."""
    content, new = msgspec.msgpack.encode(progress), path.parent.with_name(".scalars.new")
    # Ignore a failed save, which only makes readers parse more of the log.
    with suppress(OSError):
        new.write_bytes(crc32(content).to_bytes(4) + content)
        os.replace(new, path)
