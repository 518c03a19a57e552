"""Reads the number of `prune` from a trial's log or summary, with the readers of `results`."""

from collections.abc import Iterable, Iterator
from enum import Enum, auto
from hashlib import sha256
from math import inf
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.logs.journal import output_folder
from cluster_reconciler.actors.logs.scalars import PrintedReader
from cluster_reconciler.actors.numbers.printed import STEP, Scanner
from cluster_reconciler.actors.numbers.series import Series
from cluster_reconciler.actors.records.homes import logs_folder
from cluster_reconciler.actors.records.live import labelled_folders
from cluster_reconciler.actors.records.summary import SummaryReader
from cluster_reconciler.decider.pruning import rung_values
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.origins import Listing
from cluster_reconciler.messages.lifecycle import Lifecycle, Prune
from cluster_reconciler.messages.records import JobRecord, RungValues


class Lack(Enum):
    """Says why a trial has no value at any rung."""

    NUMBER = auto()
    STEP = auto()
    RISING_STEP = auto()
    RUNG = auto()


class Source(Struct, frozen=True):
    """Says where a group's trials report the number of its `prune`."""

    prune: Prune
    lifecycle: Lifecycle
    run_id: int
    in_workdir: bool

    @property
    def patterns(self) -> dict[str, str]:
        """Return the patterns of the number and the step, or {} if a summary has the number."""
        scalars = self.lifecycle.scalars
        if self.prune.number not in scalars:
            return {}
        return {name: scalars[name] for name in (STEP, self.prune.number)}

    def basis(self) -> str:
        """Return a digest of all settings that decide a trial's values at the rungs."""
        prune = self.prune
        parts = prune.minimize, prune.maximize, prune.after, self.patterns or self.lifecycle.summary
        return sha256(ascii(parts).encode()).hexdigest()[:16]


class Curve(Struct, frozen=True):
    """The points of a trial's number."""

    series: Series
    latest_step: float
    """The step that the try has reached.  A printed step may be ahead of the points."""
    since: float = -inf
    """The step from which the points are the latest try's own, if that may continue another."""


def _is_resumed(job: JobRecord) -> bool:
    """Return whether the job has got the checkpoint or the outputs of an earlier execution."""
    return job.is_exempt or bool(job.made_from.checkpoint)


class PrintedTrial:
    """Reads one try's number from the job's log."""

    def __init__(self, source: Source, run_folder: Path | None, homes: Iterable[str]) -> None:
        """`homes` are the folders whose records have the logs of earlier starts."""
        self._source = source
        self._run_folder = run_folder
        self._homes = homes
        self._readers: dict[Path, PrintedReader] = {}

    def read(self, job: JobRecord, _listed: Listing) -> Curve | Lack:
        """Return the curve that the try has printed so far."""
        prune = self._source.prune
        for log in self._logs_of(job):
            if log not in self._readers:
                scanner = Scanner(self._source.patterns, first_rung=prune.after)
                self._readers[log] = PrintedReader(log, scanner)
            reader = self._readers[log]
            printed = reader.read(job.attempt)
            if printed is None:
                continue
            # The log may not know yet that another try has begun.
            is_own = printed.at and job.began_at and printed.at >= job.began_at
            if not (is_own and prune.number in printed.series):
                return Lack.NUMBER
            first_step = reader.scanner.first_step
            if first_step is None:
                return Lack.STEP
            if reader.scanner.starts_over:
                return Lack.RISING_STEP
            may_continue = _is_resumed(job) or first_step != reader.scanner.earliest_step
            since = first_step if may_continue else -inf
            return Curve(printed.series[prune.number], printed.series[STEP].last, since)
        return Lack.NUMBER

    def _logs_of(self, job: JobRecord) -> Iterator[Path]:
        if self._run_folder is not None:
            yield output_folder(self._run_folder, job.node)
        for home in self._homes:
            yield output_folder(Path(logs_folder(home, job.start)), job.ran_as or job.node)


class SummaryTrial:
    """Reads one try's number from the copy of its summary, or in the end from its outputs."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._reader = SummaryReader(source.prune.after)
        self._old_points: set[str] | None = None
        """The points at the first look, if the files may have rows from before this try."""
        self._falls_max = 0
        """How often the step may go back, because an earlier try or run has ended there."""

    def read(self, job: JobRecord, listed: Listing) -> Curve | Lack:
        """Return the curve that the try has written so far."""
        folder = self._folder_of(job, listed)
        if folder is None:
            return Lack.NUMBER
        path = self._source.lifecycle.with_values(job.values).summary
        is_shared = self._source.in_workdir and job.absent_summary != path
        is_later_try = self._may_be_later_try(job)
        may_be_old = is_shared or is_later_try
        summary = self._reader.read(
            folder,
            path,
            job.began_at if is_shared and job.outcome != "started" else None,
            is_growing=job.outcome != "succeeded",
            retried_at=job.began_at if may_be_old else None,
        )
        name = self._source.prune.number
        if name not in summary.series:  # `results` adds the prefix to a name that is taken.
            name = name.removeprefix("summary.")
        series = summary.series.get(name)
        falls = self._reader.falls(name)
        if may_be_old and self._old_points is None:
            self._old_points = {*_points_of(series)} if series else set()
            if series and (is_later_try or job.outcome == "started"):
                self._falls_max = falls + 1  # This try may not have added a point yet.
            if not is_shared:  # Each earlier try explains one fall at most.
                self._falls_max = min(self._falls_max, max(1, job.life - 1))
        if series is None:
            return Lack.NUMBER
        if not self._reader.has_steps(name):
            return Lack.STEP
        if falls > self._falls_max:
            return Lack.RISING_STEP
        if self._old_points is None:
            return Curve(series, series.steps[-1])
        since = _first_step_after(self._old_points, series)
        if since < inf:  # From now on, a step that goes back is this try's own doing.
            self._falls_max = falls
        if is_later_try:
            return Curve(series, series.steps[-1], since)
        # In a workdir, the curve is an earlier run's until it changes.  Its steps then start over.
        if since == inf and job.outcome == "started":
            return Lack.NUMBER
        return Curve(series, series.steps[-1])

    def _may_be_later_try(self, job: JobRecord) -> bool:
        """Return whether the command may have run before.  Unlike a log, a summary cannot tell."""
        first_life = 2 if self._source.lifecycle.setup_key else 1
        return _is_resumed(job) or job.is_retry_in_place or job.life > first_life

    def _folder_of(self, job: JobRecord, listed: Listing) -> str | None:
        home = self._source.lifecycle.outputs_to
        if job.outcome != "started":
            return origins.find(f"{home}/{job.outputs}", job.fetch) if job.outputs else None
        for folder, label in labelled_folders(home, self._source.run_id, job.node, listed):
            is_own = (label.attempt, label.life) == (job.attempt, job.life)
            # An earlier run of the file may have left a copy with the same numbers.
            if is_own and label.written_at and job.began_at and label.written_at >= job.began_at:
                return folder
        return None


def _points_of(series: Series) -> list[str]:
    """Return the points as texts, in which NaN equals itself."""
    return [*map(ascii, zip(series.steps, series.values, strict=True))]


def _first_step_after(old_points: set[str], series: Series) -> float:
    """Return the step that follows the last of the `old_points`, or infinity if none does."""
    since = inf
    for step, point in zip(reversed(series.steps), reversed(_points_of(series)), strict=True):
        if point in old_points:
            break
        since = step
    return since


def values_of(prune: Prune, curve: Curve | Lack, known: RungValues) -> RungValues | Lack:
    """Return the curve's values at the rungs, or why it has none."""
    if isinstance(curve, Lack):
        return curve
    found = rung_values(prune, curve.series.steps, curve.series.values, known, curve.since)
    if found or curve.since > prune.after:  # No setting is at fault if a try began beyond the rung.
        return found
    return Lack.RUNG
