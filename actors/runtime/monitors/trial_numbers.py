"""Reads the metric of `prune` from a trial's log or summary, with the readers of `results`."""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from math import inf
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.journal import node_log_folder
from cluster_reconciler.actors.results.logs.scalars import PrintedMetricsReader
from cluster_reconciler.actors.results.records.homes import logs_folder
from cluster_reconciler.actors.results.records.live import live_summary_copies
from cluster_reconciler.actors.results.records.summary import SummaryReader
from cluster_reconciler.actors.results.series.printed import STEP, MetricScanner
from cluster_reconciler.actors.results.series.series import Series
from cluster_reconciler.decider.pruning import MetricCurve
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.origins import Listing
from cluster_reconciler.messages.lifecycle import Lifecycle, Prune
from cluster_reconciler.messages.records import JobRecord, Obstacle


class MetricSource(Struct, frozen=True):
    """Says where a group's trials report the metric that `prune` compares."""

    prune: Prune
    lifecycle: Lifecycle
    run_id: int
    in_workdir: bool

    @property
    def log_patterns(self) -> dict[str, str]:
        """Return the patterns that find the metric and the training step in a trial's log.

        Return {} if the metric comes from the `summary` file instead.
        """
        scalars = self.lifecycle.scalars
        if self.prune.number not in scalars:
            return {}
        return {STEP: scalars[self.prune.step_name], self.prune.number: scalars[self.prune.number]}

    def settings_digest(self) -> str:
        """Return a hash of the settings that determine which metric values pruning compares."""
        prune = self.prune
        parts = (
            prune.minimize,
            prune.maximize,
            prune.after,
            self.log_patterns or self.lifecycle.summary,
        )
        return sha256(f"{parts!a}{prune.step}".encode()).hexdigest()[:16]


def _is_resumed(job: JobRecord) -> bool:
    """Return whether the job continues from checkpoints or outputs that it produced earlier."""
    return job.is_exempt or bool(job.made_from.checkpoint)


class LogCurveReader:
    """Reads one try's metric from the job's log."""

    def __init__(self, source: MetricSource, run_folder: Path | None, homes: Iterable[str]) -> None:
        """`homes` are the folders whose records have the logs of earlier starts."""
        self._source = source
        self._run_folder = run_folder
        self._homes = homes
        self._readers: dict[Path, PrintedMetricsReader] = {}

    def read(self, job: JobRecord, _listed: Listing) -> MetricCurve | Obstacle:
        """Return the metric's logged values by training step, or why they cannot be read."""
        prune = self._source.prune
        for log in self._log_folders_of(job):
            if log not in self._readers:
                scanner = MetricScanner(
                    self._source.log_patterns, first_rung=prune.after, keeps_first=bool(prune.step)
                )
                self._readers[log] = PrintedMetricsReader(log, scanner)
            reader = self._readers[log]
            printed = reader.read(job.attempt)
            if printed is None:
                continue
            # Accept only metrics that were printed after this try began, because the log's last
            # lines may still be from the previous try.
            is_own = printed.at and job.began_at and printed.at >= job.began_at
            if is_own and reader.scanner.has_step_reset and prune.number not in printed.series:
                return Obstacle.STEP_FELL
            if not (is_own and prune.number in printed.series):
                return Obstacle.NO_METRIC
            first_step = reader.scanner.first_step
            if first_step is None:
                return Obstacle.NO_STEP
            may_continue = _is_resumed(job) or first_step != reader.scanner.earliest_step
            since = first_step if may_continue else -inf
            series, step = printed.series[prune.number], printed.series[STEP].last
            return MetricCurve(
                series.steps, series.values, step, since, reader.scanner.has_step_reset
            )
        return Obstacle.NO_METRIC

    def _log_folders_of(self, job: JobRecord) -> Iterator[Path]:
        """Yield the folders that may hold the job's log: the run's own, then the saved copies."""
        if self._run_folder is not None:
            yield node_log_folder(self._run_folder, job.node)
        for home in self._homes:
            yield node_log_folder(Path(logs_folder(home, job.start)), job.ran_as or job.node)


class SummaryCurveReader:
    """Reads one try's metric from the job's `summary` file.

    While the job runs, this reads the local copy of that file.  Afterwards it reads the outputs.
    """

    def __init__(self, source: MetricSource) -> None:
        self._source = source
        self._reader = SummaryReader(source.prune.after, source.prune.step)
        self._curve = MetricCurve((), (), -inf)
        """The latest curve whose step had not fallen."""
        self._old_points: set[str] | None = None
        """The points at the first read, if the files may have rows from before this try."""
        self._falls_max = 0
        """How often the step may go back, because an earlier try or run has ended there."""

    def read(self, job: JobRecord, listed: Listing) -> MetricCurve | Obstacle:
        """Return the metric's values by training step, or the reason why they cannot be read."""
        folder = self._summary_folder_of(job, listed)
        if folder is None:
            return Obstacle.NO_METRIC
        path = self._source.lifecycle.with_values(job.values).summary
        is_shared = self._source.in_workdir and job.absent_summary != path
        is_later_try = self._may_have_run_before(job)
        may_be_old = is_shared or is_later_try
        summary = self._reader.read(
            folder,
            path,
            job.began_at if is_shared and job.outcome != "started" else None,
            is_growing=job.outcome != "succeeded",
            retried_at=job.began_at if may_be_old else None,
        )
        name = self._source.prune.number
        # Also try the name without "summary.".  The user may have copied the name from `results`,
        # which adds that prefix when two columns have the same name.
        if name not in summary.series:
            name = name.removeprefix("summary.")
        series = summary.series.get(name)
        falls = self._reader.step_reset_count(name)
        if may_be_old and self._old_points is None:
            self._old_points = {*_points_as_strings(series)} if series else set()
            if series and (is_later_try or job.outcome == "started"):
                # Allow the training step to drop once more, such as from 500 back to 0.  All rows
                # so far may be from an earlier try or run, and this try may begin lower.
                self._falls_max = falls + 1
            # If no other run shares the summary, only a retry can reset the training step.  So
            # allow at most one reset for each earlier try.
            if not is_shared:
                self._falls_max = min(self._falls_max, max(1, job.life - 1))
        if series is None:
            is_number = isinstance(summary.numbers.get(name), int | float)
            return Obstacle.NO_STEP if is_number else Obstacle.NO_METRIC
        if not self._reader.has_steps(name):
            return Obstacle.NO_STEP
        if falls > self._falls_max:
            if not may_be_old and (before := self._reader.series_before_step_reset(name)):
                self._curve = replace(self._curve, steps=before.steps, values=before.values)
            return replace(self._curve, has_fallen=True)
        since = -inf
        if self._old_points is not None:
            since = _first_new_step(self._old_points, series)
            # A finite `since` means that this try has written a row.  If the training step drops
            # after that, the restart cannot be the cause, so allow no further drops.
            if since < inf:
                self._falls_max = falls
            elif not is_later_try and job.outcome == "started":
                # Ignore the summary until it gains a row.  It is in a shared `workdir`, so an
                # earlier run may have written all its rows so far.
                return Obstacle.NO_METRIC
        # Suppose that an earlier run left one row, for step 1, and this try also begins at step 1.
        # The old value could be taken for this try's.  Passing `since` below excludes the old row.
        may_hide = bool(self._source.prune.step) and len(self._old_points or ()) == 1
        self._curve = MetricCurve(
            series.steps,
            series.values,
            series.steps[-1],
            since if is_later_try or may_hide else -inf,
            step_of_others=self._reader.latest_step(),
            steps_per_epoch=None if is_later_try else self._reader.steps_per_epoch(),
        )
        return self._curve

    def _may_have_run_before(self, job: JobRecord) -> bool:
        """Return whether the job may have run before, so that its summary may contain old rows."""
        first_life = 2 if self._source.lifecycle.setup_key else 1
        return _is_resumed(job) or job.is_retry_in_place or job.life > first_life

    def _summary_folder_of(self, job: JobRecord, listed: Listing) -> str | None:
        """Return the local folder that holds this try's `summary` file, or None."""
        home = self._source.lifecycle.outputs_to
        if job.outcome != "started":
            return origins.find(f"{home}/{job.outputs}", job.fetch) if job.outputs else None
        for folder, label in live_summary_copies(home, self._source.run_id, job.node, listed):
            is_own = (label.attempt, label.life) == (job.attempt, job.life)
            # Accept only a copy that was written after this try began.  An earlier run may have
            # left a copy with the same attempt and life numbers.
            if is_own and label.written_at and job.began_at and label.written_at >= job.began_at:
                return folder
        return None


def _points_as_strings(series: Series) -> list[str]:
    """Return each (step, value) pair as a string, so that pairs with NaN can compare equal."""
    return [*map(ascii, zip(series.steps, series.values, strict=True))]


def _first_new_step(old_points: set[str], series: Series) -> float:
    """Return the first training step after the last of the `old_points`, or infinity if none."""
    since = inf
    for step, point in zip(
        reversed(series.steps), reversed(_points_as_strings(series)), strict=True
    ):
        if point in old_points:
            break
        since = step
    return since
