"""Puts the verdicts on jobs into a run's status, and describes them for its tables."""

from collections.abc import Iterable, Iterator
from functools import lru_cache

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.api.short_status import AlikeTasks
from cluster_reconciler.actors.reports.staleness import (
    GONE,
    REWRITTEN,
    UNCHECKED,
    reason_text,
    remarks_on,
)
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages.addresses import natural_order
from cluster_reconciler.messages.verdicts import (
    Cancelled,
    CodeChanged,
    CommandChanged,
    Done,
    NotDone,
    Stale,
    Verdict,
    is_stale,
)

NAMED_MAX = 10


def with_verdict(job: NodeView, verdict: Verdict | None) -> NodeView:
    """Return a successful job's status, updated to say whether its result is out of date.

    `verdict` is the outcome of that check.  If it is None, the job is marked as not checked, unless
    it is known to be out of date.  A pruned trial can be stale too.  Other jobs are only marked if
    their code or command is older.
    """
    if job.result != "succeeded":
        if isinstance(verdict, Cancelled) and is_stale(verdict):
            job = replace(job, stale=tuple(map(reason_text, verdict.reasons)))
        kinds = {*map(type, verdict.reasons if isinstance(verdict, Cancelled | NotDone) else ())}
        return _with_older(job, code=CodeChanged in kinds, command=CommandChanged in kinds)
    if not isinstance(verdict, Done | Stale):
        return job if job.stale else replace(job, stale=None, remarks=(UNCHECKED,))
    stale, remarks = _texts(verdict)
    seen_to_differ = {"code": job.has_old_code, "command": job.has_old_command}
    # A part that cannot be compared now does not clear a difference that the run has seen.
    is_open = isinstance(verdict, Done) and any(map(seen_to_differ.get, verdict.unknown))
    return replace(job, stale=None if is_open else stale, remarks=remarks)


def _with_older(job: NodeView, *, code: bool, command: bool) -> NodeView:
    code, command = code or job.has_old_code, command or job.has_old_command
    return replace(job, has_old_code=code, has_old_command=command) if code or command else job


def unchecked(status: RunStatus) -> RunStatus:
    """Mark each successful job in the status as not checked, unless it is known to be stale."""
    return replace(status, nodes=tuple(with_verdict(job, None) for job in status.nodes))


def with_verdicts_of(judged: RunStatus, status: RunStatus) -> RunStatus:
    """Copy the verdict on each job from `judged` to `status`, and return the result.

    Both are statuses of the same run.  A job that has run again between the two is left as it is.
    """
    known = {
        job.node: job
        for job in judged.nodes
        if job.stale is not None or job.remarks or job.result == "cancelled"
    }

    def marked(job: NodeView) -> NodeView:
        other = known.get(job.node)
        if other is None or _execution(other) != _execution(job):
            return job
        if job.result == "cancelled":
            job = replace(job, stale=other.stale)
            return _with_older(job, code=other.has_old_code, command=other.has_old_command)
        return replace(job, stale=other.stale, remarks=other.remarks)

    return replace(status, nodes=tuple(map(marked, status.nodes)))


def unwritten_note(entries: Iterable[str]) -> str:
    """Return the note on a success that has written no file to these entries of `outputs`."""
    names = ", ".join(dict.fromkeys(entries))
    return names and f"wrote nothing to {names}"


def notes_of(job: NodeView) -> list[str]:
    """Return the notes for the table of `results` that say why this result is in doubt."""
    reasons = job.stale or ()
    changes = "; ".join(reason for reason in reasons if reason != GONE)
    verb = "ran" if job.result or job.state == "stopped" else "runs"
    notes = [f"stale: {changes}"] if changes else [f"{verb} with {p}" for p in _older_parts(job)]
    if job.pruned:
        notes.append(job.pruned.text)
    notes += (remark for remark in job.remarks if remark.startswith(REWRITTEN))
    if job.unwritten_outputs:
        notes.append(unwritten_note(job.unwritten_outputs))
    return [GONE, *notes] if GONE in reasons else notes  # Programs know GONE without a prefix.


def stale_lines(
    jobs: Iterable[NodeView], unlisted: Iterable[AlikeTasks] = (), *, with_remarks: bool = False
) -> Iterator[str]:
    """Yield a line for each reason why results are stale, with the names of those jobs."""
    names: dict[str, list[str]] = {}
    listed = (AlikeTasks(job, (job.node,)) for job in jobs)
    for tasks in (*listed, *unlisted):
        job = tasks.like
        if job.result != "succeeded" and not job.stale:
            continue
        if job.stale is None:  # A reconciler of an older release gives no verdicts.
            texts = [f"succeeded with {part}" for part in _older_parts(job)]
        else:
            texts = [f"stale ({reason})" for reason in job.stale]
        texts += (f"done ({remark})" for remark in job.remarks if with_remarks)
        for text in texts:
            names.setdefault(text, []).extend(tasks.names)
    for text, nodes in names.items():
        yield f"{len(nodes)} {text}: {some(sorted(nodes, key=natural_order), NAMED_MAX)}"


@lru_cache(maxsize=64)  # The tasks of a sweep share a few verdicts.
def _texts(verdict: Done | Stale) -> tuple[tuple[str, ...], tuple[str, ...]]:
    if isinstance(verdict, Done):
        unseen = [f"{UNCHECKED}: edits since the upload to the controller"] * is_controller()
        return (), (*remarks_on(verdict), *unseen)
    return tuple(map(reason_text, verdict.reasons)), ()


def _execution(job: NodeView) -> object:
    return job.result, job.attempt, job.restarts, job.origin


def _older_parts(job: NodeView) -> Iterator[str]:
    if job.stale == ():  # Digests also differ after a harmless change, such as a moved folder.
        return
    if job.has_old_code and job.state != "queued":
        yield "older code"
    if job.has_old_command:
        yield "an older command or env"
