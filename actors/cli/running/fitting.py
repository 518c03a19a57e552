"""Shortens a status that has too many rows, and fits `status --watch` into the terminal."""

from collections.abc import Iterable
from textwrap import wrap

from msgspec.structs import asdict, replace

from cluster_reconciler.actors.cli.running import tables
from cluster_reconciler.actors.control.api.jobs import jobs_of
from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.api.short_status import AlikeTasks, ShortStatus, unlisted_in
from cluster_reconciler.actors.reports.unlisted import EXAMPLES, to_count

_CALM = ("succeeded", "queued", "skipped", "cancelled")
_STEPS = ((_CALM, EXAMPLES), (_CALM, 1), ((*_CALM, "failed"), 1))
"""Ever shorter forms: the states whose jobs are counted, and how many of each stay listed."""


def shortened(status: RunStatus) -> RunStatus:
    """Count the successes and the tasks that have not begun, unless a reconciler has done that."""
    if status.run.pid is not None:
        return status
    # A task that began after the last status was saved has no attempt, even once it has ended.
    jobs = (job for job in jobs_of(status) if job.state not in {"failed", "finishing"})
    calm = (job for job in jobs if job.state == "succeeded" or not job.attempt)
    return _counting(status, calm, EXAMPLES, is_tight=False)


def fitted(text: str, status: RunStatus, width: int, height: int) -> list[str]:
    """Return fewer than `height` lines for the `status` whose whole output is `text`.

    The status of an ended run is not redrawn, so it may scroll.
    """
    lines = _wrapped(text, width)
    if status.run.state == "ended":
        return lines
    counts = _wrapped("\n".join(tables.unlisted_lines(status)), width)
    for states, examples in _STEPS:
        if len(lines) < height:
            return lines
        jobs = (job for job in jobs_of(status) if job.state in states)
        short = _counting(status, jobs, examples, is_tight=True)
        if len(short.nodes) < len(status.nodes):
            lines = _wrapped("\n".join(tables.status_lines(short, width)), width)
            counts = _wrapped("\n".join(tables.unlisted_lines(short)), width)
    if len(lines) < height:
        return lines
    counts = counts[: height // 3]
    first = lines[: height - 2 - len(counts)]
    return [*first, f"and {len(lines) - len(first) - len(counts)} more lines", *counts]


def _counting(
    status: RunStatus, jobs: Iterable[NodeView], examples: int, *, is_tight: bool
) -> ShortStatus:
    """Return the status with only `examples` of these jobs for each group and state."""
    kinds: dict[tuple[str, str], list[NodeView]] = {}
    for job in jobs:
        kinds.setdefault((job.group, job.state), []).append(job)
    counted: dict[str, AlikeTasks] = {}
    for alike in kinds.values():
        have_run = alike[0].state in {"succeeded", "failed"}
        others = to_count(alike, examples, have_run=have_run, is_tight=is_tight)
        counted |= {job.node: AlikeTasks(job, (job.node,)) for job in others}
    return replace(
        ShortStatus(**asdict(status)),
        nodes=tuple(node for node in status.nodes if node.node not in counted),
        unlisted=(*unlisted_in(status), *counted.values()),
    )


def _wrapped(text: str, width: int) -> list[str]:
    return [part for line in text.splitlines() for part in wrap(line, width) or [""]]
