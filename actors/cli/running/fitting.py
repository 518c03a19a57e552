"""Fits the output of `status --watch` into the terminal, keeping failed and running jobs."""

from collections.abc import Collection
from textwrap import wrap

from msgspec.structs import asdict, replace

from cluster_reconciler.actors.cli.running import tables
from cluster_reconciler.actors.control.api.jobs import jobs_of
from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.api.short_status import AlikeTasks, ShortStatus, unlisted_in

_CALM = ("succeeded", "queued", "skipped", "cancelled")
_STEPS = ((_CALM, 5), (_CALM, 1), ((*_CALM, "failed"), 1))
"""Ever shorter forms: the states whose jobs are counted, and how many of each stay listed."""


def fitted(text: str, status: RunStatus, width: int, height: int) -> list[str]:
    """Return fewer than `height` lines for the `status` whose whole output is `text`.

    The status of an ended run is not redrawn, so it may scroll and stays whole.
    """
    lines = _wrapped(text, width)
    if status.run.state == "ended":
        return lines
    counts = _wrapped("\n".join(tables.unlisted_lines(status)), width)
    for states, examples in _STEPS:
        if len(lines) < height:
            return lines
        short = _counting(status, states, examples)
        if len(short.nodes) < len(status.nodes):
            _, *rest = tables.status_lines(short)
            lines = _wrapped("\n".join([tables.headline(status), *rest]), width)
            counts = _wrapped("\n".join(tables.unlisted_lines(short)), width)
    if len(lines) < height:
        return lines
    counts = counts[: height // 3]
    first = lines[: height - 2 - len(counts)]
    return [*first, f"and {len(lines) - len(first) - len(counts)} more lines", *counts]


def _counting(status: RunStatus, states: Collection[str], examples: int) -> ShortStatus:
    """Return the status with only the next or last `examples` jobs of each group and state."""
    kinds: dict[tuple[str, str], list[NodeView]] = {}
    for job in jobs_of(status):
        if job.state in states:
            kinds.setdefault((job.group, job.state), []).append(job)
    counted: dict[str, AlikeTasks] = {}
    for (_, state), jobs in kinds.items():
        others = jobs[examples:] if state == "queued" else jobs[:-examples]
        counted |= {job.node: AlikeTasks(job, (job.node,)) for job in others}
    return replace(
        ShortStatus(**asdict(status)),
        nodes=tuple(node for node in status.nodes if node.node not in counted),
        unlisted=(*unlisted_in(status), *counted.values()),
    )


def _wrapped(text: str, width: int) -> list[str]:
    return [part for line in text.splitlines() for part in wrap(line, width) or [""]]
