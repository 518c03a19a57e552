"""Shortens a status that has too many rows, and fits `status --watch` into the terminal."""

from collections.abc import Iterable
from textwrap import wrap

from msgspec.structs import asdict, replace

from cluster_reconciler.actors.interfaces.cli.running import tables
from cluster_reconciler.actors.reports.unlisted import EXAMPLES, tasks_to_hide
from cluster_reconciler.actors.runs.control.api.jobs import job_nodes
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.api.short_status import (
    CollapsedTasks,
    ShortStatus,
    unlisted_tasks,
)

_ROUTINE_STATES = ("succeeded", "queued", "skipped", "cancelled")
_SHORTENING_STEPS = (
    (_ROUTINE_STATES, EXAMPLES),
    (_ROUTINE_STATES, 1),
    ((*_ROUTINE_STATES, "failed"), 1),
)
"""Ever shorter forms: the states whose jobs are counted, and how many of each stay listed."""


def shorten_status(status: RunStatus) -> RunStatus:
    """Shorten a long status by showing most succeeded and queued tasks only as counts.

    A status from a running reconciler is returned unchanged, because it is already shortened.
    """
    if status.run.pid is not None:
        return status
    # Always list failed and finishing jobs individually.  In a saved status they can lack an
    # `attempt`, and would then be mistaken for queued jobs.
    jobs = (job for job in job_nodes(status) if job.state not in {"failed", "finishing"})
    calm = (job for job in jobs if job.state == "succeeded" or not job.attempt)
    return _collapse_jobs(status, calm, EXAMPLES, is_tight=False)


def fit_status_to_screen(text: str, status: RunStatus, width: int, height: int) -> list[str]:
    """Shorten `text`, the formatted `status`, so that it fits the screen of `status --watch`.

    The status of an ended run is not redrawn, so it may scroll.
    """
    lines = _wrap_lines(text, width)
    if status.run.state == "ended":
        return lines
    counts = _wrap_lines("\n".join(tables.unlisted_task_lines(status)), width)
    for states, examples in _SHORTENING_STEPS:
        if len(lines) < height:
            return lines
        jobs = (job for job in job_nodes(status) if job.state in states)
        short = _collapse_jobs(status, jobs, examples, is_tight=True)
        if len(short.nodes) < len(status.nodes):
            lines = _wrap_lines("\n".join(tables.status_lines(short, width)), width)
            counts = _wrap_lines("\n".join(tables.unlisted_task_lines(short)), width)
    if len(lines) < height:
        return lines
    counts = counts[: height // 3]
    first = lines[: height - 2 - len(counts)]
    return [*first, f"and {len(lines) - len(first) - len(counts)} more lines", *counts]


def _collapse_jobs(
    status: RunStatus, jobs: Iterable[NodeView], examples: int, *, is_tight: bool
) -> ShortStatus:
    """Return a copy of `status` in which most of `jobs` are counted instead of listed.

    `examples` is the number of jobs that stay listed for each group and state.
    """
    kinds: dict[tuple[str, str], list[NodeView]] = {}
    for job in jobs:
        kinds.setdefault((job.group, job.state), []).append(job)
    counted: dict[str, CollapsedTasks] = {}
    for alike in kinds.values():
        have_run = alike[0].state in {"succeeded", "failed"}
        others = tasks_to_hide(alike, examples, have_run=have_run, is_tight=is_tight)
        counted |= {job.node: CollapsedTasks(job, (job.node,)) for job in others}
    return replace(
        ShortStatus(**asdict(status)),
        nodes=tuple(node for node in status.nodes if node.node not in counted),
        unlisted=(*unlisted_tasks(status), *counted.values()),
    )


def _wrap_lines(text: str, width: int) -> list[str]:
    return [part for line in text.splitlines() for part in wrap(line, width) or [""]]
