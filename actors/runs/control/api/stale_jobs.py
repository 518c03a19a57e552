"""Puts the verdicts on jobs into a run's status, and describes them for its tables."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache

from msgspec.structs import replace

from cluster_reconciler.actors.reports.staleness import (
    GONE,
    REWRITTEN,
    UNCHECKED,
    result_caveats,
    stale_reason_text,
)
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.api.short_status import CollapsedTasks
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.addresses import natural_sort_key
from cluster_reconciler.messages.verdicts import (
    AfterStep,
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


def with_staleness_verdict(job: NodeView, verdict: Verdict | None) -> NodeView:
    """Return a successful job's status, updated to say whether its result is out of date.

    `verdict` is the outcome of that check.  If it is None, the job is marked as not checked, unless
    it is known to be out of date.  A pruned trial can be stale too.  Other jobs are only marked if
    their code or command is older.
    """
    if job.result != "succeeded":
        if isinstance(verdict, Cancelled) and is_stale(verdict):
            job = replace(job, stale=tuple(map(stale_reason_text, verdict.reasons)))
        kinds = {*map(type, verdict.reasons if isinstance(verdict, Cancelled | NotDone) else ())}
        return _mark_outdated(job, code=CodeChanged in kinds, command=CommandChanged in kinds)
    if not isinstance(verdict, Done | Stale):
        return job if job.stale else replace(job, stale=None, remarks=(UNCHECKED,))
    stale, remarks = _stale_reasons_and_caveats(verdict)
    seen_to_differ = {"code": job.has_old_code, "command": job.has_old_command}
    # `verdict.unknown` names the parts, such as "code", that could not be compared.  If such a part
    # was seen to differ, report the staleness as unknown (None) instead of "up to date".
    is_open = isinstance(verdict, Done) and any(map(seen_to_differ.get, verdict.unknown))
    return replace(job, stale=None if is_open else stale, remarks=remarks)


def _mark_outdated(job: NodeView, *, code: bool, command: bool) -> NodeView:
    """Return the job's status, flagged as having old code or an old command if so requested."""
    code, command = code or job.has_old_code, command or job.has_old_command
    return replace(job, has_old_code=code, has_old_command=command) if code or command else job


def mark_staleness_unchecked(status: RunStatus) -> RunStatus:
    """Note on each successful job that its staleness was not checked, unless known to be stale."""
    return replace(status, nodes=tuple(with_staleness_verdict(job, None) for job in status.nodes))


def copy_staleness(judged: RunStatus, status: RunStatus) -> RunStatus:
    """Copy from `judged` to `status` whether each job's result is stale, and return the copy.

    Both are statuses of the same run.  A job that has run again between the two is left as it is.
    """
    known = {
        job.node: job
        for job in judged.nodes
        if job.stale is not None or job.remarks or job.result == "cancelled"
    }

    def copy_job_staleness(job: NodeView) -> NodeView:
        """Return the job's status with its staleness from `judged`, unless it has run again."""
        other = known.get(job.node)
        if other is None:
            return job
        # Outputs that were found in another folder have no `origin`.
        moved = job if other.origin else replace(job, origin=None)
        if _execution_key(other) != _execution_key(moved):
            return job
        job = replace(moved, outputs=other.outputs) if moved != job else job
        if job.result == "cancelled":
            job = replace(job, stale=other.stale, provider=other.provider)
            return _mark_outdated(job, code=other.has_old_code, command=other.has_old_command)
        return replace(job, stale=other.stale, remarks=other.remarks, provider=other.provider)

    return replace(status, nodes=tuple(map(copy_job_staleness, status.nodes)))


def unwritten_outputs_note(entries: Iterable[str]) -> str:
    """Return a note such as "wrote nothing to model.pt", or "" if `entries` is empty."""
    names = ", ".join(dict.fromkeys(entries))
    return names and f"wrote nothing to {names}"


def result_notes(job: NodeView) -> list[str]:
    """Return a job's notes for the `results` table, such as why it is stale or was pruned."""
    reasons = job.stale or ()
    changes = "; ".join(reason for reason in reasons if reason != GONE)
    verb = "ran" if job.result or job.state == "stopped" else "runs"
    notes = [f"stale: {changes}"] if changes else [f"{verb} with {p}" for p in _outdated_parts(job)]
    if job.pruned:
        notes.append(job.pruned.text)
    notes += (remark for remark in job.remarks if remark.startswith(REWRITTEN))
    if job.unwritten_outputs:
        notes.append(unwritten_outputs_note(job.unwritten_outputs))
    # Programs search the notes for the exact text `GONE` ("its outputs are gone"), so list that
    # reason as a note of its own.
    return [GONE, *notes] if GONE in reasons else notes


def stale_summary_lines(
    jobs: Iterable[NodeView],
    unlisted: Iterable[CollapsedTasks] = (),
    *,
    with_remarks: bool = False,
    hint: str = "; see `plan --stale`",
) -> Iterator[str]:
    """Yield a line that counts and names the jobs with stale results.

    Further lines do the same for succeeded jobs with a caveat, such as "succeeded with older code".
    """
    stale: list[CollapsedTasks] = []
    names: dict[str, list[str]] = {}
    listed = (CollapsedTasks(job, (job.node,)) for job in jobs)
    for tasks in (*listed, *unlisted):
        job = tasks.like
        if job.stale and tasks.names:
            stale.append(tasks)
        elif job.result == "succeeded":
            # A status that an early release has stored lacks `job.stale`.  So also report a job
            # whose code or command has changed since it started.
            texts = [f"succeeded with {part}" for part in _outdated_parts(job)]
            texts += (f"done ({remark})" for remark in job.remarks if with_remarks)
            for text in texts:
                names.setdefault(text, []).extend(tasks.names)
    if stale:
        nodes = [name for tasks in stale for name in tasks.names]
        yield _count_and_names_line(f"stale ({_main_stale_reason(stale)})", nodes) + hint
    for text, nodes in names.items():
        yield _count_and_names_line(text, nodes)


def _count_and_names_line(text: str, nodes: Sequence[str]) -> str:
    """Format a line such as "2 stale: train-0, train-1", naming at most `NAMED_MAX` nodes."""
    return f"{len(nodes)} {text}: {join_first_few(sorted(nodes, key=natural_sort_key), NAMED_MAX)}"


def _main_stale_reason(stale: Sequence[CollapsedTasks]) -> str:
    """Return the most common reason why these tasks are stale.

    Prefer root causes, such as changed code, to the reason that an earlier pipeline step is stale.
    """
    counts = Counter[str]()
    # Count the reasons in the order of the jobs' names.  If two reasons are equally common, `max`
    # below then picks the reason of the first job.
    for tasks in sorted(stale, key=lambda tasks: min(map(natural_sort_key, tasks.names))):
        counts.update(dict.fromkeys(tasks.like.stale or (), len(tasks.names)))
    groups = {tasks.like.group for tasks in stale}
    inherited = {stale_reason_text(AfterStep(group, "stale")) for group in groups}
    causes = [reason for reason in counts if reason not in inherited] or [*counts]
    main = max(causes, key=counts.__getitem__)
    return main if len(causes) == 1 else f"{main}, among other causes"


# Cache the texts, because the many tasks of a sweep share a few verdicts.
@lru_cache(maxsize=64)
def _stale_reasons_and_caveats(verdict: Done | Stale) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return why a job's result is stale, and any caveats if it counts as up to date."""
    if isinstance(verdict, Done):
        # A controller compares a result only with the uploaded files, so it cannot know of edits.
        unseen = [f"{UNCHECKED}: the files on your computer"] * is_controller()
        return (), (*result_caveats(verdict), *unseen)
    return tuple(map(stale_reason_text, verdict.reasons)), ()


def _execution_key(job: NodeView) -> object:
    """Return a value that changes whenever the job runs again."""
    return job.result, job.attempt, job.restarts, job.origin


def _outdated_parts(job: NodeView) -> Iterator[str]:
    """Yield a phrase for each thing that has changed since the job started: its code or command."""
    # Yield nothing if the result was checked and found up to date (`stale` is empty).  The
    # `has_old_*` flags are less exact: even moving a folder sets them.
    if job.stale == ():
        return
    if job.has_old_code and job.state != "queued":
        yield "older code"
    if job.has_old_command:
        yield "an older command or env"
