"""Words what a start keeps and repeats, for the command line or for Python.  It decides nothing.

A `Wording` names the modes.  Commands in backticks are for a shell, so they always use flags.
"""

import os
from collections.abc import Container, Iterator

from cluster_reconciler.actors.control.api.costs import spent_text
from cluster_reconciler.actors.control.api.jobs import short_path
from cluster_reconciler.actors.control.api.reports import SpendView
from cluster_reconciler.actors.control.api.wording import Wording
from cluster_reconciler.actors.reports.staleness import reasons_text, unchecked_text
from cluster_reconciler.actors.resume.history import standing_in
from cluster_reconciler.actors.resume.keeping import Keeping, OfferedJob
from cluster_reconciler.actors.resume.progress import History, Progress, history_of
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.origins import EARLIER
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.freshness import Running, wanted_in
from cluster_reconciler.messages.lifecycle import folder_name
from cluster_reconciler.messages.records import JobRecord, TaskKey
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import Cancelled, Done, NotDone, Stale, is_stale

NAMED_MAX = 3


def new_run_lines(
    progress: Progress, keeping: Keeping, mode: Mode, wording: Wording
) -> Iterator[str]:
    """Yield what the user is told when a new run begins from the records of earlier starts."""
    yield from summary_lines(progress, mode, wording)
    yield from _old_work(progress, keeping, wording)
    shape = progress.shape
    awaited = {name: tuple(filter(None, shape.rows[name])) for name in shape.added_rows()}
    yield from _left_folders(progress.history, shape.with_added_rows(awaited))
    done = {node for node, offer in keeping.kept.items() if offer.job.is_settled}
    yield from shared_folders(progress.history, shape, done)


def takeover_lines(
    progress: Progress | None, stored: Stored, mode: Mode, wording: Wording
) -> Iterator[str]:
    """Yield what the user is told at a takeover.  `progress` is None if no job was judged."""
    if progress:
        yield from summary_lines(progress, mode, wording)
    elif mode is Mode.STALE and any(entry.life and entry.life.is_done for entry in stored.resting):
        stale = wording[Mode.STALE]
        cause = f"this run has no records yet, so {stale} cannot tell which jobs are out of date"
        yield f"warning: {cause}; use {stale} again after its end"


def returning_line(count: int) -> str:
    """Return the message that `count` added tasks need not run."""
    return f"earlier results are kept for {counted(count, 'added task')}"


def summary_lines(progress: Progress, mode: Mode, wording: Wording) -> Iterator[str]:
    """Yield messages that say how many jobs will run, and which results are out of date."""
    jobs = len(progress.assessment.verdicts)
    if not jobs and progress.shape.added_rows():
        done = sum(job.outcome == "succeeded" for job in progress.records.values())
        yield f"{wording[mode]} keeps {counted(done, 'result')}, for rows that are added again"
        return
    running = progress.to_run(mode)
    count = f"{wording[mode]} runs {len(running)} of {counted(jobs, 'job')}"
    if running:
        yield count
        yield from repeat_lines(progress, mode, wording)
        yield from _unchecked_lines(progress, mode)
        return
    # The results follow at once, and they name the stale jobs.
    if stale := len(progress.to_run(Mode.STALE)):
        count += f"; {wording[Mode.STALE]} would run {stale}"
    yield count
    yield from _cancelled_lines(progress, running)
    yield from _unchecked_lines(progress, mode)


def repeat_lines(progress: Progress, mode: Mode, wording: Wording) -> Iterator[str]:
    """Yield messages that say which successful jobs run again, and which stale ones are kept."""
    running = progress.to_run(mode)

    def described(tasks: list[TaskKey], noun: str) -> str:
        why = reasons_text(reason for task in tasks for reason in progress.reasons(task, running))
        return f"{counted(len(tasks), noun)} ({why}): {_names(progress, tasks)}"

    if repeated := [task for task in _tasks_that_are(Stale, progress) if task in running]:
        yield f"it repeats {described(repeated, 'stale job')}"
    if repeated := [task for task in _tasks_that_are(Done, progress) if task in running]:
        yield f"it repeats {described(repeated, 'done job')}"
    if repeated := [task for task in _tasks_that_are(Cancelled, progress) if task in running]:
        yield f"it repeats {described(repeated, 'pruned job')}"
    if later := progress.in_doubt(mode):
        jobs = counted(len(later), "later job")
        yield f"if that gives other files than before, it repeats {jobs}: {_names(progress, later)}"
    stale = (task for task, verdict in progress.assessment.verdicts.items() if is_stale(verdict))
    if kept := [task for task in stale if task not in running]:
        yield f"it keeps {described(kept, 'stale job')}; {wording[Mode.STALE]} repeats such jobs"
    yield from _cancelled_lines(progress, running)


def plain_start_warnings(loaded: LoadedShape, wording: Wording) -> Iterator[str]:
    """Yield the warnings for a start that does not resume: how many finished tasks it repeats, and
    which old output folders will remain among the new ones.
    """
    history = history_of(loaded)
    records = standing_in(history.starts).records
    tasks = (task for group in wanted_in(loaded.shape).values() for task in group.tasks)
    jobs = filter(None, map(records.get, tasks))
    outcomes = ["pruned" if job.pruned else job.outcome for job in jobs]
    resume = wording[Mode.RESUME]
    for word in ("cancelled", "pruned"):
        if count := outcomes.count(word):
            yield f"this start runs {counted(count, f'{word} task')} again; {resume} does not"
    if done := outcomes.count("succeeded"):
        yield (
            f"this start repeats {counted(done, 'task')} that had finished; {resume} runs only "
            f"what is not done, and {wording[Mode.STALE]} also what is out of date"
        )
    yield from _left_folders(history, loaded.shape)
    yield from shared_folders(history, loaded.shape)


def _left_folders(history: History, shape: ClusterShape) -> Iterator[str]:
    """Yield a message naming the old output folders that no job of this shape will replace."""
    nodes = {node for group in shape.groups for node in shape.tasks_of(group)}
    left = {
        short_path(folder)
        for start in history.starts
        for job in start.jobs.values()
        if job.node not in nodes and (folder := history.found.outputs_of(job))
        if os.path.basename(folder) == job.outputs
    }
    if left:
        yield f"left from an earlier start, and not of this one: {some(sorted(left), NAMED_MAX)}"


def shared_folders(
    history: History, shape: ClusterShape, kept: Container[str] = ()
) -> Iterator[str]:
    """Yield a message if a job that is not `kept` will fetch to a folder of another run."""
    folders = {
        f"{lifecycle.outputs_to}/{folder_name(node)}"
        for group in shape.job_groups()
        if (lifecycle := group.boot.lifecycle) and lifecycle.outputs
        for node in shape.tasks_of(group)
        if node not in kept
    }
    own = {start.record.id for start in history.starts}
    runs: set[str] = set()
    shared: set[str] = set()
    for start in history.found.starts:
        if start.record.id in own:
            continue
        taken = history.found.folders_filled_by(start, folders)
        if not (own or start.record.ended_at):  # Said only once, since it may have been killed.
            taken |= folders & start.wanted_folders()
        if taken:
            runs.add(start.record.run)
            shared |= taken
    if shared:
        names = some(sorted(map(short_path, shared)), NAMED_MAX)
        yield (
            f"this start shares {names} with run {some(sorted(runs), NAMED_MAX)}, and each new "
            f"result moves the one before it to {EARLIER}/; to keep them apart, give each run its "
            "own outputs_to (with `run`: --outputs-to)"
        )


def _old_work(progress: Progress, keeping: Keeping, wording: Wording) -> Iterator[str]:
    """Yield warnings about jobs that resume from files made with older code or data."""
    alike: dict[str, list[tuple[str, str]]] = {}
    for node, offer in keeping.kept.items():
        job = offer.job
        verdict = progress.assessment.verdicts.get(job.task)
        if not (isinstance(verdict, NotDone) and verdict.reasons):
            continue
        if job.checkpoint:
            source = f"{offer.home}/{job.checkpoint}"
        else:
            source = progress.history.found.outputs_of(job) or ""
        if source:
            alike.setdefault(reasons_text(verdict.reasons), []).append((node, source))
    for why, ((node, source), *others) in alike.items():
        more = f", and so for {counted(len(others), 'more job')}" if others else ""
        yield (
            f"warning: {node} continues from {short_path(source)}, which is out of date ({why})"
            f"{more}; to start from scratch, end this run and use {wording[Mode.STALE]}"
        )


def cannot_place(offer: OfferedJob, error: OSError) -> str:
    """Return the refusal for a start that cannot bring a kept job's outputs to their new folder."""
    cause = f"the kept outputs of {offer.job.node} cannot be put into {offer.home}"
    advice = "move its folder there away, or make room (`gc --disk`)"
    return f"{cause}: {error.strerror or error}; {advice}"


def budget_is_spent(spend: SpendView, mode: Mode, wording: Wording) -> str:
    """Return the refusal for a start whose earlier starts have spent its whole budget."""
    cause = f"{wording[mode]} goes on counting from the last run, with {spent_text(spend)}"
    return f"{cause}; raise budget.total"


def no_earlier_run(file: str, wording: Wording) -> str:
    """Return the refusal to repeat the failed jobs of a shape file that has no records."""
    failed = wording[Mode.FAILED]
    cause = f"{failed}: no results of an earlier run of {file} are kept"
    return f"{cause}; without {failed} all jobs run"


def nothing_to_keep(mode: Mode, wording: Wording) -> str:
    """Return the warning for a start that names jobs to run again, but is the first."""
    return f"warning: no results of an earlier run are kept, so {wording[mode]} runs all jobs"


def no_records_to_choose_from(mode: Mode, wording: Wording) -> str:
    """Return the refusal to run chosen jobs again in the takeover of a run without records."""
    cause = f"the last run has not ended, and has no records, which {wording[mode]} needs"
    return f"{cause}; take it over with `up -d`, and `restart` those jobs"


def other_count(before: int, wording: Wording) -> str:
    """Return the refusal to repeat the failed jobs of a `run` command with another `-n`."""
    return f"{wording[Mode.FAILED]}: the earlier run had -n {before}; give the same options"


def inputs_are_gone(group: str, job: JobRecord, home: str, wording: Wording) -> str:
    """Return the refusal to repeat the failed jobs of `group` without the outputs of `job`."""
    return (
        f"{wording[Mode.FAILED]}: {group} needs the outputs of {job.node}, but what it fetched to "
        f"{home}/{job.outputs} is gone; "
        f"put it back, or let {wording[Mode.RESUME]} run that job again"
    )


def _unchecked_lines(progress: Progress, mode: Mode) -> Iterator[str]:
    """Yield what `--stale` could not check of the results that it keeps, which may be stale too."""
    if mode is not Mode.STALE:
        return
    running = progress.to_run(mode)
    alike: dict[str, list[TaskKey]] = {}
    parts: set[str] = set()
    for task, verdict in progress.assessment.verdicts.items():
        if isinstance(verdict, Done) and verdict.unknown and task not in running:
            alike.setdefault(unchecked_text(verdict), []).append(task)
            parts.update(verdict.unknown)
    for text, tasks in alike.items():
        yield f"it keeps {counted(len(tasks), 'job')} ({text}): {_names(progress, tasks)}"
    if parts & {"code_files", "untracked"}:
        yield "to have a file or folder checked that a job reads, list it in the group's `inputs`"


def _cancelled_lines(progress: Progress, running: Running) -> Iterator[str]:
    left_out: dict[str, list[TaskKey]] = {}
    for task, verdict in progress.assessment.verdicts.items():
        if isinstance(verdict, Cancelled) and task not in running:
            left_out.setdefault("pruned" if verdict.is_pruned else "cancelled", []).append(task)
    for word, tasks in left_out.items():
        jobs = counted(len(tasks), f"{word} job")
        yield f"it leaves out {jobs}: {_names(progress, tasks)}; `start` undoes that"


def _tasks_that_are(kind: type, progress: Progress) -> list[TaskKey]:
    return [task for task, verdict in progress.assessment.verdicts.items() if type(verdict) is kind]


def _names(progress: Progress, tasks: list[TaskKey]) -> str:
    return some(progress.nodes_of(tasks), NAMED_MAX)
