"""Reads the number of `prune` from a trial's log or summary, with the readers of `results`."""

from collections.abc import Iterable, Iterator
from enum import Enum, auto
from hashlib import sha256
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


class PrintedTrial:
    """Reads one try's number from the job's log."""

    def __init__(self, source: Source, run_folder: Path | None, homes: Iterable[str]) -> None:
        """`homes` are the folders whose records have the logs of earlier starts."""
        self._source = source
        self._run_folder = run_folder
        self._homes = homes
        self._readers: dict[Path, PrintedReader] = {}

    def read(self, job: JobRecord, _listed: Listing) -> Series | Lack:
        """Return the curve that the try has printed so far."""
        prune = self._source.prune
        for log in self._logs_of(job):
            if log not in self._readers:
                scanner = Scanner(self._source.patterns, first_rung=prune.after)
                self._readers[log] = PrintedReader(log, scanner)
            printed = self._readers[log].read(job.attempt)
            if printed is None:
                continue
            # The log may not know yet that another try has begun.
            is_own = printed.at and job.began_at and printed.at >= job.began_at
            scanner = self._readers[log].scanner
            if not (is_own and prune.number in scanner.matched and prune.number in printed.series):
                return Lack.NUMBER
            if STEP not in printed.series:
                return Lack.STEP
            if scanner.starts_over:
                return Lack.RISING_STEP
            return printed.series[prune.number]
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
        self._first_seen: str | None = None

    def read(self, job: JobRecord, listed: Listing) -> Series | Lack:
        """Return the curve that the try has written so far."""
        folder = self._folder_of(job, listed)
        if folder is None:
            return Lack.NUMBER
        path = self._source.lifecycle.with_values(job.values).summary
        is_shared = self._source.in_workdir and job.absent_summary != path
        may_be_old = is_shared or job.is_retry_in_place or bool(job.made_from.checkpoint)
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
        if may_be_old and job.outcome == "started" and not self._has_moved(series):
            return Lack.NUMBER
        if series is None:
            return Lack.NUMBER
        return series if self._reader.has_steps(name) else Lack.STEP

    def _has_moved(self, series: Series | None) -> bool:
        """Return whether the curve has changed since the first look, and so is this try's."""
        end = ascii(series and (series.steps[-1], series.last))  # As text, NaN equals itself.
        self._first_seen = self._first_seen or end
        return end != self._first_seen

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


def values_of(prune: Prune, curve: Series | Lack, known: RungValues) -> RungValues | Lack:
    """Return the curve's values at the rungs, or why it has none."""
    if isinstance(curve, Lack):
        return curve
    return rung_values(prune, curve.steps, curve.values, known) or Lack.RUNG
