"""The results of jobs as text, and the exit code that follows from them."""

import os
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from itertools import islice
from math import isnan
from typing import TYPE_CHECKING, cast

from cluster_reconciler.actors.cli import exit_codes
from cluster_reconciler.actors.cli.output import aligned
from cluster_reconciler.actors.cli.repeated_causes import RepeatedCauses
from cluster_reconciler.actors.control.api.costs import why_out_of_budget
from cluster_reconciler.actors.control.api.jobs import (
    count_incomplete,
    failover_text,
    jobs_of,
    lists_providers,
    short_path,
    tally,
    why_unsuccessful,
)
from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.api.short_status import unlisted_in
from cluster_reconciler.actors.control.api.stale_jobs import notes_of, stale_lines, unwritten_note
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.client.selection import files_of, hint
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.judged import Judged
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.matrix import row_text

if TYPE_CHECKING:
    from cluster_reconciler.actors.cli.columns import Fitted
    from cluster_reconciler.actors.control.run_dir.summaries import JobRow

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
"""Where the columns are that a table of nodes has no room for."""

_COLUMNS = ("NODE", "STATE", "EXIT CODE", "DURATION", "OUTPUTS")
_Rows = Sequence[Sequence[NodeView]]
_Metrics = Mapping[str, Mapping[str, float]]


def result_lines(
    status: RunStatus,
    *,
    condensed: bool = True,
    numbers: Mapping[str, "JobRow"] | None = None,
    width: int | None = None,
    others: Sequence[NodeView] = (),
) -> Iterator[str]:
    """Yield the lines of a table of the jobs, with the cause below each failed job.

    With `condensed`, similar jobs share a row if there are more than `ROWS_MAX` jobs.  `numbers`
    has the jobs' metrics, by node name.  `width` is that of the terminal, if there is one.
    `others` are the nodes of a neighbouring table, whose settings are compared too.
    """
    jobs = jobs_of(status)
    rows = _alike(jobs) if condensed and len(jobs) > ROWS_MAX else [[node] for node in jobs]
    cells = [[*map(printable, _cells(row))] for row in rows]
    columns = [*_COLUMNS]
    if lists_providers(status):
        columns.insert(2, "PROVIDER")
        for row, row_cells in zip(rows, cells, strict=True):
            row_cells.insert(2, printable(_providers_of(row)))
    metrics = by_metric(numbers or {})
    if width is None:
        heading, *lines = _whole_table(rows, columns, cells, metrics)
        below = []
    else:
        table = _fitted_table(rows, columns, cells, metrics, width, others)
        heading, *lines = table.lines
        below = table.below
    yield heading
    causes = RepeatedCauses()
    for row, line in zip(rows, lines, strict=True):
        yield line
        yield from (printable(f"    {note}") for note in _below_row(row, causes))
    yield from below
    yield from map(printable, _notes_on(jobs, numbers or {}))
    with_remarks = not condensed or is_controller()
    yield from map(printable, stale_lines(jobs, unlisted_in(status), with_remarks=with_remarks))


def _whole_table(
    rows: _Rows, columns: list[str], cells: list[list[str]], metrics: _Metrics
) -> list[str]:
    """Add the numbers and the settings to the table, and return its lines for a pipe."""
    for name, values in metrics.items():
        columns.insert(-1, printable(name))
        for row, row_cells in zip(rows, cells, strict=True):
            row_cells.insert(-1, range_text(values[n.node] for n in row if n.node in values))
    if any(map(_settings_of, rows)):
        columns.insert(1, "VALUES")
        for row, row_cells in zip(rows, cells, strict=True):
            row_cells.insert(1, printable(row_text(_settings_of(row))) or "-")
    return aligned(columns, cells).split("\n")


def _fitted_table(
    rows: _Rows,
    headings: list[str],
    cells: list[list[str]],
    metrics: _Metrics,
    width: int,
    others: Sequence[NodeView],
) -> "Fitted":
    from cluster_reconciler.actors.cli import columns  # noqa: PLC0415  # only for a terminal

    roles = {"OUTPUTS": columns.Role.NOTE} if len(rows) == 1 else {}
    settings = [*map(_settings_of, rows)]
    table = columns.node_columns(headings, cells, settings, roles, [n.values for n in others])
    for name, values in metrics.items():
        of_rows = ([values[n.node] for n in row if n.node in values] for row in rows)
        texts = [range_text(numbers, keeps_integers=True) for numbers in of_rows]
        table.insert(-1, columns.Column(printable(name), texts, columns.Role.NUMBER))
    return columns.fit(table, width, SEE_RESULTS if metrics else SEE_NODE)


def _settings_of(row: Sequence[NodeView]) -> Mapping[str, str]:
    return row[0].values if len(row) == 1 else {}


def _below_row(row: Sequence[NodeView], causes: RepeatedCauses) -> Iterator[str]:
    """Yield a single job's cause and failover, and what the row's jobs have not made."""
    job, *others = row
    if not others and job.error and job.state != "stopped":
        yield causes.shortened(job.error, job.node)
    if not others and job.failover and job.failover.is_news:
        yield failover_text(job.failover)
    if missing := Counter(name for node in row for name in node.missing_outputs):
        yield f"missing outputs: {', '.join(missing)}"
    if note := unwritten_note(name for node in row for name in node.unwritten_outputs):
        yield note


def result_text(status: RunStatus, width: int | None = None) -> str:
    """Return the table of jobs, followed by a line that counts them by state."""
    lines = result_lines(status, numbers=_numbers_of(status), width=width)
    jobs = jobs_of(status)
    last = tally((node.shown_state for node in jobs), count_incomplete(jobs, status.groups))
    return "\n".join([*lines, *_mixed_software(status), last])


def _mixed_software(status: RunStatus) -> tuple[str, ...]:
    if status.run.succeeded < 2:
        return ()
    from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

    files = Connection(files_of(status.run), None, polls=True).readable()
    return recorded.mixed_software_in(files, jobs_of(status))


def _numbers_of(status: RunStatus) -> dict[str, "JobRow"]:
    if not any(group.has_numbers for group in status.groups):
        return {}
    from cluster_reconciler.actors.control.run_dir import recorded, summaries  # noqa: PLC0415  # slow

    files = Connection(files_of(status.run), None, polls=True).readable()
    if isinstance(files, RunFolder) and not files.path.exists():
        return {}  # Without the run's records, a secret among the numbers would not be masked.
    judged = Judged(status, logs=recorded.kept_logs(files))
    rows = summaries.Summaries().rows(judged, jobs_of(status), files)
    return {row.node: row for row in rows if row.age is None}


def by_metric(numbers: Mapping[str, "JobRow"]) -> dict[str, dict[str, float]]:
    """Return each metric's value by node name, without texts and repeated settings."""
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


def _notes_on(jobs: Sequence[NodeView], numbers: Mapping[str, "JobRow"]) -> Iterator[str]:
    """Yield a line for each distinct reason why numbers are missing or inexact."""
    nodes: dict[str, list[str]] = {}
    for job in (job for job in jobs if job.node in numbers):
        row = numbers[job.node]
        if job.state == "succeeded" or row.series:
            for note in (note for note in row.notes if note and note not in notes_of(job)):
                nodes.setdefault(note, []).append(job.node)
    yield from (f"{some(nodes[note])}: {note}" for note in islice(nodes, NOTES_MAX))
    if len(nodes) > NOTES_MAX:
        yield "`results` has further notes on the numbers"


def _alike(jobs: Sequence[NodeView]) -> list[list[NodeView]]:
    alone: set[str] = set()
    for state in "failed", "cancelled":
        alone.update([node.node for node in jobs if node.shown_state == state][:FAILED_MAX])
    rows: dict[object, list[NodeView]] = {}
    for node in jobs:
        key = node.node if node.node in alone else (node.group, node.shown_state)
        rows.setdefault(key, []).append(node)
    return list(rows.values())


def _providers_of(row: Sequence[NodeView]) -> str:
    """Name the provider of a single job, or count the jobs of a merged row by provider."""
    if len(row) == 1:
        return row[0].provider or "-"
    counts = Counter(node.provider for node in row if node.provider)
    return ", ".join(f"{count} on {name}" for name, count in counts.most_common()) or "-"


def _cells(row: Sequence[NodeView]) -> tuple[str, ...]:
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
        short_path(folders[0]) if folders else "-",
    )


def duration_text(seconds: float) -> str:
    """Format a job's duration: to a tenth of a second below ten seconds, or else to a second."""
    return f"{seconds:.1f}s" if seconds < 10 else format_duration(timedelta(seconds=round(seconds)))


def comparison_hints(status: RunStatus) -> list[str]:
    """Return a hint to use the `results` subcommand, if any job has succeeded and the jobs have
    metrics or matrix values to compare.  Otherwise return an empty list.
    """
    has_numbers = any(group.has_numbers for group in status.groups)
    if not (status.run.succeeded and (has_numbers or any(node.values for node in status.nodes))):
        return []
    content = "their numbers; add --sort COLUMN to rank them" if has_numbers else "their settings"
    return [printable(f"{hint(files_of(status.run), 'results')} shows {content}")]


def rerun_hint(status: RunStatus, command: str, *, with_stale: bool = False) -> str:
    """Return the hint that this command reruns only the unsuccessful jobs, or also stale ones."""
    if status.run.pruned and status.run.pruned == status.run.cancelled:
        return f"{command} leaves out succeeded and pruned jobs"
    if status.run.cancelled:
        undo = hint(files_of(status.run), "start JOB")
        return f"{command} leaves out succeeded and cancelled jobs; {undo} undoes a cancellation"
    if with_stale:
        return f"{command} runs only the jobs that have not succeeded or are out of date"
    return f"{command} runs only the jobs that have not succeeded"


def exit_code_of(status: RunStatus) -> int:
    """Return the exit code that reflects the outcome of a finished run and its jobs."""
    if status.refusal is not None:
        return exit_codes.INVALID
    if why_out_of_budget(status):
        return exit_codes.BUDGET_SPENT
    if why_unsuccessful(status):
        return exit_codes.JOBS_FAILED
    return exit_codes.LEFT_OR_DIED if status.unfetched else exit_codes.DONE
