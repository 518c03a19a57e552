"""Builds the table of `results --all`, which compares the recorded jobs of all runs."""

import re
import shlex
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.scalars import PrintedMetrics, read_printed_metrics
from cluster_reconciler.actors.results.records.reader import RecordedStart, Records
from cluster_reconciler.actors.results.records.shared_outputs import shared_output_warnings
from cluster_reconciler.actors.results.records.summary import Summary, series_from_extremes
from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.actors.runs.control.api.result_table import (
    EXPERIMENT,
    SUPERSEDED,
    ResultTable,
)
from cluster_reconciler.actors.runs.control.api.stale_jobs import (
    result_notes,
    unwritten_outputs_note,
    with_staleness_verdict,
)
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.intake import import_archived_runs
from cluster_reconciler.actors.runs.control.run_dir.judging import StaleResultChecker
from cluster_reconciler.actors.runs.control.run_dir.projects import (
    canonical_path,
    may_be_shape_file,
    project_root_of,
)
from cluster_reconciler.actors.runs.control.run_dir.recorded import (
    project_records,
    recorded_run_label,
    saved_log_folder,
    software_mismatch_notes,
)
from cluster_reconciler.actors.runs.control.run_dir.summaries import (
    JobRow,
    build_result_table,
    jobs_matching,
    min_max_last_columns,
    unchecked_call_warnings,
)
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.verdicts import Verdict, is_stale

_ARGUMENT = re.compile(r"-[^\s=]+ +(?!-\D)\S+|\S+")
"""Matches a word of a command, or a flag together with its value."""

_Experiment = tuple[RecordedStart, list[JobRecord]]


def all_runs_result_table(
    directory: Path, names: Sequence[str] = (), wanted: Sequence[str] = ()
) -> ResultTable:
    """Build the table of `results --all`, with the jobs of all runs of the directory's project.

    `names` may select runs, groups, nodes or settings.  `wanted` has the columns that the user
    asked for, such as `loss.min`.  Raises RequestRefused for an unknown name.
    """
    project = project_root_of(directory) or directory
    faults = import_archived_runs(str(project))
    with_series = bool(min_max_last_columns(wanted))
    records = project_records(directory)
    names, settings = _split_names_and_settings(names, records.starts)
    experiments = _filter_by_names(_runs_with_listed_jobs(records), names)
    if settings:
        experiments = _filter_by_settings(experiments, settings)
    with closing(StaleResultChecker(records)) as judge:
        rows = _job_rows(records, judge, experiments, with_series)
    done = (job.values for _, jobs in experiments for job in jobs if job.outcome == "succeeded")
    warnings = [*faults, *judge.warnings, *unchecked_call_warnings(done)]
    mixed = software_mismatch_notes(
        _jobs_with_qualified_names(experiments), records.record_folders()
    )
    has_list = any(g.has_had_list for start in records.starts for g in start.record.groups)
    table = build_result_table(
        project.name, rows, EXPERIMENT, warnings, wanted, with_provider=has_list
    )
    return replace(table, mixed_software=mixed)


def _split_names_and_settings(
    words: Sequence[str], starts: Sequence[RecordedStart]
) -> tuple[list[str], list[str]]:
    """Split `words` into the names of runs, groups or nodes, and settings such as "lr=0.1".

    A word that matches a recorded name is always a name.  Otherwise, the path of a shape file is
    replaced by the names of all its runs.
    """
    known: set[str] = set()
    for start in starts if words else ():
        known.update(
            _run_name_and_label(start), *((job.group, job.node) for job in start.jobs.values())
        )
    names, settings = [], []
    for word in words:
        if word in known:
            names.append(word)
        elif may_be_shape_file(word):
            of_file = (
                start for start in starts if canonical_path(start.file) == canonical_path(word)
            )
            names += [recorded_run_label(start.record) for start in of_file] or [word]
        elif "=" in word:
            settings.append(word)
        else:
            names.append(word)
    return names, settings


def _jobs_with_qualified_names(experiments: list[_Experiment]) -> Iterator[tuple[str, JobRecord]]:
    """Yield each job with a name of the form RUN@HASH/NODE."""
    for start, jobs in experiments:
        for job in jobs:
            yield f"{recorded_run_label(start.record)}/{job.node}", job


class _RunRowContext:
    """Holds the data that the rows of one run share in `results --all`, such as staleness."""

    def __init__(
        self, judge: StaleResultChecker, start: RecordedStart, jobs: list[JobRecord]
    ) -> None:
        groups = start.record.groups
        self.label = recorded_run_label(start.record)
        self.began_at = start.record.began_at
        self.verdicts = judge.staleness_by_record_id(start)
        """The verdicts by record id.  A job has none if its task was since repeated or dropped."""
        self.shared_outputs = shared_output_warnings(groups, start.latest_job_records().values())
        self._edited = judge.edited_scalars(start)
        self.scalars = {group.name: group.scalars for group in groups} | self._edited
        # Usually only one member of a gang reports metrics.  Remember the gangs, so that we do not
        # complain about missing metrics of the other members.
        self._gangs = {group.name for group in groups if group.together}
        self._gangs_with_file = self._gangs.intersection(job.group for job in jobs if job.numbers)

    def why_no_summary(self, job: JobRecord) -> str:
        """Return why the job has failed or has no summary, or "" if all is as expected."""
        if job.never_ran or (job.outcome == "failed" and job.cause):
            return job.cause
        if job.id not in self.verdicts or job.outcome in {"stopped", "cancelled"}:
            return ""
        if job.group in self._gangs_with_file:
            return ""
        return job.summary_fault

    def patterns_to_reread(self, job: JobRecord) -> dict[str, str]:
        """Return the group's `scalars` patterns if they were edited after the job ran, or else {}.

        The job's log must then be searched again with these patterns.
        """
        if job.id not in self.verdicts or job.outcome == "started":
            return {}
        return self._edited.get(job.group, {})

    def expects_printed_metrics(self, job: JobRecord, printed: PrintedMetrics) -> bool:
        """Return whether to warn if a `scalars` pattern matches no line of the job's log."""
        if job.never_ran:
            return False
        if printed.series:
            return True
        return job.group not in self._gangs and bool(job.printed)


def _job_rows(
    records: Records, judge: StaleResultChecker, experiments: list[_Experiment], with_series: bool
) -> list[JobRow]:
    """Return a row for each job, with the metrics of its summary and those that it has printed."""
    settings_of = _differing_settings_getter([job for _, jobs in experiments for job in jobs])
    notes_on = cache(_staleness_notes)
    date_of = cache(lambda minute: time.strftime("%Y-%m-%d %H:%M", time.localtime(60 * minute)))

    def summary_row(start: _RunRowContext, job: JobRecord) -> JobRow:
        """Build a job's row for `results --all` from its record, without its printed metrics."""
        verdict = start.verdicts.get(job.id)
        date = date_of((job.began_at or start.began_at).timestamp() // 60)
        commit = job.commit[:8] + "+" * job.is_dirty
        return JobRow(
            job.node,
            settings_of(job),
            SUPERSEDED if verdict is None else job.outcome,
            job.duration,
            job.cost,
            job.numbers,
            notes=(
                start.why_no_summary(job),
                *notes_on(job.outcome, verdict),
                unwritten_outputs_note(job.unwritten_outputs),
                start.shared_outputs.get(job.id, ""),
                job.pruned.text if job.pruned else "",
            ),
            is_stale=is_stale(verdict),
            leading=(start.label, date, commit or None),
            series=series_from_extremes(job.extremes) if with_series else {},
            provider=job.attempt_provider,
            folder=records.folder_with_outputs_of(job),
            pruned=job.pruned if verdict else None,
        )

    rows: list[JobRow] = []
    for recorded, jobs in experiments:
        # Skip runs without selected jobs, because checking a run is slow and may add warnings.
        if jobs:
            start = _RunRowContext(judge, recorded, jobs)
            rows += (
                _with_printed_metrics(summary_row(start, job), records, start, job) for job in jobs
            )
    return rows


def _printed_metrics(records: Records, job: JobRecord, edited: dict[str, str]) -> PrintedMetrics:
    """Return the metrics that a job has printed, normally from its record.

    If the `scalars` patterns were `edited`, search the job's saved log with the new patterns.
    """
    log = saved_log_folder(records, job) if edited else None
    found = log and read_printed_metrics(log, edited, job.attempt, is_over=True)
    return found or PrintedMetrics.from_record(job, is_outdated=bool(edited))


def _with_printed_metrics(
    row: JobRow, records: Records, start: _RunRowContext, job: JobRecord
) -> JobRow:
    """Add to a job's row the metrics that it has printed, if its group has `scalars`."""
    patterns = start.scalars.get(job.group)
    if not patterns:
        return row
    printed = _printed_metrics(records, job, start.patterns_to_reread(job))
    both = printed.merge_into_summary(Summary(row.numbers, series=row.series), patterns)
    unmatched = printed.unmatched_note(patterns, is_over=row.state != "started")
    notes = (
        *printed.doubts,
        unmatched if start.expects_printed_metrics(job, printed) else "",
        *row.notes,
    )
    return replace(row, numbers=both.numbers, series=both.series, notes=notes)


def _staleness_notes(outcome: str, verdict: Verdict | None) -> Sequence[str]:
    """Return the notes in which `results --all` says why a result is stale or superseded."""
    if verdict is None:
        return [f"{outcome}, but its run has since repeated or dropped this task"]
    result = None if outcome == "started" else outcome
    view = with_staleness_verdict(NodeView("", "", "", outcome, result=result), verdict)
    return [*dict.fromkeys((*result_notes(view), *view.remarks))]


def _runs_with_listed_jobs(records: Records) -> list[_Experiment]:
    """Return each recorded run with the jobs that `results --all` lists for it.

    Those are the successful jobs and each task's last try.  A result that `--resume` reused appears
    only under the latest run to use it, so that a sweep stays together.
    """
    seen: set[str] = set()
    experiments = []
    for start in reversed(records.starts):
        by_node = {job.node: job for job in start.jobs.values()}
        last = {job.id for job in by_node.values() if job.began_at or job.cause}
        jobs = [
            job
            for job in start.jobs.values()
            if job.id not in seen and (job.outcome == "succeeded" or job.id in last)
        ]
        seen.update(start.jobs)
        jobs.sort(key=lambda job: (job.group, len(job.node), job.node))
        experiments.append((start, jobs))
    return experiments[::-1]


def _filter_by_names(experiments: list[_Experiment], names: Sequence[str]) -> list[_Experiment]:
    """Filter the runs and their jobs by `names`, which may name runs, groups or nodes.

    If no group or node is named, a run keeps only its jobs with a `matrix` or a `summary`, provided
    it has any.  Raises RequestRefused for an unknown name.
    """
    runs = {name for start, _ in experiments for name in _run_name_and_label(start)}.intersection(
        names
    )
    parts = set(names) - runs
    known = (name for _, jobs in experiments for job in jobs for name in (job.group, job.node))
    if parts and (unknown := parts.difference(known)):
        listed = (
            join_first_few(sorted({start.record.run for start, _ in experiments}), 30) or "none"
        )
        raise RequestRefused(
            f"no record of a run, group or node named {min(unknown)}; the runs are: {listed}"
        )
    chosen = []
    for start, jobs in experiments:
        if not runs or runs & _run_name_and_label(start):
            # By default, show only groups with a matrix or metrics.  Find them in `groups`, because
            # `jobs` lacks any results that a later run has reused.
            groups = start.record.groups
            compared = {g.name for g in groups if g.summary or g.scalars or any(g.tasks.values())}
            usual = [job for job in jobs if job.values or job.group in compared or not compared]
            named = [job for job in jobs if job.node in parts or job.group in parts]
            chosen.append((start, named if parts else usual))
    return chosen


def _filter_by_settings(experiments: list[_Experiment], words: Sequence[str]) -> list[_Experiment]:
    """Keep the jobs that have these settings, such as "lr=0.1".  Raises RequestRefused."""
    named: dict[str, JobRecord] = {}
    for start, jobs in experiments:
        for job in jobs:
            # Give each job a unique key for `jobs_matching`.  Node names would not do, because
            # several records can have the same node name, even within a run.
            named[f"{start.record.id}/{job.group}-{len(named)}"] = job
    matching = jobs_matching(words, {name: job.values for name, job in named.items()})
    ids = {named[name].id for name in matching}
    return [(start, [job for job in jobs if job.id in ids]) for start, jobs in experiments]


def _run_name_and_label(start: RecordedStart) -> set[str]:
    """Return the two names that select a recorded run: NAME and NAME@HASH."""
    return {start.record.run, recorded_run_label(start.record)}


def _differing_settings_getter(jobs: Sequence[JobRecord]) -> Callable[[JobRecord], dict[str, str]]:
    """Return a function that maps a job to the settings that distinguish it from the other `jobs`.

    Matrix variables are compared among all jobs.  Other settings are compared within a group, since
    the steps of a pipeline differ in nearly everything.
    """
    varied = _varying_keys([job.values for job in jobs])
    variants: dict[str, dict[object, dict[str, str]]] = defaultdict(dict)
    others = {}
    for job in jobs:
        env = tuple(pair for pair in job.env.items() if pair[0] not in job.values)
        key = job.command, job.args, job.setup, job.image, env, *job.inputs.items()
        if key not in variants[job.group]:
            variants[job.group][key] = dict(_group_settings(job))
        others[job.id] = variants[job.group][key]
    for group in variants.values():
        _drop_common_settings(group.values())
    return lambda job: {n: v for n, v in job.values.items() if n in varied} | others[job.id]


def _group_settings(job: JobRecord) -> Iterator[tuple[str, str]]:
    """Yield the job's command, setup, image, `env` and `inputs`, as (column name, value) pairs."""
    command = f"{job.command} {shlex.join(job.args)}".strip()
    for name, text in ("command", command), ("setup", job.setup), ("image", job.image):
        if text:
            yield f"group.{name}" if name in job.values else name, text
    yield from ((f"env.{name}", text) for name, text in job.env.items() if name not in job.values)
    yield from ((f"inputs.{name}", path) for name, path in job.inputs.items())


def _drop_common_settings(variants: Collection[dict[str, str]]) -> None:
    """Delete, in place, each setting that has the same value in all of these dictionaries.

    The setting `command` is shortened to the arguments that differ.
    """
    # Leave out skipped jobs, which have recorded no settings.
    known = [settings for settings in variants if settings]
    varied = _varying_keys(known)
    short = commands_without_common_args({settings.get("command", "") for settings in known})
    for settings in known:
        for name in settings.keys() - varied:
            del settings[name]
        if "command" in settings:
            settings["command"] = short[settings["command"]]


def _varying_keys(rows: Sequence[dict[str, str]]) -> set[str]:
    """Return the keys that do not have the same value in all of these dictionaries."""
    names = {name for row in rows for name in row}
    return {name for name in names if any(row.get(name) != rows[0].get(name) for row in rows)}


def commands_without_common_args(commands: Collection[str]) -> dict[str, str]:
    """Map each command to a short form without the arguments that all the commands have in common.

    If two short forms would be equal, no command is shortened.
    """
    words = {command: _ARGUMENT.findall(command) for command in commands}
    shared = set.intersection(*map(set, words.values())) if words else set()
    short = {
        command: " ".join(word for word in own if word not in shared)
        for command, own in words.items()
    }
    is_distinct = len({*short.values()}) == len(short)
    return short if is_distinct else {command: command for command in commands}
