"""The results of jobs as text, and the exit code that follows from them."""

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from itertools import islice
from math import isnan
from typing import cast

from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli import exit_codes
from cluster_reconciler.actors.interfaces.cli.output import aligned_table
from cluster_reconciler.actors.interfaces.cli.repeated_causes import RepeatedErrorTracker
from cluster_reconciler.actors.runs.control.api.causes import number_causes, split_at_exit_message
from cluster_reconciler.actors.runs.control.api.costs import why_out_of_budget
from cluster_reconciler.actors.runs.control.api.jobs import (
    blocking_failures_by_step,
    count_jobs_lacking_outputs,
    failover_text,
    job_counts_text,
    job_nodes,
    may_share_outputs_folder,
    notable_missing_outputs,
    relative_if_under_cwd,
    uses_provider_lists,
    why_unsuccessful,
)
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.api.short_status import unlisted_tasks
from cluster_reconciler.actors.runs.control.api.stale_jobs import (
    result_notes,
    stale_summary_lines,
    unwritten_outputs_note,
)
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.selection import (
    hint,
    locate_run_files,
    rerun_instruction,
)
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.judged import StatusWithStaleness
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.support.durations import format_duration
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.matrix import row_text
from cluster_reconciler.messages.start_mode import Mode
lazy from cluster_reconciler.actors.interfaces.cli.columns import (
    Column,
    ColumnRole,
    FittedTable,
    fit_table,
    node_table_columns,
    split_rows_into_tables,
)
lazy from cluster_reconciler.actors.runs.control.run_dir import missing_files, recorded, summaries
lazy from cluster_reconciler.actors.runs.control.run_dir.summaries import JobRow
lazy from cluster_reconciler.executors.sources.code import has_nothing_to_restore

ROWS_MAX = 20
"""The most jobs that the results table lists individually.  With more, jobs of the same group and
state are merged into one row.
"""
FAILED_MAX = 10
"""The most failed jobs, and cancelled jobs, that are still listed individually when a long results
table merges its rows.
"""

NOTES_MAX = 5
"""The most notes on metrics below the table at the end of a run."""

SEE_NODE = "see `status NODE`"
SEE_RESULTS = "see `results`"
"""Hints on where to find the columns that do not fit into a table of nodes."""

_MISSING_FILE = lazy_pattern(
    r"(?i)no such file|not ?found|not exist|non-?existent|(?:can't|not|to) (?:open|find)"
)
_MISSING_REPOSITORY = lazy_pattern(
    r"(?i)not a git repository|InvalidGitRepository|Command '\W*git\b.* exit status 12[89]"
)
_COLUMNS = ("NODE", "STATE", "EXIT CODE", "DURATION", "OUTPUTS")
_Rows = Sequence[Sequence[NodeView]]
_Metrics = Mapping[str, Mapping[str, float]]


def result_lines(
    status: RunStatus,
    *,
    condensed: bool = True,
    numbers: Mapping[str, JobRow] | None = None,
    width: int | None = None,
    others: Sequence[NodeView] = (),
) -> Iterator[str]:
    """Yield the lines of a table of the jobs, with the cause below each failed job.

    With `condensed`, similar jobs share a row if there are more than `ROWS_MAX` jobs.  `numbers`
    has the jobs' metrics, by node name.  `width` is that of the terminal, if there is one.
    `others` are the nodes of a neighbouring table, whose settings are compared too.
    """
    jobs = job_nodes(status)
    rows = (
        _merge_jobs_into_rows(jobs)
        if condensed and len(jobs) > ROWS_MAX
        else [[node] for node in jobs]
    )
    metrics = values_by_metric(numbers or {})
    causes = RepeatedErrorTracker()
    tables = _split_tables(rows, metrics) if width and metrics else [(rows, metrics)]
    for index, (part, own) in enumerate(tables):
        if index:
            yield ""
        yield from _job_table_lines(
            part, own, width, others, causes, with_provider=uses_provider_lists(status)
        )
    yield from _missing_file_hints(status, jobs)
    yield from map(printable, _metric_notes(jobs, numbers or {}))
    with_remarks = not condensed or is_controller()
    yield from map(
        printable, stale_summary_lines(jobs, unlisted_tasks(status), with_remarks=with_remarks)
    )


def _split_tables(rows: _Rows, metrics: _Metrics) -> Iterator[tuple[_Rows, _Metrics]]:
    """Split job rows into tables, so that groups with different columns are shown separately.

    Yield the rows and the metrics of each table.
    """

    def metrics_of(part: _Rows) -> _Metrics:
        """Return the metrics for which at least one job in these table rows has a value."""
        nodes = {node.node for row in part for node in row}
        return {name: values for name, values in metrics.items() if not nodes.isdisjoint(values)}

    filled = ((row[0].group, [*_matrix_values_of_row(row), *metrics_of([row])]) for row in rows)
    for indexes in split_rows_into_tables(filled):
        part = [rows[index] for index in indexes]
        yield part, metrics_of(part)


def _job_table_lines(
    rows: _Rows,
    metrics: _Metrics,
    width: int | None,
    others: Sequence[NodeView],
    causes: RepeatedErrorTracker,
    *,
    with_provider: bool,
) -> Iterator[str]:
    """Yield the lines of one table of job results, with any notes below each row."""
    cells = [[*map(printable, _job_row_cells(row))] for row in rows]
    columns = [*_COLUMNS]
    if with_provider:
        columns.insert(2, "PROVIDER")
        for row, row_cells in zip(rows, cells, strict=True):
            row_cells.insert(2, printable(_provider_cell(row)))
    if width is None:
        heading, *lines = _full_width_table_lines(rows, columns, cells, metrics)
        below = []
    else:
        table = _table_fitted_to_terminal(rows, columns, cells, metrics, width, others)
        heading, *lines = table.lines
        below = table.below
    yield heading
    for row, line in zip(rows, lines, strict=True):
        yield line
        yield from (printable(f"    {note}") for note in _notes_below_row(row, causes))
    yield from below


def _full_width_table_lines(
    rows: _Rows, columns: list[str], cells: list[list[str]], metrics: _Metrics
) -> list[str]:
    """Return the lines of the job table with its metrics and settings, without a width limit."""
    for name, values in metrics.items():
        columns.insert(-1, printable(name))
        for row, row_cells in zip(rows, cells, strict=True):
            row_cells.insert(-1, range_text(values[n.node] for n in row if n.node in values))
    if any(map(_matrix_values_of_row, rows)):
        columns.insert(1, "VALUES")
        for row, row_cells in zip(rows, cells, strict=True):
            row_cells.insert(1, printable(row_text(_matrix_values_of_row(row))) or "-")
    return aligned_table(columns, cells).split("\n")


def _table_fitted_to_terminal(
    rows: _Rows,
    headings: list[str],
    cells: list[list[str]],
    metrics: _Metrics,
    width: int,
    others: Sequence[NodeView],
) -> FittedTable:
    """Build the job table with its metrics and settings, hiding columns that exceed `width`."""
    roles = {"OUTPUTS": ColumnRole.NOTE} if len(rows) == 1 else {}
    settings = [*map(_matrix_values_of_row, rows)]
    table = node_table_columns(headings, cells, settings, roles, [n.values for n in others])
    for name, values in metrics.items():
        of_rows = ([values[n.node] for n in row if n.node in values] for row in rows)
        texts = [range_text(numbers, keeps_integers=True) for numbers in of_rows]
        table.insert(-1, Column(printable(name), texts, ColumnRole.NUMBER))
    return fit_table(table, width, SEE_RESULTS if metrics else SEE_NODE)


def _matrix_values_of_row(row: Sequence[NodeView]) -> Mapping[str, str]:
    """Return the matrix values of a table row's job, or {} if the row merges several jobs."""
    return row[0].values if len(row) == 1 else {}


def _notes_below_row(row: Sequence[NodeView], causes: RepeatedErrorTracker) -> Iterator[str]:
    """Yield the notes to print below a row of the results table, such as missing outputs.

    Errors and failovers are included only if the row shows a single job.
    """
    job, *others = row
    if not others and job.error and job.state != "stopped":
        yield causes.abbreviate_repeat(job.error, job.node)
    if not others and job.failover and job.failover.has_details_to_show:
        yield failover_text(job.failover)
    if missing := Counter(name for node in row for name in notable_missing_outputs(node)):
        yield f"missing outputs: {', '.join(missing)}"
    if note := unwritten_outputs_note(name for node in row for name in node.unwritten_outputs):
        yield note


def result_text(status: RunStatus, width: int | None = None) -> str:
    """Return the table of jobs, followed by a line that counts them by state."""
    is_alike = width is not None and _failures_share_cause(status)
    shown = (
        replace(status, nodes=tuple(map(_without_failure_details, status.nodes)))
        if is_alike
        else status
    )
    lines = result_lines(shown, numbers=_job_metrics(status), width=width)
    jobs = job_nodes(status)
    last = job_counts_text(
        (node.shown_state for node in jobs), count_jobs_lacking_outputs(jobs, status.groups)
    )
    if is_alike:
        last += "; all failures have the same cause"
    return "\n".join([*lines, *_package_and_pruning_notes(status), last])


def _failures_share_cause(status: RunStatus) -> bool:
    """Return whether several jobs have failed, all with the error that the run's summary quotes."""
    failed = [job for job in job_nodes(status) if job.state == "failed"]
    if len(failed) < 2 or why_out_of_budget(status) or not all(job.exit_code for job in failed):
        return False
    errors = [split_at_exit_message(job.error or "")[1] for job in failed]
    causes = {*number_causes(zip(failed, errors, strict=True)).values()}
    summary = why_unsuccessful(status) or ""
    return len(causes) == 1 and any(error and error in summary for error in errors)


def _without_failure_details(node: NodeView) -> NodeView:
    """Return a node's status, without its error and missing outputs if the node has failed."""
    if node.state != "failed":
        return node
    return replace(node, error=None, missing_outputs=())


def _missing_file_hints(status: RunStatus, jobs: Sequence[NodeView]) -> Iterator[str]:
    """Yield hints for the jobs whose error message says that a file or `.git` was not found."""
    failed = [job for job in jobs if job.error and _MISSING_FILE.search(job.error)]
    use_git = [job for job in jobs if job.error and _MISSING_REPOSITORY.search(job.error)]
    if not (failed or use_git):
        return
    files = Connection(locate_run_files(status.run), None, polls=True).current_files()
    if start := recorded.start_record_of(files):
        yield from missing_files.uncopied_file_hints(start, failed, use_git, status.run.file or "")


def _package_and_pruning_notes(status: RunStatus) -> tuple[str, ...]:
    """Return notes on jobs that ran with different package versions, and on pruned trials."""
    if status.run.jobs < 2 or not status.run.succeeded:
        return ()
    files = Connection(locate_run_files(status.run), None, polls=True).current_files()
    jobs = job_nodes(status)
    pruning = recorded.pruning_summary(files, jobs, with_counts=False)
    return *recorded.mixed_software_lines(files, jobs), *pruning


def _job_metrics(status: RunStatus) -> dict[str, JobRow]:
    """Read the final metrics and notes of the run's jobs, and return them by node name."""
    if not (any(group.has_metrics for group in status.groups) or may_share_outputs_folder(status)):
        return {}
    files = Connection(locate_run_files(status.run), None, polls=True).current_files()
    if isinstance(files, RunFolder) and not files.path.exists():
        # Show no metrics.  A metric may contain a secret, and the values to mask are known only
        # from the run's folder, which is gone.
        return {}
    judged = StatusWithStaleness(status, logs=recorded.saved_log_folders(files))
    rows = summaries.JobMetricsReader().rows(judged, job_nodes(status), files)
    return {row.node: row for row in rows if row.age is None}


def values_by_metric(numbers: Mapping[str, JobRow]) -> dict[str, dict[str, float]]:
    """Regroup the jobs' metrics as `{metric: {node: value}}`.

    Skip values that are not numbers, and metrics with the same name as a matrix variable.
    """
    metrics: dict[str, dict[str, float]] = {}
    for row in numbers.values():
        for name, cell in row.numbers.items():
            is_number = isinstance(cell, int | float) and not isinstance(cell, bool)
            if is_number and name not in row.values:
                metrics.setdefault(name, {})[row.node] = cast("float", cell)
    return metrics


def range_text(values: Iterable[float], *, keeps_integers: bool = False) -> str:
    """Format the lowest and the highest value, such as "0.2 to 0.5", or "-" if there is none."""
    ordered = sorted(values, key=lambda value: (isnan(value), value))
    ends = ordered[:1] + ordered[-1:]
    texts = (str(n) if keeps_integers and isinstance(n, int) else f"{n:.6g}" for n in ends)
    return " to ".join(dict.fromkeys(texts)) or "-"


def _metric_notes(jobs: Sequence[NodeView], numbers: Mapping[str, JobRow]) -> Iterator[str]:
    """Yield a line for each distinct reason why metrics are missing or inexact."""
    nodes: dict[str, list[str]] = {}
    for job in (job for job in jobs if job.node in numbers):
        row = numbers[job.node]
        if job.state == "succeeded" or row.series:
            shown = "", job.error, *result_notes(job)
            for note in (note for note in row.notes if note not in shown):
                nodes.setdefault(note, []).append(job.node)
    yield from (f"{join_first_few(nodes[note])}: {note}" for note in islice(nodes, NOTES_MAX))
    if len(nodes) > NOTES_MAX:
        yield "`results` has further notes on the metrics"


def _merge_jobs_into_rows(jobs: Sequence[NodeView]) -> list[list[NodeView]]:
    """Merge jobs with the same group and state into one table row.

    The first few failed jobs and cancelled jobs keep their own rows.
    """
    alone: set[str] = set()
    for state in "failed", "cancelled":
        alone.update([node.node for node in jobs if node.shown_state == state][:FAILED_MAX])
    rows: dict[object, list[NodeView]] = {}
    for node in jobs:
        key = node.node if node.node in alone else (node.group, node.shown_state)
        rows.setdefault(key, []).append(node)
    return list(rows.values())


def _provider_cell(row: Sequence[NodeView]) -> str:
    """Format a row's PROVIDER cell: "lab" for one job, or "3 on lab, 1 on spot" for several."""
    if len(row) == 1:
        return row[0].provider or "-"
    counts = Counter(node.provider for node in row if node.provider)
    return ", ".join(f"{count} on {name}" for name, count in counts.most_common()) or "-"


def _job_row_cells(row: Sequence[NodeView]) -> tuple[str, ...]:
    """Format the name, state, exit code, duration and output folder of a table row's jobs."""
    first = row[0]
    codes = sorted({node.exit_code for node in row if node.result and node.exit_code is not None})
    times = sorted(node.duration for node in row if node.duration is not None)
    folders = [node.outputs for node in row if node.outputs]
    if len(folders) > 1:
        folders = [os.path.join(os.path.dirname(folders[0]), f"{first.group}-*")]
    return (
        first.node if len(row) == 1 else f"{first.group} ({len(row)} nodes)",
        first.shown_state,
        ", ".join(map(str, codes[:5])) or "-",
        " to ".join(dict.fromkeys(map(duration_text, times[:1] + times[-1:]))) or "-",
        relative_if_under_cwd(folders[0]) if folders else "-",
    )


def duration_text(seconds: float) -> str:
    """Format a job's duration: to a tenth of a second below ten seconds, or else to a second."""
    return f"{seconds:.1f}s" if seconds < 10 else format_duration(timedelta(seconds=round(seconds)))


def comparison_hints(status: RunStatus) -> list[str]:
    """Return a hint to use the `results` subcommand, if any job has succeeded and the jobs have
    metrics or matrix values to compare.  Otherwise return an empty list.
    """
    if status.run.jobs < 2 and not any(node.values for node in status.nodes):
        return []
    has_numbers = any(group.has_metrics for group in status.groups)
    if not (status.run.succeeded and (has_numbers or any(node.values for node in status.nodes))):
        return []
    content = "their metrics; add --sort COLUMN to rank them" if has_numbers else "their settings"
    return [printable(f"{hint(locate_run_files(status.run), 'results')} shows {content}")]


def rerun_hint(
    status: RunStatus, command: str, *, with_stale: bool = False, is_up: bool = False
) -> str:
    """Return a hint that tells the user which jobs `command` would run again.

    If failed jobs block later pipeline steps, the hint also suggests `cancel` to unblock them.
    `is_up` means that the run is still active, so that `cancel` alone starts those steps.
    """
    text = _rerun_scope_text(status, command, with_stale=with_stale)
    if not (blocked := blocking_failures_by_step(status)):
        return text
    failed = {job.node: job.group for jobs in blocked.values() for job in jobs}
    names = [*failed]
    # If many jobs have failed, shorten the hint to `cancel GROUP`, which leaves succeeded jobs
    # alone.  With pruned trials, keep the job names: `cancel GROUP` would cancel those trials too.
    if len(failed) > FAILED_MAX and not status.run.pruned:
        names = sorted({*failed.values()})
    cancel = hint(locate_run_files(status.run), "cancel", *names)
    goal = (
        f"to run {join_first_few([*blocked])} without the failed "
        f"{'jobs' if len(failed) > 1 else 'job'}"
    )
    return f"{text}; {goal}, use {cancel} {'instead' if is_up else 'first'}"


def _rerun_scope_text(status: RunStatus, command: str, *, with_stale: bool) -> str:
    """Say which jobs the suggested `command` would run again, and which it would skip."""
    if status.run.pruned and status.run.pruned == status.run.cancelled:
        return f"{command} leaves out succeeded and pruned jobs"
    if status.run.cancelled:
        undo = hint(locate_run_files(status.run), "start JOB")
        return f"{command} leaves out succeeded and cancelled jobs; {undo} undoes a cancellation"
    if with_stale:
        return f"{command} runs only the jobs that have not succeeded or are out of date"
    return f"{command} runs only the jobs that have not succeeded"


def has_running_service(status: RunStatus) -> bool:
    """Return whether `down` would interrupt a service."""
    return any(node.is_service and node.state == "running" for node in status.nodes)


def fresh_start_hints(status: RunStatus, *, with_stale: bool, is_up: bool = False) -> list[str]:
    """Return a hint on `--rerun` if failed jobs got files from an earlier try, or left any.

    `is_up` means that the run must be ended first.
    """
    run = status.run
    # Skip the jobs with a `workdir`, because `--rerun` does not remove the files there.
    groups = {group.group for group in status.groups if not group.workdir}
    failed = [job for job in job_nodes(status) if job.state == "failed" and job.group in groups]
    if not (failed and run.file):
        return []
    files = Connection(locate_run_files(run), None, polls=True).current_files()
    # A run with an open matrix refuses `--rerun`.
    if (start := recorded.start_record_of(files)) and any(g.open_matrix for g in start.groups):
        return []
    clean = {job.node for job in failed if job.outputs and has_nothing_to_restore(job.outputs)}
    jobs = [
        job for job in recorded.jobs_recorded_in(files) if job.checkpoint or job.node not in clean
    ]
    resumed = {job.node for job in jobs if job.made_from.checkpoint}
    with_files = resumed | {job.node for job in jobs if job.outputs or job.checkpoint}
    if not (names := [job.node for job in failed if job.node in with_files]):
        return []
    chosen = names if len(names) <= FAILED_MAX else ["JOB"]
    mode = Mode.STALE if with_stale else Mode.RESUME
    command = rerun_instruction(files, run.file, background=run.background, rerun=chosen, mode=mode)
    if is_up:
        cost = ", which also stops the services," if has_running_service(status) else ""
        command = f"{hint(locate_run_files(run), 'down')}{cost} and then {command}"
    if resumed.issuperset(names):
        cause = "began with files from an earlier try; if those files caused the failure"
    else:
        cause = "left files from which the next try continues; if those files may be wrong"
    return [f"{join_first_few(names)} {cause}, use {command} to start without them"]


def exit_code_for_run(status: RunStatus) -> int:
    """Return the exit code that reflects the outcome of a finished run and its jobs."""
    if status.refusal is not None:
        return exit_codes.INVALID
    if why_out_of_budget(status):
        return exit_codes.BUDGET_SPENT
    if why_unsuccessful(status):
        return exit_codes.JOBS_FAILED
    return exit_codes.LEFT_OR_DIED if status.unfetched else exit_codes.DONE
