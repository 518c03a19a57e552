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

from cluster_reconciler.actors.control.api.job_series import JobSeries
from cluster_reconciler.actors.control.api.jobs import jobs_of, lists_providers
from cluster_reconciler.actors.control.api.reports import GroupView, NodeView, RunStatus
from cluster_reconciler.actors.control.api.result_table import (
    NUMBERS_MAX,
    TOO_MANY,
    Cell,
    ResultTable,
    is_same,
    job_name,
)
from cluster_reconciler.actors.control.api.stale_jobs import notes_of, stale_lines
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.judged import Judged
from cluster_reconciler.actors.control.run_dir.moved_outputs import (
    current_outputs_folder,
    has_moved,
)
from cluster_reconciler.actors.control.run_dir.stored import RunFiles
from cluster_reconciler.actors.logs.journal import output_folder
from cluster_reconciler.actors.logs.scalars import Printed, read_printed
from cluster_reconciler.actors.numbers.rows import STEP_NAMES
from cluster_reconciler.actors.numbers.series import Series
from cluster_reconciler.actors.records.live import live_files
from cluster_reconciler.actors.records.summary import (
    NOT_FETCHED,
    SECRET_DIGITS_MIN,
    Summary,
    SummaryReader,
    summary_of,
)
from cluster_reconciler.actors.reports.staleness import GONE, UNCHECKED
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.lifecycle import Pruned, filled_summary
from cluster_reconciler.messages.row_files import values_on_node

_FIXED = ("node", "state", "duration", "cost", "note")
_NONE = Summary()
_NOTHING_PRINTED = Printed()
_ENDED = {"succeeded", "failed", "stopped", "cancelled"}
_WAITING = {"queued", "skipped", "setup"}
"""The states in which any numbers of a job are those of an earlier execution."""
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


def table_of(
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
    if extremes := extremes_among(wanted):
        jobs = [_with_extremes(job, extremes) for job in jobs]
    fixed = {*_FIXED, *leading}
    settings = _columns((name for job in jobs for name in job.values), "matrix", fixed)
    given = dict.fromkeys(
        name
        for job in jobs
        for name, cell in job.numbers.items()
        if name not in job.values or not is_same(job.values[name], cell)
    )
    surplus = islice(given, NUMBERS_MAX, None)
    left_out = {name for name in surplus if not any(_fits(name, glob) for glob in wanted)}
    shown = (name for name in given if name not in left_out)
    numbers = _columns(shown, "summary", {*fixed, *settings.values()})
    columns = (*leading, "node", *settings.values(), "state")
    provider = None
    if with_provider:  # The user's own column of that name keeps it, with or without a list.
        provider = _columns(["provider"], "node", {*columns, *numbers.values()})["provider"]
        columns += (provider,)
    columns += ("duration", "cost", *numbers.values())
    has_ages = any(job.age is not None for job in jobs)
    age = _columns(["age"], "numbers", columns)["age"] if has_ages else None
    columns += (age, "note") if age else ("note",)
    folder = _columns(["folder"], "node", columns)["folder"]
    columns += (folder,)

    def row(job: JobRow) -> dict[str, Cell]:
        is_cut = left_out and not left_out.isdisjoint(job.numbers)
        notes = (TOO_MANY, *job.notes) if is_cut else job.notes
        cells = (
            *(*job.leading, job.node, *map(job.values.get, settings)),
            job.state,
            *(job.provider or None,) * with_provider,
            *(job.duration, job.cost, *map(job.numbers.get, numbers)),
            *(job.age,) * has_ages,
            _joined(notes) if any(notes) else None,
            job.folder,
        )
        return dict(zip(columns, cells, strict=True))

    rows = tuple(map(row, jobs))
    stale = (job_name(cells) for cells, job in zip(rows, jobs, strict=True) if job.is_stale)
    kinds = (*settings.values(),), (*numbers.values(),)
    moved = {
        job_name(cells): job.folder
        for cells, job in zip(rows, jobs, strict=True)
        if job.folder and has_moved(job.folder)
    }
    pruned = {job_name(r): job.pruned for r, job in zip(rows, jobs, strict=True) if job.pruned}
    table = ResultTable(run, columns, *kinds, rows, (*warnings,), (*stale,), age)
    return replace(table, provider=provider, folder=folder, moved=moved, pruned=pruned)


def _fits(name: str, pattern: str) -> bool:
    return name == pattern or fnmatchcase(name, pattern)


def extremes_among(columns: Sequence[str]) -> list[str]:
    """Return the column names that end in `.min`, `.max` or `.last`."""
    return [name for name in columns if name.endswith((".min", ".max", ".last"))]


def _with_extremes(job: JobRow, wanted: Sequence[str]) -> JobRow:
    """Add the `wanted` cells, such as `loss.min` or `*.max`, unless the job wrote them itself."""
    numbers = {**job.numbers}
    for pattern, _, part in (text.rpartition(".") for text in wanted):
        for name, source in {**job.numbers, **job.series}.items():
            if not _fits(name, pattern):
                continue
            if isinstance(source, Series):
                numbers.setdefault(f"{name}.{part}", getattr(source, part))
            elif isinstance(source, int | float | None) and (name == pattern or not job.series):
                numbers.setdefault(f"{name}.{part}", source)
    return replace(job, numbers=numbers)


class _JobReadings(Struct, frozen=True, gc=False):
    """What was found in one job's summary file and log, and what its row says about that."""

    job: NodeView
    summary: Summary
    live_at: datetime | None
    """When the job last wrote its summary, if that comes from `.live/`."""
    patterns: dict[str, str]
    """The `scalars` of its group."""
    printed: Printed
    is_log_read: bool
    gang_has_file: bool
    gang_has_lines: bool
    """Of a gang, usually one member reports the numbers, which excuses the others."""

    def row(self, recorded_duration: float | None, *, has_reconciler: bool) -> JobRow:
        """Return the job's row.  An interrupted job has its duration only in its record."""
        job = self.job
        summary = self.summary
        if self.patterns:
            summary = self.printed.added_to(summary, self.patterns)
        age = self._age()
        return JobRow(
            job.node,
            job.values,
            job.state,
            recorded_duration or job.duration,
            job.cost,
            summary.numbers,
            self._notes(needs_reconciler=age is not None and not has_reconciler),
            is_stale=bool(job.stale),
            series=summary.series,
            age=age,
            provider=job.provider,
            pruned=job.pruned,
        )

    def _age(self) -> float | None:
        """Return the age in seconds of the older of summary and log, unless the job is over."""
        if _is_over(self.job):
            return None
        at = min(filter(None, (self.live_at, self.printed.at)), default=None)
        return max(0.0, time.time() - at.timestamp()) if at else None

    def _notes(self, *, needs_reconciler: bool) -> tuple[str, ...]:
        job = self.job
        early_failure = None if self.printed.series else _failure_before_command(job)
        fault = _failure_of_call(job) or early_failure or self._summary_fault()
        notes = [fault, *self.printed.doubts]
        if not early_failure and self._expects_lines():
            notes.append(self.printed.unmatched(self.patterns, is_over=_is_over(job)))
        if needs_reconciler:
            notes.append("newer numbers need a reconciler")
        if not early_failure:
            notes += notes_of(job)
        return tuple(notes)

    def _summary_fault(self) -> str:
        """Return what is wrong with the summary, unless it is missing and was not expected."""
        is_excused = self.gang_has_file or self.job.result in {None, "cancelled"}
        return "" if is_excused and not self.summary.version else self.summary.fault

    def _expects_lines(self) -> bool:
        """Return whether a pattern that matches no line of the job's log deserves a note."""
        if not self.is_log_read:
            return False
        if self.printed.series:
            return True
        if self.gang_has_lines:
            return False
        return _is_over(self.job) or self.job.state == "running"


class Summaries:
    """Builds tables and curves from the jobs' numbers, and parses only what is new."""

    def __init__(self) -> None:
        self._readers: dict[str, SummaryReader] = {}
        self._ended_logs: dict[str, tuple[object, Printed | None]] = {}

    def table(
        self,
        judged: Judged,
        names: Sequence[str],
        files: RunFiles,
        wanted: Sequence[str] = (),
    ) -> ResultTable:
        """Build the result table for these jobs or groups, as `Run.results` describes.

        An invalid summary file gives a note in its row, never an exception.
        """
        from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

        jobs = _chosen(judged.status, names)
        remarks = stale_lines((job for job in jobs if job.remarks), with_remarks=True)
        rows, warnings = self.rows(judged, jobs, files), (*judged.warnings, *remarks)
        warnings += unchecked_calls(job.values for job in jobs if job.result == "succeeded")
        table = table_of(
            judged.status.run.name,
            [*_with_folders(rows, jobs, judged)],
            warnings=warnings,
            wanted=wanted,
            with_provider=lists_providers(judged.status),
        )
        if table.provider and (spend := judged.status.run.spend):
            table = replace(table, spent=spend.by_provider)
        return replace(table, mixed_software=recorded.mixed_software_in(files, jobs))

    def series(
        self, judged: Judged, names: Sequence[str], files: RunFiles
    ) -> tuple[JobSeries, ...]:
        """Return the curves of these jobs or groups, as `Run.series` describes."""
        jobs, curves = _chosen(judged.status, names), []
        for job, row in zip(jobs, self.rows(judged, jobs, files, with_points=True), strict=True):
            facts = job.node, job.group, job.values, job.state
            curves.append(JobSeries(*facts, row.series, row.age, _joined(row.notes)))
        return tuple(curves)

    def rows(
        self,
        judged: Judged,
        jobs: Sequence[NodeView],
        files: RunFiles,
        *,
        with_points: bool = False,
    ) -> list[JobRow]:
        """Return each job's numbers and notes.

        Pass `with_points` to get whole curves.  Otherwise a series may have only last, min and max.
        """
        readings = self._readings(judged, jobs, files, with_points)
        durations = {} if judged.is_complete else _interrupted_durations(jobs, files)
        has_reconciler = judged.status.run.pid is not None
        return [
            each.row(durations.get(each.job.node), has_reconciler=has_reconciler)
            for each in readings
        ]

    def _readings(
        self, judged: Judged, jobs: Sequence[NodeView], files: RunFiles, with_points: bool
    ) -> list[_JobReadings]:
        """Read the summary files and the logs, and return what they hold for each of `jobs`."""
        groups = {group.group: group for group in judged.status.groups}
        known = [(job, groups[job.group]) for job in jobs if job.group in groups]
        summaries, live_times = self._read_summaries(judged, known, files, with_points)
        logs = self._read_logs(judged, known, files, with_points)
        members = [job for job, group in known if group.together]
        gangs_with_file = {job.group for job in members if summaries.get(job.node, _NONE).version}
        gangs_with_lines = {
            job.group for job in members if logs.get(job.node, _NOTHING_PRINTED).series
        }
        return [
            _JobReadings(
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
        self, judged: Judged, jobs: _Jobs, files: RunFiles, with_points: bool
    ) -> tuple[dict[str, Summary], dict[str, datetime | None]]:
        """Return the jobs' summaries, and when those from `.live/` were written, by node name."""
        writers = [(job, group) for job, group in jobs if group.summary]
        self._readers = {j.node: self._readers.get(j.node) or SummaryReader() for j, _ in writers}
        summaries = self._fetched(judged, writers, files, with_points)
        live_times = self._add_live(summaries, writers, judged.status.run.run_id)
        return summaries, live_times

    def _read_logs(
        self, judged: Judged, jobs: _Jobs, files: RunFiles, with_points: bool
    ) -> dict[str, Printed]:
        """Return the printed numbers of the jobs that have `scalars` and have begun, by node."""
        logs = {
            job.node: self._printed(judged, job, group.scalars, files, with_points)
            for job, group in jobs
            if group.scalars and job.attempt is not None and job.state not in _WAITING
        }
        self._ended_logs = {node: kept for node, kept in self._ended_logs.items() if node in logs}
        return logs

    def _fetched(
        self, judged: Judged, writers: _Jobs, files: RunFiles, with_points: bool
    ) -> dict[str, Summary]:
        """Return the summary of each ended job, by node name.

        A job that is being rerun is left out, because its outputs are out of date.
        """
        if judged.is_complete:
            return dict(judged.summaries)
        ended = [(job, group) for job, group in writers if job.state in _ENDED]
        unread = {} if with_points else _from_records(ended, files)
        listed = cache(origins.names_in)
        to_read = [(job, group) for job, group in ended if job.node not in unread]
        absent = judged.absent_summaries or _absent_summaries(to_read, files)
        summaries = {
            job.node: _read(self._readers[job.node], job, group, listed, absent.get(job.node, ""))
            for job, group in to_read
        }
        if summaries:
            from cluster_reconciler.actors.control.run_dir import masking  # noqa: PLC0415  # slow

            summaries |= masking.masked_summaries(files, (job for job, _ in ended), summaries)
        summaries |= unread
        for node, recorded in judged.summaries.items():
            if recorded.fault or not summaries.get(node, _NONE).version:
                summaries[node] = recorded
        return summaries

    def _add_live(
        self, summaries: dict[str, Summary], writers: _Jobs, run_id: int | None
    ) -> dict[str, datetime | None]:
        """Add to `summaries` the numbers of jobs that still run, or whose outputs never arrived.

        They come from the files in `.live/`.  Return when each job last wrote those, by node name.
        """
        times, listed = {}, cache(origins.names_in)
        for job, group in writers:
            is_whole = job.state == "succeeded" or summaries.get(job.node, _NONE).numbers
            is_home = _is_over(job) and job.outputs and is_whole
            if job.state in _WAITING or is_home or not group.outputs_to:
                continue
            live = live_files(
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
                    summary = _as_provisional(summary, job.values)
            if summary.version or live.fault:
                fault = _joined((summary.fault, live.fault, NOT_FETCHED * _is_over(job)))
                summaries[job.node] = replace(summary, fault=fault, version=live)
                times[job.node] = live.at
        return times

    def _printed(
        self,
        judged: Judged,
        job: NodeView,
        patterns: dict[str, str],
        files: RunFiles,
        with_points: bool,
    ) -> Printed:
        """Return the numbers in a job's log, or else those in its record."""
        log = judged.logs.get(job.node) or output_folder(files.path, job.node)
        key, printed = self._ended_logs.pop(job.node, (None, None))
        if key != (job, patterns, log, with_points):
            printed = read_printed(log, patterns, job.attempt or 0, is_over=_is_over(job))
            if printed and not with_points:  # Thousands of curves would fill the memory.
                bare = {n: replace(s, steps=(), values=()) for n, s in printed.series.items()}
                printed = replace(printed, series=bare)
        if _is_over(job):
            self._ended_logs[job.node] = (job, patterns, log, with_points), printed
        return printed or judged.printed.get(job.node) or Printed()


def _with_folders(
    rows: Sequence[JobRow], jobs: Sequence[NodeView], judged: Judged
) -> Iterator[JobRow]:
    """Yield the rows with the folders in which the outputs of the ended `jobs` are now."""
    listed = cache(origins.names_in)
    # A controller's paths are shown as those of the laptop, where another result may still lie.
    is_remote = is_controller()
    for row, job in zip(rows, jobs, strict=True):
        if job.state not in _ENDED or is_remote:
            yield row
        elif job.node in judged.folders:
            yield replace(row, folder=judged.folders[job.node])
        else:
            yield replace(row, folder=current_outputs_folder(job, listed))


def _summary_path(job: NodeView, group: GroupView) -> str:
    """Return the group's `summary`, filled with the values that the job has got on its node."""
    return filled_summary(group.summary or "", values_on_node(job.values, group.row_files))


def _chosen(status: RunStatus, names: Sequence[str]) -> list[NodeView]:
    jobs = jobs_of(status)
    if named := set(names):
        return [job for job in jobs if job.node in named or job.group in named]
    groups = {group.group for group in status.groups if group.has_numbers}
    return [job for job in jobs if job.values or job.group in groups] or jobs


def jobs_matching(words: Sequence[str], jobs: Mapping[str, dict[str, str]]) -> list[str]:
    """Return the jobs that `cancel` would choose by these words.  Raises RequestRefused."""
    from cluster_reconciler.messages.chosen_jobs import chosen_jobs  # noqa: PLC0415  # slow

    try:
        return chosen_jobs(words, jobs)
    except ShapeError as error:
        raise RequestRefused(str(error)) from None


def _is_over(job: NodeView) -> bool:
    """Return whether the job has a result or was stopped, so that its numbers are final."""
    return bool(job.result) or job.state == "stopped"


def _joined(notes: Iterable[str]) -> str:
    return "; ".join(filter(None, dict.fromkeys(notes)))


def _from_records(jobs: _Jobs, files: RunFiles) -> dict[str, Summary]:
    """Return the recorded numbers that can save us parsing a job's files, by node name.

    The job must have succeeded, and neither its outputs nor its `summary` key may have changed.
    """
    current = {
        (job.node, _summary_path(job, group)): job
        for job, group in jobs
        if job.stale == () and not str(group.summary).endswith(".json")
    }
    if not current:
        return {}
    from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

    return {
        record.node: summary_of(record)
        for record in recorded.jobs_recorded_in(files)
        if (job := current.get((record.node, record.summary)))
        if record.extremes and record.outcome == "succeeded" and job.origin in {None, record.fetch}
    }


def _absent_summaries(jobs: _Jobs, files: RunFiles) -> dict[str, str]:
    """Return the `summary` that each job's `workdir` lacked at its start, as its record says."""
    in_workdir = {job.node: job for job, group in jobs if group.workdir}
    if not in_workdir:
        return {}
    from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

    return {
        record.node: record.absent_summary
        for record in recorded.jobs_recorded_in(files)
        if (job := in_workdir.get(record.node)) and job.origin in {None, record.fetch}
    }


def _interrupted_durations(jobs: Iterable[NodeView], files: RunFiles) -> dict[str, float | None]:
    """Return for how long stopped and cancelled jobs ran, as their records say."""
    ended = {
        job.node: (job.state, job.values) for job in jobs if job.state in {"stopped", "cancelled"}
    }
    if not ended:
        return {}
    from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

    records = recorded.jobs_recorded_in(files)
    return {r.node: r.duration for r in records if ended.get(r.node) == (r.outcome, r.values)}


def _as_provisional(summary: Summary, settings: Container[str]) -> Summary:
    """Rename each number of an unfinished job's JSON object to NAME.last.

    Scripts for version 0.4.0 rely on the column NAME being empty until the job has ended.
    """
    numbers = {
        f"{name.removesuffix('.last')}.last": cell
        for name, cell in summary.numbers.items()
        if name not in settings
    }
    return replace(summary, numbers=numbers)


def _without_secrets(summary: Summary) -> Summary:
    """Drop the texts and long constant integers from a running job's summary.

    They could be secrets, and the reconciler redacts a summary only when the job ends.
    """

    def is_safe(name: str, cell: Cell) -> bool:
        curve = summary.series.get(name)
        if isinstance(cell, str):
            return False
        is_long = cell and abs(cell) >= 10 ** (SECRET_DIGITS_MIN - 1) and cell % 1 == 0
        return not is_long or name in STEP_NAMES or bool(curve and curve.min != curve.max)

    numbers = {name: cell for name, cell in summary.numbers.items() if is_safe(name, cell)}
    series = {name: curve for name, curve in summary.series.items() if is_safe(name, curve.last)}
    return replace(summary, numbers=numbers, series=series)


def unchecked_calls(rows: Iterable[dict[str, str]]) -> tuple[str, ...]:
    """Return a warning if any of these matrix rows is a call, whose code only its script knows."""
    warning = f"{UNCHECKED}: the code of calls; run the script with resume=True"
    return (warning,) if any(map(_is_call, rows)) else ()


def _is_call(row: dict[str, str]) -> bool:
    return row.keys() == {"function", "call"}


def _failure_before_command(job: NodeView) -> str | None:
    """Return why the job failed, if its command did not get to run."""
    return job.error if job.result == "failed" and job.duration is None else None


def _failure_of_call(job: NodeView) -> str | None:
    """Return why the job has no value, if it is a failed call of a `ClusterExecutor`."""
    if job.result not in {"failed", "skipped"} or not _is_call(job.values):
        return None
    from cluster_reconciler.executors.node.call import FAILED  # noqa: PLC0415  # slow

    return "it raised an exception; see `logs`" if job.exit_code == FAILED else job.error


def _columns(names: Iterable[str], source: str, taken: Container[str]) -> dict[str, str]:
    """Choose a table column name for each of `names`, and return {name: column name}.

    A name is used as it is, unless it is in `taken`.  It then becomes `<source>.<name>`.
    """
    columns = {name: name for name in names}
    for name in [name for name in columns if name in taken]:
        while columns[name] in taken or columns[name] in columns:
            columns[name] = f"{source}.{columns[name]}"
    return columns


def _read(
    reader: SummaryReader, job: NodeView, group: GroupView, listed: origins.Listing, absent: str
) -> Summary:
    name = _summary_path(job, group)
    if (folder := current_outputs_folder(job, listed)) is None:
        is_gone = job.outputs and not job.checkpoint
        return Summary(fault=GONE if is_gone else f"{name} is missing")
    # From a folder that outlasts the job, the file of an earlier run is fetched too.
    origin = origins.read(folder) if group.workdir or job.restarts else None
    began = origin.began_at if origin else None
    return reader.read(
        folder,
        name,
        began if group.workdir else None,
        is_growing=job.state != "succeeded",
        retried_at=began if job.restarts else None,
        was_absent=name == absent or bool(origin and origin.was_absent(name)),
    )
