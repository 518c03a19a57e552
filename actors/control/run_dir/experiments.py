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

from cluster_reconciler.actors.control.api.reports import NodeView
from cluster_reconciler.actors.control.api.result_table import EXPERIMENT, SUPERSEDED, ResultTable
from cluster_reconciler.actors.control.api.stale_jobs import notes_of, unwritten_note, with_verdict
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.intake import take_in
from cluster_reconciler.actors.control.run_dir.judging import StartJudge
from cluster_reconciler.actors.control.run_dir.projects import project_of
from cluster_reconciler.actors.control.run_dir.recorded import (
    kept_log,
    mixed_software,
    project_records,
    start_label,
)
from cluster_reconciler.actors.control.run_dir.summaries import (
    JobRow,
    extremes_among,
    jobs_matching,
    table_of,
    unchecked_calls,
)
from cluster_reconciler.actors.logs.scalars import Printed, read_printed
from cluster_reconciler.actors.records.reader import RecordedStart, Records
from cluster_reconciler.actors.records.summary import Summary, series_of
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.verdicts import Verdict, is_stale

_ARGUMENT = re.compile(r"-[^\s=]+ +(?!-\D)\S+|\S+")
"""Matches a word of a command, or a flag together with its value."""

_Experiment = tuple[RecordedStart, list[JobRecord]]


def experiments_table(
    directory: Path, names: Sequence[str] = (), wanted: Sequence[str] = ()
) -> ResultTable:
    """Build the table of all jobs in this directory's project, or of these runs, groups or nodes.

    `wanted` is as in `table_of`.  Raises RequestRefused for an unknown name.
    """
    project = project_of(directory) or directory
    faults = take_in(str(project))
    with_series = bool(extremes_among(wanted))
    records = project_records(directory)
    runs = {name for start in records.starts for name in _names_of(start)}
    settings = [name for name in names if "=" in name and name not in runs]
    experiments = _chosen(_experiments(records), [name for name in names if name not in settings])
    if settings:
        experiments = _with_settings(experiments, settings)
    with closing(StartJudge(records)) as judge:
        rows = _rows(records, judge, experiments, with_series)
    done = (job.values for _, jobs in experiments for job in jobs if job.outcome == "succeeded")
    warnings = [*faults, *judge.warnings, *unchecked_calls(done)]
    mixed = mixed_software(_named_jobs(experiments), records.homes())
    has_list = any(g.has_had_list for start in records.starts for g in start.record.groups)
    table = table_of(project.name, rows, EXPERIMENT, warnings, wanted, with_provider=has_list)
    return replace(table, mixed_software=mixed)


def _named_jobs(experiments: list[_Experiment]) -> Iterator[tuple[str, JobRecord]]:
    for start, jobs in experiments:
        for job in jobs:
            yield f"{start_label(start.record)}/{job.node}", job


class _JudgedStart:
    """Holds the verdicts on a recorded run's `jobs`, and says which numbers each should have."""

    def __init__(self, judge: StartJudge, start: RecordedStart, jobs: list[JobRecord]) -> None:
        groups = start.record.groups
        self.label = start_label(start.record)
        self.began_at = start.record.began_at
        self.verdicts = judge.verdicts(start)
        """The verdicts by record id.  A job has none if its task was since repeated or dropped."""
        self._edited = judge.edited_scalars(start)
        self.scalars = {group.name: group.scalars for group in groups} | self._edited
        # Of a gang, usually one member reports the numbers.
        self._gangs = {group.name for group in groups if group.together}
        self._gangs_with_file = self._gangs.intersection(job.group for job in jobs if job.numbers)

    def fault_of(self, job: JobRecord) -> str:
        """Return why the job has no summary, or "" if it has one or none was expected."""
        if job.never_ran:
            return job.cause
        if job.id not in self.verdicts or job.outcome in {"stopped", "cancelled"}:
            return ""
        if job.group in self._gangs_with_file:
            return ""
        return job.summary_fault

    def patterns_to_reread(self, job: JobRecord) -> dict[str, str]:
        """Return the edited `scalars` with which to search the job's log anew, if any."""
        if job.id not in self.verdicts or job.outcome == "started":
            return {}
        return self._edited.get(job.group, {})

    def expects_lines(self, job: JobRecord, printed: Printed) -> bool:
        """Return whether a pattern that matches no line of the job's log deserves a note."""
        if job.never_ran:
            return False
        if printed.series:
            return True
        return job.group not in self._gangs and bool(job.printed)


def _rows(
    records: Records, judge: StartJudge, experiments: list[_Experiment], with_series: bool
) -> list[JobRow]:
    """Return a row for each job, with the numbers of its summary and those that it has printed."""
    settings_of = _differing_settings([job for _, jobs in experiments for job in jobs])
    notes_on = cache(_notes_on)
    date_of = cache(lambda minute: time.strftime("%Y-%m-%d %H:%M", time.localtime(60 * minute)))

    def summary_row(start: _JudgedStart, job: JobRecord) -> JobRow:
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
                start.fault_of(job),
                *notes_on(job.outcome, verdict),
                unwritten_note(job.unwritten_outputs),
                job.pruned.text if job.pruned else "",
            ),
            is_stale=is_stale(verdict),
            leading=(start.label, date, commit or None),
            series=series_of(job.extremes) if with_series else {},
            provider=job.ran_on,
            folder=records.folder_of(job),
            pruned=job.pruned if verdict else None,
        )

    rows: list[JobRow] = []
    for recorded, jobs in experiments:
        if jobs:  # Judging a run is slow, and may add warnings.
            start = _JudgedStart(judge, recorded, jobs)
            rows += (_with_printed(summary_row(start, job), records, start, job) for job in jobs)
    return rows


def _printed(records: Records, job: JobRecord, edited: dict[str, str]) -> Printed:
    """Return a job's recorded `scalars`, or what the `edited` patterns find in its log."""
    log = kept_log(records, job) if edited else None
    found = log and read_printed(log, edited, job.attempt, is_over=True)
    return found or Printed.from_record(job, is_outdated=bool(edited))


def _with_printed(row: JobRow, records: Records, start: _JudgedStart, job: JobRecord) -> JobRow:
    """Add to a job's row the numbers that it has printed, if its group has `scalars`."""
    patterns = start.scalars.get(job.group)
    if not patterns:
        return row
    printed = _printed(records, job, start.patterns_to_reread(job))
    both = printed.added_to(Summary(row.numbers, series=row.series), patterns)
    unmatched = printed.unmatched(patterns, is_over=row.state != "started")
    notes = *printed.doubts, unmatched if start.expects_lines(job, printed) else "", *row.notes
    return replace(row, numbers=both.numbers, series=both.series, notes=notes)


def _notes_on(outcome: str, verdict: Verdict | None) -> Sequence[str]:
    if verdict is None:
        return [f"{outcome}, but its run has since repeated or dropped this task"]
    result = None if outcome == "started" else outcome
    view = with_verdict(NodeView("", "", "", outcome, result=result), verdict)
    return [*dict.fromkeys((*notes_of(view), *view.remarks))]


def _experiments(records: Records) -> list[_Experiment]:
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


def _chosen(experiments: list[_Experiment], names: Sequence[str]) -> list[_Experiment]:
    """Filter the runs and their jobs by `names`, which may name runs, groups or nodes.

    If no group or node is named, a run keeps only its jobs with a `matrix` or a `summary`, provided
    it has any.  Raises RequestRefused for an unknown name.
    """
    runs = {name for start, _ in experiments for name in _names_of(start)}.intersection(names)
    parts = set(names) - runs
    known = (name for _, jobs in experiments for job in jobs for name in (job.group, job.node))
    if parts and (unknown := parts.difference(known)):
        listed = some(sorted({start.record.run for start, _ in experiments}), 30) or "none"
        raise RequestRefused(
            f"no run, group or node {min(unknown)} is recorded here; the runs are: {listed}"
        )
    chosen = []
    for start, jobs in experiments:
        if not runs or runs & _names_of(start):
            # The groups decide, because `jobs` lacks the results that a later start has kept.
            groups = start.record.groups
            compared = {g.name for g in groups if g.summary or g.scalars or any(g.tasks.values())}
            usual = [job for job in jobs if job.values or job.group in compared or not compared]
            named = [job for job in jobs if job.node in parts or job.group in parts]
            chosen.append((start, named if parts else usual))
    return chosen


def _with_settings(experiments: list[_Experiment], words: Sequence[str]) -> list[_Experiment]:
    """Keep the jobs that have these settings, such as "lr=0.1".  Raises RequestRefused."""
    named: dict[str, JobRecord] = {}
    for start, jobs in experiments:
        for job in jobs:  # A node's own name may recur, even within a run.
            named[f"{start.record.id}/{job.group}-{len(named)}"] = job
    matching = jobs_matching(words, {name: job.values for name, job in named.items()})
    ids = {named[name].id for name in matching}
    return [(start, [job for job in jobs if job.id in ids]) for start, jobs in experiments]


def _names_of(start: RecordedStart) -> set[str]:
    return {start.record.run, start_label(start.record)}


def _differing_settings(jobs: Sequence[JobRecord]) -> Callable[[JobRecord], dict[str, str]]:
    """Return a function that maps a job to the settings that distinguish it from the other `jobs`.

    Matrix variables are compared among all jobs.  Other settings are compared within a group, since
    the steps of a pipeline differ in nearly everything.
    """
    varied = _varied([job.values for job in jobs])
    variants: dict[str, dict[object, dict[str, str]]] = defaultdict(dict)
    others = {}
    for job in jobs:
        env = tuple(pair for pair in job.env.items() if pair[0] not in job.values)
        key = job.command, job.args, job.setup, job.image, env, *job.inputs.items()
        if key not in variants[job.group]:
            variants[job.group][key] = dict(_group_settings(job))
        others[job.id] = variants[job.group][key]
    for group in variants.values():
        _keep_differences(group.values())
    return lambda job: {n: v for n, v in job.values.items() if n in varied} | others[job.id]


def _group_settings(job: JobRecord) -> Iterator[tuple[str, str]]:
    command = f"{job.command} {shlex.join(job.args)}".strip()
    for name, text in ("command", command), ("setup", job.setup), ("image", job.image):
        if text:
            yield f"group.{name}" if name in job.values else name, text
    yield from ((f"env.{name}", text) for name, text in job.env.items() if name not in job.values)
    yield from ((f"inputs.{name}", path) for name, path in job.inputs.items())


def _keep_differences(variants: Collection[dict[str, str]]) -> None:
    """Delete, in place, each setting that has the same value in all of these dictionaries.

    The setting `command` is shortened to the arguments that differ.
    """
    known = [settings for settings in variants if settings]  # A skipped job has recorded none.
    varied = _varied(known)
    short = short_commands({settings.get("command", "") for settings in known})
    for settings in known:
        for name in settings.keys() - varied:
            del settings[name]
        if "command" in settings:
            settings["command"] = short[settings["command"]]


def _varied(rows: Sequence[dict[str, str]]) -> set[str]:
    names = {name for row in rows for name in row}
    return {name for name in names if any(row.get(name) != rows[0].get(name) for row in rows)}


def short_commands(commands: Collection[str]) -> dict[str, str]:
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
