"""Puts the verdicts on jobs into a run's status, and describes them for its tables."""

from collections.abc import Iterable, Iterator
from functools import lru_cache

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.reports.staleness import reason_text, remarks_on
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.verdicts import Done, Stale, Verdict

NAMED_MAX = 10


def with_verdict(job: NodeView, verdict: Verdict | None) -> NodeView:
    """Return the job's status with `stale` and `remarks` filled in, if the job has succeeded."""
    if job.result != "succeeded" or not isinstance(verdict, Done | Stale):
        return job
    stale, remarks = _texts(verdict)
    return replace(job, stale=stale, remarks=remarks)


def with_verdicts_of(judged: RunStatus, status: RunStatus) -> RunStatus:
    """Return `status` with the verdicts that another status has on the same successes."""
    known = {job.node: job for job in judged.nodes if job.stale is not None}

    def marked(job: NodeView) -> NodeView:
        other = known.get(job.node)
        if other is None or _execution(other) != _execution(job):
            return job
        return replace(job, stale=other.stale, remarks=other.remarks)

    return replace(status, nodes=tuple(map(marked, status.nodes)))


def notes_of(job: NodeView) -> list[str]:
    """Return the notes for the table of `results` that say why this job is out of date."""
    notes = [f"ran with {part}" for part in _older_parts(job)]
    return [*notes, f"stale: {'; '.join(job.stale)}"] if job.stale else notes


def stale_lines(jobs: Iterable[NodeView], *, with_remarks: bool = False) -> Iterator[str]:
    """Yield a line for each reason why successful jobs are stale, with the names of those jobs."""
    names: dict[str, list[str]] = {}
    for job in (job for job in jobs if job.result == "succeeded"):
        if job.stale is None:  # A reconciler of an older release gives no verdicts.
            texts = [f"succeeded with {part}" for part in _older_parts(job)]
        else:
            texts = [f"stale ({reason})" for reason in job.stale]
            texts += (f"done ({remark})" for remark in job.remarks if with_remarks)
        for text in texts:
            names.setdefault(text, []).append(job.node)
    for text, nodes in names.items():
        yield f"{len(nodes)} {text}: {some(nodes, NAMED_MAX)}"


@lru_cache(maxsize=64)  # The tasks of a sweep share a few verdicts.
def _texts(verdict: Done | Stale) -> tuple[tuple[str, ...], tuple[str, ...]]:
    if isinstance(verdict, Done):
        return (), tuple(remarks_on(verdict))
    return tuple(map(reason_text, verdict.reasons)), ()


def _execution(job: NodeView) -> object:
    return job.result, job.attempt, job.restarts, job.origin


def _older_parts(job: NodeView) -> Iterator[str]:
    if job.stale == ():  # Digests also differ after a harmless change, such as a moved folder.
        return
    if job.has_old_code and job.result:
        yield "older code"
    if job.has_old_command:
        yield "an older command or env"
