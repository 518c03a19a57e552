"""Builds the messages on what a start keeps and repeats, for the command line or for Python.

A `Wording` names the modes.  Commands in backticks are for a shell, so they always use flags.
"""

import os
import shlex
from collections.abc import Container, Iterator

from cluster_reconciler.actors.reports.staleness import stale_reasons_text, unchecked_text
from cluster_reconciler.actors.runs.control.api.costs import spent_text
from cluster_reconciler.actors.runs.control.api.jobs import relative_if_under_cwd
from cluster_reconciler.actors.runs.control.api.reports import SpendView
from cluster_reconciler.actors.runs.control.api.wording import ARGUMENTS, Wording, up_flags_for_mode
from cluster_reconciler.actors.runs.resume.history import reusable_jobs
from cluster_reconciler.actors.runs.resume.keeping import KeptWork, ReuseCandidate
from cluster_reconciler.actors.runs.resume.progress import History, ResumeProgress, read_job_history
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.actors.system.text import counted
from cluster_reconciler.executors.origins import EARLIER
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.freshness import Running, wanted_tasks
from cluster_reconciler.messages.lifecycle import output_folder_name
from cluster_reconciler.messages.records import JobRecord, TaskKey
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import Cancelled, Done, NotDone, Stale, is_stale

NAMED_MAX = 3


def resumed_run_messages(
    progress: ResumeProgress, keeping: KeptWork, mode: Mode, wording: Wording
) -> Iterator[str]:
    """Yield the messages to print when a new run reuses the results of earlier runs."""
    yield from resume_plan_messages(progress, mode, wording)
    yield from _stale_checkpoint_warnings(progress, keeping, wording)
    shape = progress.shape
    awaited = {name: tuple(filter(None, shape.rows[name])) for name in shape.added_rows()}
    yield from _leftover_folder_lines(progress.history, shape.with_added_rows(awaited))
    done = {node for node, offer in keeping.kept.items() if offer.job.is_succeeded_or_cancelled}
    yield from shared_folder_warnings(progress.history, shape, done)


def takeover_messages(
    progress: ResumeProgress | None, stored: Stored, mode: Mode, wording: Wording
) -> Iterator[str]:
    """Yield the messages to print at a takeover.  `progress` is None if no jobs were assessed."""
    if progress:
        yield from resume_plan_messages(progress, mode, wording)
    elif mode is Mode.STALE and any(entry.life and entry.life.is_done for entry in stored.resting):
        stale = wording[Mode.STALE]
        cause = f"this run has no records yet, so {stale} cannot tell which jobs are out of date"
        yield f"warning: {cause}; use {stale} again after its end"


def kept_added_tasks_text(count: int) -> str:
    """Return the message that `count` added tasks need not run."""
    return f"earlier results are kept for {counted(count, 'added task')}"


def resume_plan_messages(progress: ResumeProgress, mode: Mode, wording: Wording) -> Iterator[str]:
    """Yield messages that say how many jobs will run, and which results are out of date."""
    jobs = len(progress.assessment.verdicts)
    if not jobs and progress.shape.added_rows():
        done = sum(job.outcome == "succeeded" for job in progress.records.values())
        yield f"{wording[mode]} keeps {counted(done, 'result')}, for rows that are added again"
        return
    running = progress.tasks_to_run(mode)
    count = f"{wording[mode]} runs {len(running)} of {counted(jobs, 'job')}"
    if running:
        yield count
        yield from repeated_job_messages(progress, mode, wording)
        yield from _unchecked_result_messages(progress, mode)
        return
    # Nothing runs, so only count the stale jobs.  The table of results that follows names them.
    if stale := len(progress.tasks_to_run(Mode.STALE)):
        count += f"; {wording[Mode.STALE]} would run {stale}"
    yield count
    yield from _restored_result_messages(progress, mode, wording)
    yield from _cancelled_job_messages(progress, running)
    yield from _unchecked_result_messages(progress, mode)


def repeated_job_messages(progress: ResumeProgress, mode: Mode, wording: Wording) -> Iterator[str]:
    """Yield messages that say which successful jobs run again, and which stale ones are kept."""
    running = progress.tasks_to_run(mode)

    def describe_tasks(tasks: list[TaskKey], noun: str) -> str:
        """Return a phrase with the number of `tasks`, why they are outdated, and their names."""
        why = stale_reasons_text(
            reason for task in tasks for reason in progress.rerun_reasons(task, running)
        )
        return f"{counted(len(tasks), noun)} ({why}): {_format_task_names(progress, tasks)}"

    if repeated := [task for task in _tasks_with_verdict(Stale, progress) if task in running]:
        yield f"this start repeats {describe_tasks(repeated, 'stale job')}"
    if repeated := [task for task in _tasks_with_verdict(Done, progress) if task in running]:
        yield f"this start repeats {describe_tasks(repeated, 'done job')}"
    if repeated := [task for task in _tasks_with_verdict(Cancelled, progress) if task in running]:
        yield f"this start repeats {describe_tasks(repeated, 'pruned job')}"
    if later := progress.tasks_that_may_rerun(mode):
        jobs = counted(len(later), "later job")
        yield (
            f"if the repeated jobs produce different outputs, this start also repeats {jobs}: "
            f"{_format_task_names(progress, later)}"
        )
    stale = (task for task, verdict in progress.assessment.verdicts.items() if is_stale(verdict))
    if kept := [task for task in stale if task not in running]:
        yield (
            f"this start keeps {describe_tasks(kept, 'stale job')}; "
            f"{wording[Mode.STALE]} repeats such jobs"
        )
    yield from _restored_result_messages(progress, mode, wording)
    yield from _cancelled_job_messages(progress, running)


def _restored_result_messages(
    progress: ResumeProgress, mode: Mode, wording: Wording
) -> Iterator[str]:
    """Yield a message naming the jobs whose earlier success counts despite later failed tries."""
    if tasks := progress.tasks_with_restored_success(mode):
        yield (
            f"keeping {counted(len(tasks), 'earlier result')}, because the later tries failed at "
            f"once or never began: {_format_task_names(progress, tasks)}; to run a job again, use "
            + _rerun_option_text("JOB", wording)
        )


def _rerun_option_text(job: str, wording: Wording) -> str:
    """Return the command-line option or Python argument that runs `job` from scratch."""
    is_python = any(wording[mode] == ARGUMENTS[mode] for mode in (Mode.RESUME, Mode.STALE))
    return f'rerun=["{job}"]' if is_python else shlex.join(up_flags_for_mode(Mode.RESUME, [job]))


def fresh_run_warnings(loaded: LoadedShape, wording: Wording) -> Iterator[str]:
    """Yield the warnings for an `up` command that does not resume.

    They say how many finished tasks run again, and which old output folders will remain.
    """
    history = read_job_history(loaded)
    records = reusable_jobs(history.starts).records
    tasks = (task for group in wanted_tasks(loaded.shape).values() for task in group.tasks)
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
    # The start moves the leftover folders of these groups to `earlier/`, and says so.
    tidied = {group.group_id for group in loaded.shape.job_groups() if not group.open_matrix}
    yield from _leftover_folder_lines(history, loaded.shape, tidied)
    yield from shared_folder_warnings(history, loaded.shape)


def _leftover_folder_lines(
    history: History, shape: ClusterShape, skipped_groups: Container[str] = ()
) -> Iterator[str]:
    """Yield a message naming the old output folders that no job of this shape will replace."""
    nodes = {node for group in shape.groups for node in shape.tasks_of(group)}
    left = {
        relative_if_under_cwd(folder)
        for start in history.starts
        for job in start.jobs.values()
        if job.node not in nodes and job.group not in skipped_groups
        if (folder := history.found.outputs_folder_of(job))
        if os.path.basename(folder) == job.outputs
    }
    if left:
        yield (
            "old output folders that no job will replace: "
            f"{join_first_few(sorted(left), NAMED_MAX)}"
        )


def shared_folder_warnings(
    history: History, shape: ClusterShape, kept: Container[str] = ()
) -> Iterator[str]:
    """Yield a warning if jobs will download their outputs into folders that another run uses.

    The nodes in `kept` are ignored, because they do not run again.
    """
    folders = {
        f"{lifecycle.outputs_to}/{output_folder_name(node)}"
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
        taken = history.found.folders_with_outputs_of(start, folders)
        # If the other run has not ended, also count the folders that it has yet to fill.  Do so
        # only on our first `up` (`own` is empty), or a killed run would cause this warning for
        # ever.
        if not (own or start.record.ended_at):
            taken |= folders & start.task_output_folders()
        if taken:
            runs.add(start.record.run)
            shared |= taken
    if shared:
        names = join_first_few(sorted(map(relative_if_under_cwd, shared)), NAMED_MAX)
        yield (
            f"this start shares {names} with run {join_first_few(sorted(runs), NAMED_MAX)}, "
            "and each new "
            f"result moves the one before it to {EARLIER}/; to keep them apart, give each run its "
            "own outputs_to (with `run`: --outputs-to)"
        )


def _stale_checkpoint_warnings(
    progress: ResumeProgress, keeping: KeptWork, wording: Wording
) -> Iterator[str]:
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
            source = progress.history.found.outputs_folder_of(job) or ""
        if source:
            alike.setdefault(stale_reasons_text(verdict.reasons), []).append((node, source))
    for why, ((node, source), *others) in alike.items():
        more = f", and so for {counted(len(others), 'more job')}" if others else ""
        remedy = wording[Mode.STALE]
        # A run with an open matrix refuses `--rerun`.
        if not progress.shape.added_rows():
            rerun = _rerun_option_text("JOB" if others else node, wording)
            remedy = f"{rerun}, or {remedy} to repeat all stale jobs too"
        yield (
            f"warning: {node} continues from {relative_if_under_cwd(source)}, "
            f"which is out of date ({why})"
            f"{more}; to start from scratch, end this run and use {remedy}"
        )


def cannot_copy_outputs_text(offer: ReuseCandidate, error: OSError) -> str:
    """Return the error message that a reused job's outputs cannot be copied to their new folder."""
    cause = f"the kept outputs of {offer.job.node} cannot be put into {offer.home}"
    advice = "move the job's existing folder away, or free some disk space (`gc --disk`)"
    return f"{cause}: {error.strerror or error}; {advice}"


def budget_spent_text(spend: SpendView, mode: Mode, wording: Wording) -> str:
    """Return the error message that a run cannot resume, because its budget is already spent."""
    cause = f"{wording[mode]} continues counting the cost of the last run, with {spent_text(spend)}"
    return f"{cause}; raise budget.total"


def no_earlier_run_text(file: str, wording: Wording) -> str:
    """Return the error message that `--failed` has found no earlier run of the shape file."""
    failed = wording[Mode.FAILED]
    cause = f"{failed}: no results of an earlier run of {file} are kept"
    return f"{cause}; without {failed} all jobs run"


def no_earlier_results_text(mode: Mode, wording: Wording) -> str:
    """Return the warning that all jobs will run, because there are no earlier results to reuse."""
    return f"warning: no results of an earlier run are kept, so {wording[mode]} runs all jobs"


def no_records_text(mode: Mode, wording: Wording) -> str:
    """Return the error message that jobs cannot be rerun, as the unfinished run has no records."""
    cause = f"the last run has not ended, and has no records, which {wording[mode]} needs"
    return f"{cause}; take it over with `up -d`, and `restart` those jobs"


def changed_job_count_text(before: int, wording: Wording) -> str:
    """Return the error message that `run --failed` has a different `-n` than the earlier run."""
    return f"{wording[Mode.FAILED]}: the earlier run had -n {before}; give the same options"


def missing_inputs_text(group: str, job: JobRecord, home: str, wording: Wording) -> str:
    """Return the error message that `group` needs the outputs of `job`, which have been deleted."""
    return (
        f"{wording[Mode.FAILED]}: {group} needs the outputs of {job.node}, but what it fetched to "
        f"{home}/{job.outputs} is gone; "
        f"put it back, or let {wording[Mode.RESUME]} run that job again"
    )


def _unchecked_result_messages(progress: ResumeProgress, mode: Mode) -> Iterator[str]:
    """Yield messages about the results that `--stale` keeps but could not fully check."""
    if mode is not Mode.STALE:
        return
    running = progress.tasks_to_run(mode)
    alike: dict[str, list[TaskKey]] = {}
    parts: set[str] = set()
    for task, verdict in progress.assessment.verdicts.items():
        if isinstance(verdict, Done) and verdict.unknown and task not in running:
            alike.setdefault(unchecked_text(verdict), []).append(task)
            parts.update(verdict.unknown)
    for text, tasks in alike.items():
        yield (
            f"this start keeps {counted(len(tasks), 'job')} ({text}): "
            f"{_format_task_names(progress, tasks)}"
        )
    if parts & {"code_files", "untracked"}:
        yield (
            "to detect changes in a file or folder that a job reads, "
            "list it in the group's `inputs`"
        )


def _cancelled_job_messages(progress: ResumeProgress, running: Running) -> Iterator[str]:
    """Yield messages that name the cancelled and pruned jobs, which this `up` will skip."""
    left_out: dict[str, list[TaskKey]] = {}
    for task, verdict in progress.assessment.verdicts.items():
        if isinstance(verdict, Cancelled) and task not in running:
            left_out.setdefault("pruned" if verdict.is_pruned else "cancelled", []).append(task)
    for word, tasks in left_out.items():
        jobs = counted(len(tasks), f"{word} job")
        yield (
            f"this start leaves out {jobs}: {_format_task_names(progress, tasks)}; "
            "`start JOB` runs one"
        )


def _tasks_with_verdict(kind: type, progress: ResumeProgress) -> list[TaskKey]:
    """Return the tasks whose earlier results were judged as `kind`, such as `Done` or `Stale`."""
    return [task for task, verdict in progress.assessment.verdicts.items() if type(verdict) is kind]


def _format_task_names(progress: ResumeProgress, tasks: list[TaskKey]) -> str:
    return join_first_few(progress.nodes_of(tasks), NAMED_MAX)
