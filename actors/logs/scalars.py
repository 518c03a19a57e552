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

from cluster_reconciler.actors.logs.journal import UNREAD, Bookmark, OutputReader
from cluster_reconciler.actors.numbers.printed import STEP, Scanner
from cluster_reconciler.actors.numbers.series import Series
from cluster_reconciler.actors.records.logs import SCALARS
from cluster_reconciler.actors.records.summary import Summary, extremes_of, series_of
from cluster_reconciler.executors.node.keeper.recent_output import REDRAWN, RENUMBERED
from cluster_reconciler.executors.patterns import lazy_pattern
from cluster_reconciler.messages.records import JobRecord, PrintedNumbers

LOG_GONE = "its log was not kept here, so the present scalars cannot be read"
_LOSS = lazy_pattern(
    rf"{re.escape(RENUMBERED)}|{re.escape(UNREAD)}"
    r"|\[output that was not kept: |\[keeper\] \d+ bytes are left out"
)
"""Matches the notes in a log which say that an unknown number of lines is missing."""


class Printed(Struct, frozen=True, gc=False):
    """The numbers that a job has printed."""

    series: dict[str, Series] = {}
    doubts: tuple[str, ...] = ()
    at: datetime | None = None
    """When the latest number arrived."""

    @classmethod
    def from_record(cls, job: JobRecord, *, is_outdated: bool = False) -> "Printed":
        """Return the numbers in a job's record, as series without points.

        Pass `is_outdated` if the patterns have been edited since.
        """
        saved = job.printed or PrintedNumbers()
        doubts = (LOG_GONE, *saved.doubts) if is_outdated else saved.doubts
        return cls(series_of(saved.numbers), doubts)

    def for_record(self) -> PrintedNumbers:
        """Return these numbers without their curves, for the job's record."""
        return PrintedNumbers(extremes_of(self.series), self.doubts)

    def unmatched(self, patterns: Mapping[str, str], *, is_over: bool) -> str:
        """Return a note that names the patterns without a number, or "" if there are none."""
        missing = [f'{name} = "{patterns[name]}"' for name in patterns if name not in self.series]
        is_known = missing and LOG_GONE not in self.doubts
        until = "" if is_over else " so far"
        return f"no line matches {', '.join(missing)}{until}" if is_known else ""

    def added_to(self, summary: Summary, patterns: Mapping[str, str]) -> Summary:
        """Return `summary` with these printed numbers added, and None for unmatched `patterns`.

        If both have a name, the summary's number is renamed to summary.NAME.
        """
        numbers: dict[str, float | None] = dict.fromkeys(patterns)
        for name, series in self.series.items():
            is_count = name == STEP and abs(series.last) < 2**53 and series.last % 1 == 0
            numbers[name] = int(series.last) if is_count else series.last

        def column(name: str) -> str:
            return f"summary.{name}" if name in numbers else name

        curves = {name: series for name, series in self.series.items() if name != STEP}
        return replace(
            summary,
            numbers={**numbers, **{column(name): cell for name, cell in summary.numbers.items()}},
            series=curves | {column(name): series for name, series in summary.series.items()},
        )


class _Progress(Struct):
    scanner: Scanner
    former: list[Scanner] = []
    """The scanners of the patterns that the job had before they were edited, newest first."""
    bookmark: Bookmark = field(default_factory=Bookmark)
    start: tuple[int, int] = (0, 0)
    """The attempt and the restart on its machine that the scanner has reached."""
    at: datetime | None = None
    success: tuple[int, int] | None = None
    """The latest start that has succeeded.  What follows is a rerun, and no further try."""

    def reach(self, start: tuple[int, int]) -> None:
        if start > self.start:
            if self.start == self.success:
                self.scanner = Scanner(self.scanner.patterns)
                self.former = [Scanner(old.patterns) for old in self.former]
            self.start, self.at = start, None
            for scanner in self.scanner, *self.former:
                scanner.restart()

    def read_on(self, reader: OutputReader, last: tuple[int, int]) -> bool:
        """Scan the new lines up to the start `last`, and return whether anything is new."""
        has_news = self.start != last
        for line in reader.after("", self.bookmark, last[0]):
            has_news = True
            start = line.attempt, line.life
            if start < self.start:  # A replaced machine has delivered its last lines late.
                continue
            self.reach(start)
            text = line.text.removesuffix(REDRAWN)
            for scanner in self.scanner, *self.former:
                if line.missing or _LOSS.match(text):
                    scanner.lose_lines()
                elif scanner.take(text, is_unfinished=text != line.text):
                    self.at = line.at
        self.reach(last)
        return has_news


class PrintedReader:
    """Reads a job's numbers again and again, and keeps its progress in memory."""

    def __init__(self, log: Path, scanner: Scanner) -> None:
        self._reader = OutputReader(log)
        self._reader.elsewhere[""] = log
        self._progress = _Progress(scanner)

    @property
    def scanner(self) -> Scanner:
        """Return the scanner, which has taken the lines that were read."""
        return self._progress.scanner

    def read(self, attempt: int) -> Printed | None:
        """Return the numbers of the latest try in `attempt`, or None if that has no log."""
        starts = [start for start in self._reader.starts("") if start[0] == attempt]
        if not starts:
            return None
        self._progress.read_on(self._reader, starts[-1])
        return Printed(self.scanner.series(), at=self._progress.at)


def read_printed(
    log: Path,
    patterns: dict[str, str],
    attempt: int,
    *,
    is_over: bool,
    saves: bool = False,
    began_with: dict[str, str] | None = None,
    has_succeeded: bool = False,
) -> Printed | None:
    """Find the `patterns` in a job's folder of logs, and return the numbers of its latest try.

    Return None if there is no log.  Only a job that `is_over` may use the log of another `attempt`.
    With `saves`, store the progress for later calls; only the reconciler may do that.

    A pattern that matches nothing falls back on its earlier versions, because the job may run older
    code.  Those come from the stored progress and from `began_with`.
    """
    reader = OutputReader(log)
    reader.elsewhere[""] = log
    starts, saved = reader.starts(""), _load(log / SCALARS)
    if (attempt, 0) in starts:  # A log from an earlier run may have higher attempts.
        starts = [start for start in starts if start[0] <= attempt]
    elif not is_over:
        return None
    if not starts:
        doubts = [LOG_GONE] if saved and saved.scanner.patterns != patterns else []
        return _printed(saved, *doubts) if saved else None
    progress = _Progress(Scanner(patterns), success=saved.success if saved else None)
    if saved and saved.scanner.patterns == patterns and saved.start <= starts[-1]:
        progress = saved
    else:
        progress.former = _former(patterns, saved, began_with)
    has_news = progress.read_on(reader, starts[-1]) or progress is not saved
    if has_succeeded and progress.success != progress.start:
        has_news, progress.success = True, progress.start
    if saves and has_news:
        _save(log / SCALARS, progress)
    return _printed(progress)


def _former(
    patterns: dict[str, str], saved: _Progress | None, began_with: dict[str, str] | None
) -> list[Scanner]:
    """Return a new scanner for each earlier version of `patterns` in which a pattern differs."""
    known = [scanner.patterns for scanner in (saved.scanner, *saved.former)] if saved else []
    versions = [patterns]
    for old in *known, began_with or {}:
        if (version := {name: old.get(name, patterns[name]) for name in patterns}) not in versions:
            versions.append(version)
    return [*map(Scanner, versions[1:])]


def _printed(progress: _Progress, *doubts: str) -> Printed:
    present = progress.scanner
    series, notes = present.series(), [*doubts, *present.doubts()]
    for old in progress.former:
        found = old.series()
        if gained := [name for name in found if name not in series]:
            # An unedited pattern needs the steps that only the earlier version finds.
            same = [name for name in found if old.patterns[name] == present.patterns[name]]
            series |= {name: found[name] for name in gained + same * (STEP in gained)}
            texts = ", ".join(f'{name} = "{old.patterns[name]}"' for name in gained)
            notes += f"only the earlier pattern matches: {texts}", *old.doubts()
    return Printed(series, (*dict.fromkeys(notes),), progress.at)


def _load(path: Path) -> _Progress | None:
    with suppress(OSError, ValueError, msgspec.DecodeError):
        content = path.read_bytes() if path.is_file() else b""
        if content[:4] == crc32(content[4:]).to_bytes(4):
            return msgspec.msgpack.decode(content[4:], type=_Progress)
    return None


def _save(path: Path, progress: _Progress) -> None:
    content, new = msgspec.msgpack.encode(progress), path.parent.with_name(".scalars.new")
    with suppress(OSError):  # Readers then parse more of the log.
        new.write_bytes(crc32(content).to_bytes(4) + content)
        os.replace(new, path)
