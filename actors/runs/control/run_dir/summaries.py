"""Builds the table of `results` and the curves from a run's status, summary files and logs.

A summary is ignored, with a note, if it is not a regular file inside the fetched folder, or if it
comes from a `workdir` and is older than the job's last start.  A number that only repeats its
setting in every row gets no column.
"""

import time
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from fnmatch import fnmatchcase
from functools import cache
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.reports.staleness import GONE, UNCHECKED
from cluster_reconciler.actors.results.logs.journal import node_log_folder
from cluster_reconciler.actors.results.logs.scalars import PrintedMetrics, read_printed_metrics
from cluster_reconciler.actors.results.records.live import find_live_summary_files
from cluster_reconciler.actors.results.records.summary import (
    NOT_FETCHED,
    SECRET_DIGITS_MIN,
    Summary,
    SummaryReader,
    summary_from_record,
)
from cluster_reconciler.actors.results.series.rows import STEP_NAMES
from cluster_reconciler.actors.results.series.series import Series
from cluster_reconciler.actors.runs.control.api.job_series import JobSeries
from cluster_reconciler.actors.runs.control.api.jobs import (
    job_nodes,
    may_share_outputs_folder,
    uses_provider_lists,
)
from cluster_reconciler.actors.runs.control.api.reports import GroupView, NodeView, RunStatus
from cluster_reconciler.actors.runs.control.api.result_table import (
    NUMBERS_MAX,
    TOO_MANY,
    Cell,
    ResultTable,
    equals_setting,
    job_name,
)
from cluster_reconciler.actors.runs.control.api.stale_jobs import result_notes, stale_summary_lines
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.judged import StatusWithStaleness
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import (
    current_outputs_folder,
    is_in_earlier_folder,
)
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.lifecycle import Pruned, summary_path_with_row_values
from cluster_reconciler.messages.row_files import row_with_node_paths
lazy from cluster_reconciler.actors.runs.control.run_dir import masking
lazy from cluster_reconciler.actors.runs.control.run_dir.recorded import (
    jobs_recorded_in,
    mixed_software_lines,
    pruning_summary,
    shared_output_notes_by_node,
)
lazy from cluster_reconciler.messages.chosen_jobs import chosen_jobs

_FIXED = ("node", "state", "duration", "cost", "note")
_NONE = Summary()
_NOTHING_PRINTED = PrintedMetrics()
_ENDED = {"succeeded", "failed", "stopped", "cancelled"}
_WAITING = {"queued", "skipped", "setup"}
"""The states in which any metrics of a job are those of an earlier execution."""
_Jobs = Sequence[tuple[NodeView, GroupView]]


class JobRow(Struct, frozen=True, gc=False):
    """One job's data for the `results` table, before it is arranged into columns."""

    node: str
    values: dict[str, str]
    state: str
    duration: float | None
    cost: float | None
    numbers: dict[str, Cell]
    notes: tuple[str, ...]
    is_stale: bool
    leading: tuple[Cell, ...] = ()
    """The cells in front of `node`."""
    series: dict[str, Series] = {}
    age: float | None = None
    provider: str = ""
    folder: str | None = None
    pruned: Pruned | None = None


def build_result_table(
    run: str,
    jobs: Sequence[JobRow],
    leading: Sequence[str] = (),
    warnings: Iterable[str] = (),
    wanted: Sequence[str] = (),
    *,
    with_provider: bool = False,
) -> ResultTable:
    """Build the `results` table, with a row per job and a column per setting or metric.

    `leading` names extra columns that come first.  `wanted` has the names or globs that the user
    has asked for, which may add columns such as `loss.min`.
    """
    if extremes := min_max_last_columns(wanted):
        jobs = [_with_min_max_last(job, extremes) for job in jobs]
    fixed = {*_FIXED, *leading}
    settings = _unique_column_names((name for job in jobs for name in job.values), "matrix", fixed)
    given = dict.fromkeys(
        name
        for job in jobs
        for name, cell in job.numbers.items()
        if name not in job.values or not equals_setting(job.values[name], cell)
    )
    surplus = islice(given, NUMBERS_MAX, None)
    left_out = {name for name in surplus if not any(_matches_glob(name, glob) for glob in wanted)}
    shown = (name for name in given if name not in left_out)
    numbers = _unique_column_names(shown, "summary", {*fixed, *settings.values()})
    columns = (*leading, "node", *settings.values(), "state")
    provider = None
    # Name the new column "provider", or "node.provider" if a setting or metric has that name.
    if with_provider:
        provider = _unique_column_names(["provider"], "node", {*columns, *numbers.values()})[
            "provider"
        ]
        columns += (provider,)
    columns += ("duration", "cost", *numbers.values())
    has_ages = any(job.age is not None for job in jobs)
    age = _unique_column_names(["age"], "numbers", columns)["age"] if has_ages else None
    columns += (age, "note") if age else ("note",)
    folder = _unique_column_names(["folder"], "node", columns)["folder"]
    columns += (folder,)

    def cells_by_column(job: JobRow) -> dict[str, Cell]:
        """Return one job's row of the results table, as {column name: value}."""
        is_cut = left_out and not left_out.isdisjoint(job.numbers)
        notes = (TOO_MANY, *job.notes) if is_cut else job.notes
        cells = (
            *(*job.leading, job.node, *map(job.values.get, settings)),
            job.state,
            *(job.provider or None,) * with_provider,
            *(job.duration, job.cost, *map(job.numbers.get, numbers)),
            *(job.age,) * has_ages,
            _join_notes(notes) if any(notes) else None,
            job.folder,
        )
        return dict(zip(columns, cells, strict=True))

    rows = tuple(map(cells_by_column, jobs))
    stale = (job_name(cells) for cells, job in zip(rows, jobs, strict=True) if job.is_stale)
    kinds = (*settings.values(),), (*numbers.values(),)
    moved = {
        job_name(cells): job.folder
        for cells, job in zip(rows, jobs, strict=True)
        if job.folder and is_in_earlier_folder(job.folder)
    }
    pruned = {job_name(r): job.pruned for r, job in zip(rows, jobs, strict=True) if job.pruned}
    table = ResultTable(run, columns, *kinds, rows, (*warnings,), (*stale,), age)
    return replace(table, provider=provider, folder=folder, moved=moved, pruned=pruned)


def _matches_glob(name: str, pattern: str) -> bool:
    return name == pattern or fnmatchcase(name, pattern)


def min_max_last_columns(columns: Sequence[str]) -> list[str]:
    """Return the column names that end in `.min`, `.max` or `.last`."""
    return [name for name in columns if name.endswith((".min", ".max", ".last"))]


def _with_min_max_last(job: JobRow, wanted: Sequence[str]) -> JobRow:
    """Return the row with the `wanted` statistics added, such as `loss.min` or `*.max`.

    If the job has reported a metric with that very name, its value is kept.
    """
    numbers = {**job.numbers}
    for pattern, _, part in (text.rpartition(".") for text in wanted):
        for name, source in {**job.numbers, **job.series}.items():
            if not _matches_glob(name, pattern):
                continue
            if isinstance(source, Series):
                numbers.setdefault(f"{name}.{part}", getattr(source, part))
            elif isinstance(source, int | float | None) and (name == pattern or not job.series):
                numbers.setdefault(f"{name}.{part}", source)
    return replace(job, numbers=numbers)


class _JobMetrics(Struct, frozen=True, gc=False):
    """Holds the metrics from one job's summary file and log, and builds its row for `results`."""

    job: NodeView
    summary: Summary
    live_at: datetime | None
    """When the job last wrote its summary, if that comes from `.live/`."""
    patterns: dict[str, str]
    """The `scalars` of its group."""
    printed: PrintedMetrics
    is_log_read: bool
    gang_has_file: bool
    gang_has_lines: bool
    """Whether any member of the job's gang has printed metrics.  Usually only one member does."""

    def to_row(self, recorded_duration: float | None, *, has_reconciler: bool) -> JobRow:
        """Build the job's row for `results`.

        Pass `recorded_duration` for an interrupted job, because its status has no duration.
        """
        job = self.job
        summary = self.summary
        if self.patterns:
            summary = self.printed.merge_into_summary(summary, self.patterns)
        age = self._metrics_age()
        return JobRow(
            job.node,
            job.values,
            job.state,
            recorded_duration or job.duration,
            job.cost,
            summary.numbers,
            self._row_notes(needs_reconciler=age is not None and not has_reconciler),
            is_stale=bool(job.stale),
            series=summary.series,
            age=age,
            provider=job.provider,
            pruned=job.pruned,
        )

    def _metrics_age(self) -> float | None:
        """Return how many seconds old the job's metrics are, or None if they are final.

        If both the summary file and the log supply metrics, the older of the two counts.
        """
        if _has_final_metrics(self.job):
            return None
        at = min(filter(None, (self.live_at, self.printed.at)), default=None)
        return max(0.0, time.time() - at.timestamp()) if at else None

    def _row_notes(self, *, needs_reconciler: bool) -> tuple[str, ...]:
        """Return the notes for the job's row in `results`, such as why metrics are missing."""
        job = self.job
        early_failure = None if self.printed.series else _failure_before_command(job)
        cause = job.error if job.result in {"failed", "skipped"} else None
        fault = "" if cause and not self.summary.version else self._summary_fault()
        notes = [cause or "", fault, *self.printed.doubts]
        if (self.printed.series or not cause) and self._expects_printed_metrics():
            notes.append(
                self.printed.unmatched_note(self.patterns, is_over=_has_final_metrics(job))
            )
        if needs_reconciler:
            notes.append("newer metrics need a running reconciler")
        if not early_failure:
            notes += result_notes(job)
        return tuple(notes)

    def _summary_fault(self) -> str:
        """Return the problem with the job's summary file, or "" if there is none.

        A missing file is no problem if the job is unfinished or cancelled, or if another member of
        its gang wrote the file.
        """
        is_excused = self.gang_has_file or self.job.result in {None, "cancelled"}
        return "" if is_excused and not self.summary.version else self.summary.fault

    def _expects_printed_metrics(self) -> bool:
        """Return whether to warn if a `scalars` pattern matches no line of the job's log."""
        if not self.is_log_read:
            return False
        if self.printed.series:
            return True
        if self.gang_has_lines:
            return False
        return _has_final_metrics(self.job) or self.job.state == "running"


class JobMetricsReader:
    """Builds tables and curves from the jobs' metrics, and parses only what is new."""

    def __init__(self) -> None:
        self._readers: dict[str, SummaryReader] = {}
        self._ended_logs: dict[str, tuple[object, PrintedMetrics | None]] = {}

    def table(
        self,
        judged: StatusWithStaleness,
        names: Sequence[str],
        files: RunFiles,
        wanted: Sequence[str] = (),
    ) -> ResultTable:
        """Build the result table for these jobs or groups, as `Run.results` describes.

        An invalid summary file gives a note in its row, never an exception.
        """
        jobs = _jobs_for_results(judged.status, names)
        remarks = stale_summary_lines((job for job in jobs if job.remarks), with_remarks=True)
        rows, warnings = self.rows(judged, jobs, files), (*judged.warnings, *remarks)
        warnings += unchecked_call_warnings(job.values for job in jobs if job.result == "succeeded")
        table = build_result_table(
            judged.status.run.name,
            [*_with_output_folders(rows, jobs, judged)],
            warnings=warnings,
            wanted=wanted,
            with_provider=uses_provider_lists(judged.status),
        )
        if table.provider and (spend := judged.status.run.spend):
            table = replace(table, spent=spend.by_provider)
        table = replace(table, pruning=pruning_summary(files, jobs, with_counts=True))
        return replace(table, mixed_software=mixed_software_lines(files, jobs))

    def series(
        self, judged: StatusWithStaleness, names: Sequence[str], files: RunFiles
    ) -> tuple[JobSeries, ...]:
        """Return each metric's values over time, for each of the named jobs or groups."""
        jobs, curves = _jobs_for_results(judged.status, names), []
        for job, row in zip(jobs, self.rows(judged, jobs, files, with_points=True), strict=True):
            facts = job.node, job.group, job.values, job.state
            curves.append(JobSeries(*facts, row.series, row.age, _join_notes(row.notes)))
        return tuple(curves)

    def rows(
        self,
        judged: StatusWithStaleness,
        jobs: Sequence[NodeView],
        files: RunFiles,
        *,
        with_points: bool = False,
    ) -> list[JobRow]:
        """Return each job's metrics and notes.

        Pass `with_points` to get whole curves.  Otherwise a series may have only last, min and max.
        """
        readings = self._read_job_metrics(judged, jobs, files, with_points)
        durations = {} if judged.is_complete else _interrupted_durations(jobs, files)
        has_reconciler = judged.status.run.pid is not None
        rows = [
            each.to_row(durations.get(each.job.node), has_reconciler=has_reconciler)
            for each in readings
        ]
        if judged.is_complete or not may_share_outputs_folder(judged.status):
            return rows
        shared = shared_output_notes_by_node(files, jobs)
        return [replace(row, notes=(*row.notes, shared.get(row.node, ""))) for row in rows]

    def _read_job_metrics(
        self,
        judged: StatusWithStaleness,
        jobs: Sequence[NodeView],
        files: RunFiles,
        with_points: bool,
    ) -> list[_JobMetrics]:
        """Read the summary files and the logs, and return what they hold for each of `jobs`."""
        groups = {group.group: group for group in judged.status.groups}
        known = [(job, groups[job.group]) for job in jobs if job.group in groups]
        summaries, live_times = self._read_summaries(judged, known, files, with_points)
        logs = self._read_printed_metrics(judged, known, files, with_points)
        members = [job for job, group in known if group.together]
        gangs_with_file = {job.group for job in members if summaries.get(job.node, _NONE).version}
        gangs_with_lines = {
            job.group for job in members if logs.get(job.node, _NOTHING_PRINTED).series
        }
        return [
            _JobMetrics(
                job,
                summary=summaries.get(job.node, _NONE),
                live_at=live_times.get(job.node),
                patterns=groups[job.group].scalars if job.group in groups else {},
                printed=logs.get(job.node, _NOTHING_PRINTED),
                is_log_read=job.node in logs,
                gang_has_file=job.group in gangs_with_file,
                gang_has_lines=job.group in gangs_with_lines,
            )
            for job in jobs
        ]

    def _read_summaries(
        self, judged: StatusWithStaleness, jobs: _Jobs, files: RunFiles, with_points: bool
    ) -> tuple[dict[str, Summary], dict[str, datetime | None]]:
        """Read the jobs' `summary` files, and return (metrics, write times), both by node name.

        Only the files that were copied while their job was running have a write time.
        """
        writers = [(job, group) for job, group in jobs if group.summary]
        self._readers = {j.node: self._readers.get(j.node) or SummaryReader() for j, _ in writers}
        summaries = self._fetched_summaries(judged, writers, files, with_points)
        live_times = self._add_live_summaries(summaries, writers, judged.status.run.run_id)
        return summaries, live_times

    def _read_printed_metrics(
        self, judged: StatusWithStaleness, jobs: _Jobs, files: RunFiles, with_points: bool
    ) -> dict[str, PrintedMetrics]:
        """Return the printed metrics of the jobs that have `scalars` and have begun, by node."""
        logs = {
            job.node: self._printed_metrics(judged, job, group.scalars, files, with_points)
            for job, group in jobs
            if group.scalars and job.attempt is not None and job.state not in _WAITING
        }
        self._ended_logs = {node: kept for node, kept in self._ended_logs.items() if node in logs}
        return logs

    def _fetched_summaries(
        self, judged: StatusWithStaleness, writers: _Jobs, files: RunFiles, with_points: bool
    ) -> dict[str, Summary]:
        """Return the summary of each ended job, by node name.

        A job that is being rerun is left out, because its outputs are out of date.
        """
        if judged.is_complete:
            return dict(judged.summaries)
        ended = [(job, group) for job, group in writers if job.state in _ENDED]
        unread = {} if with_points else _recorded_summaries(ended, files)
        listed = cache(origins.names_in)
        to_read = [(job, group) for job, group in ended if job.node not in unread]
        absent = judged.absent_summaries or _initially_absent_summaries(to_read, files)
        summaries = {
            job.node: _read_fetched_summary(
                self._readers[job.node], job, group, listed, absent.get(job.node, "")
            )
            for job, group in to_read
        }
        if summaries:
            summaries |= masking.masked_summaries(files, (job for job, _ in ended), summaries)
        summaries |= unread
        for node, recorded in judged.summaries.items():
            if recorded.fault or not summaries.get(node, _NONE).version:
                summaries[node] = recorded
        return summaries

    def _add_live_summaries(
        self, summaries: dict[str, Summary], writers: _Jobs, run_id: int | None
    ) -> dict[str, datetime | None]:
        """Add to `summaries` the metrics of jobs that still run, or whose outputs never arrived.

        They come from `.live/`, to which summary files are copied while a job runs.  Return when
        each job last wrote those files, by node name.
        """
        times, listed = {}, cache(origins.names_in)
        for job, group in writers:
            is_whole = job.state == "succeeded" or summaries.get(job.node, _NONE).numbers
            is_home = _has_final_metrics(job) and job.outputs and is_whole
            if job.state in _WAITING or is_home or not group.outputs_to:
                continue
            live = find_live_summary_files(
                group.outputs_to, run_id, job.node, job.attempt, job.started_at, listed
            )
            if live is None:
                continue
            summary, name = _NONE, _summary_path(job, group)
            if live.at:
                reader = self._readers[job.node]
                retried_at = job.started_at if job.restarts else None
                summary = reader.read(live.folder, name, is_growing=True, retried_at=retried_at)
                summary = _without_secrets(summary)
                if not (reader.has_rows or job.state in _ENDED):
                    summary = _with_last_suffix(summary, job.values)
            if summary.version or live.fault:
                fault = _join_notes(
                    (summary.fault, live.fault, NOT_FETCHED * _has_final_metrics(job))
                )
                summaries[job.node] = replace(summary, fault=fault, version=live)
                times[job.node] = live.at
        return times

    def _printed_metrics(
        self,
        judged: StatusWithStaleness,
        job: NodeView,
        patterns: dict[str, str],
        files: RunFiles,
        with_points: bool,
    ) -> PrintedMetrics:
        """Return the metrics in a job's log, or else those in its record."""
        log = judged.logs.get(job.node) or node_log_folder(files.path, job.node)
        key, printed = self._ended_logs.pop(job.node, (None, None))
        if key != (job, patterns, log, with_points):
            printed = read_printed_metrics(
                log, patterns, job.attempt or 0, is_over=_has_final_metrics(job)
            )
            # Drop the curves' points, because caching thousands of curves would fill the memory.
            if printed and not with_points:
                bare = {n: replace(s, steps=(), values=()) for n, s in printed.series.items()}
                printed = replace(printed, series=bare)
        if _has_final_metrics(job):
            self._ended_logs[job.node] = (job, patterns, log, with_points), printed
        return printed or judged.printed.get(job.node) or PrintedMetrics()


def _with_output_folders(
    rows: Sequence[JobRow], jobs: Sequence[NodeView], judged: StatusWithStaleness
) -> Iterator[JobRow]:
    """Yield the rows, adding the current output folder to the row of each ended job."""
    listed = cache(origins.names_in)
    # On a controller, report no output folders.  The user would be shown the paths of the copies on
    # their own computer, and those copies might still hold older results.
    is_remote = is_controller()
    for row, job in zip(rows, jobs, strict=True):
        if job.state not in _ENDED or is_remote:
            yield row
        elif job.node in judged.folders:
            yield replace(row, folder=judged.folders[job.node])
        else:
            yield replace(row, folder=current_outputs_folder(job, listed))


def _summary_path(job: NodeView, group: GroupView) -> str:
    """Return the path of the job's `summary` file, with its matrix variables filled in."""
    return summary_path_with_row_values(
        group.summary or "", row_with_node_paths(job.values, group.row_files)
    )


def _jobs_for_results(status: RunStatus, names: Sequence[str]) -> list[NodeView]:
    """Return the named jobs.  By default, prefer the jobs that have a matrix row or metrics."""
    jobs = job_nodes(status)
    if named := set(names):
        return [job for job in jobs if job.node in named or job.group in named]
    groups = {group.group for group in status.groups if group.has_metrics}
    return [job for job in jobs if job.values or job.group in groups] or jobs


def jobs_matching(words: Sequence[str], jobs: Mapping[str, dict[str, str]]) -> list[str]:
    """Return the jobs that match these node names, groups or settings, such as "lr=0.1".

    The rules are those of `cancel`.  Raises RequestRefused.
    """
    try:
        return chosen_jobs(words, jobs)
    except ShapeError as error:
        raise RequestRefused(str(error)) from None


def _has_final_metrics(job: NodeView) -> bool:
    """Return whether the job has a result or was stopped, so that its metrics are final."""
    return bool(job.result) or job.state == "stopped"


def _join_notes(notes: Iterable[str]) -> str:
    return "; ".join(filter(None, dict.fromkeys(notes)))


def _recorded_summaries(jobs: _Jobs, files: RunFiles) -> dict[str, Summary]:
    """Return summaries from the job records, by node name, to avoid parsing the summary files.

    The job must have succeeded, and neither its outputs nor its `summary` key may have changed.
    """
    current = {
        (job.node, _summary_path(job, group)): job
        for job, group in jobs
        if job.stale == () and not str(group.summary).endswith(".json")
    }
    if not current:
        return {}
    return {
        record.node: summary_from_record(record)
        for record in jobs_recorded_in(files)
        if (job := current.get((record.node, record.summary)))
        if record.extremes and record.outcome == "succeeded" and job.origin in {None, record.fetch}
    }


def _initially_absent_summaries(jobs: _Jobs, files: RunFiles) -> dict[str, str]:
    """Return the `summary` paths that did not yet exist when their job started, by node name.

    Only jobs with a `workdir` are included.
    """
    in_workdir = {job.node: job for job, group in jobs if group.workdir}
    if not in_workdir:
        return {}
    return {
        record.node: record.absent_summary
        for record in jobs_recorded_in(files)
        if (job := in_workdir.get(record.node)) and job.origin in {None, record.fetch}
    }


def _interrupted_durations(jobs: Iterable[NodeView], files: RunFiles) -> dict[str, float | None]:
    """Return for how long stopped and cancelled jobs ran, as their records say."""
    ended = {
        job.node: (job.state, job.values) for job in jobs if job.state in {"stopped", "cancelled"}
    }
    if not ended:
        return {}
    records = jobs_recorded_in(files)
    return {r.node: r.duration for r in records if ended.get(r.node) == (r.outcome, r.values)}


def _with_last_suffix(summary: Summary, settings: Container[str]) -> Summary:
    """Return an unfinished job's summary with each metric renamed from NAME to NAME.last.

    Scripts for version 0.4.0 rely on the column NAME being empty until the job has ended.
    """
    numbers = {
        f"{name.removesuffix('.last')}.last": cell
        for name, cell in summary.numbers.items()
        if name not in settings
    }
    return replace(summary, numbers=numbers)


def _without_secrets(summary: Summary) -> Summary:
    """Drop the strings, and the long integers that never change, from a running job's summary.

    They could be secrets, and the reconciler redacts a summary only when the job ends.
    """

    def is_safe_to_show(name: str, cell: Cell) -> bool:
        """Return whether a metric's value is unlikely to be a secret."""
        curve = summary.series.get(name)
        if isinstance(cell, str):
            return False
        is_long = cell and abs(cell) >= 10 ** (SECRET_DIGITS_MIN - 1) and cell % 1 == 0
        return not is_long or name in STEP_NAMES or bool(curve and curve.min != curve.max)

    numbers = {name: cell for name, cell in summary.numbers.items() if is_safe_to_show(name, cell)}
    series = {
        name: curve for name, curve in summary.series.items() if is_safe_to_show(name, curve.last)
    }
    return replace(summary, numbers=numbers, series=series)


def unchecked_call_warnings(rows: Iterable[dict[str, str]]) -> tuple[str, ...]:
    """Return a warning if any row is a `ClusterExecutor` call, whose staleness is unknown.

    Only the script that made the call can check whether the function's code has changed.
    """
    warning = f"{UNCHECKED}: the code of calls; run the script with resume=True"
    return (warning,) if any(map(_is_executor_call, rows)) else ()


def _is_executor_call(row: dict[str, str]) -> bool:
    """Return whether a task's matrix row shows that it is a `ClusterExecutor` function call."""
    return row.keys() == {"function", "call"}


def _failure_before_command(job: NodeView) -> str | None:
    """Return why the job failed, if its command did not get to run."""
    return job.error if job.result == "failed" and job.duration is None else None


def _unique_column_names(
    names: Iterable[str], source: str, taken: Container[str]
) -> dict[str, str]:
    """Choose a table column name for each of `names`, and return {name: column name}.

    A name is used as it is, unless it is in `taken`.  It then becomes `<source>.<name>`.
    """
    columns = {name: name for name in names}
    for name in [name for name in columns if name in taken]:
        while columns[name] in taken or columns[name] in columns:
            columns[name] = f"{source}.{columns[name]}"
    return columns


def _read_fetched_summary(
    reader: SummaryReader, job: NodeView, group: GroupView, listed: origins.Listing, absent: str
) -> Summary:
    """Read the metrics from the `summary` file among a job's downloaded outputs.

    `absent` is the file's path if the file is known not to have existed when the job started.
    """
    name = _summary_path(job, group)
    if (folder := current_outputs_folder(job, listed)) is None:
        is_gone = job.outputs and not job.checkpoint
        return Summary(fault=GONE if is_gone else f"{name} is missing")
    # A `workdir` can hold the summary of an earlier run, and a restarted job can have that of an
    # earlier try.  Pass the job's start time (`began`), so that `reader` can ignore such a file.
    origin = origins.read(folder) if group.workdir or job.restarts else None
    began = origin.began_at if origin else None
    return reader.read(
        folder,
        name,
        began if group.workdir else None,
        is_growing=job.state != "succeeded",
        retried_at=began if job.restarts else None,
        was_absent=name == absent or bool(origin and origin.was_absent_at_start(name)),
    )
