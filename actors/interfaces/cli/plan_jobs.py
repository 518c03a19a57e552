"""`plan --resume`, `--stale` and `--rerun`: compares a shape file with its recorded results."""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Literal

from msgspec.structs import replace

from cluster_reconciler.actors.reports.staleness import stale_reason_text, verdicts_text
from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.actors.runs.control.api.jobs import relative_if_under_cwd, rerun_command
from cluster_reconciler.actors.runs.control.api.wording import cli_flags_by_resume_mode
from cluster_reconciler.actors.runs.control.errors import BudgetUsedUp
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path
from cluster_reconciler.actors.runs.resume.advice import repeated_job_messages
from cluster_reconciler.actors.runs.resume.history import tasks_of
from cluster_reconciler.actors.runs.resume.progress import Inform, ResumeProgress
from cluster_reconciler.actors.runs.resume.refusals import check_budget, is_total_budget_spent
from cluster_reconciler.actors.runs.shape_files.plans import JobPlan, PlanReport
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.start.forecast import predict_skipped_jobs
from cluster_reconciler.actors.system.text import counted, printable
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.acceptance import is_stale_only_through_code
from cluster_reconciler.messages.freshness import Running
from cluster_reconciler.messages.records import Settings, task_key
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import Cancelled, CodeChanged, Done, NotDone, Stale

_STATES: dict[type, Literal["done", "stale", "not_done", "cancelled"]] = {
    Done: "done",
    Stale: "stale",
    NotDone: "not_done",
    Cancelled: "cancelled",
}


def with_job_plans(
    report: PlanReport, loaded: LoadedShape, mode: Mode, rerun: Sequence[str], inform: Inform
) -> tuple[PlanReport, list[str]]:
    """Return the `plan` report, extended to say which jobs are done and which would run.

    Return the new report and summary lines to print.  There are no lines if the shape has no jobs.
    Raises RequestRefused unless the words in `rerun` select jobs.
    """
    progress = predict_skipped_jobs(loaded, mode, inform).with_rerun(rerun)
    wording = cli_flags_by_resume_mode(mode, rerun)
    groups, verdicts = progress.assessment.groups, progress.assessment.verdicts
    if not groups:
        return report, []
    if progress.history.starts and progress.history.starts[-1].record.ended_at is None:
        inform("the last run has not ended, so it may have more results; `status` shows them")
    try:
        check_budget(loaded.shape, progress.history, mode, wording)
    except BudgetUsedUp as refusal:
        inform(f"warning: `up` would be refused: {refusal}")
    else:
        if is_total_budget_spent(loaded.shape, progress.history):
            inform("warning: budget.total is spent, so only the free providers would work")
    running, width = progress.tasks_to_run(mode), max(map(len, groups))
    last = {job.task: job.outcome for past in progress.history.starts for job in past.jobs.values()}
    lines = [
        f"{name:{width}}   {verdicts_text((verdicts[t], last.get(t)) for t in group.tasks)}"
        for name, group in groups.items()
    ]
    command = _up_command_text(loaded, mode, rerun)
    lines.append(f"{command} would run {len(running)} of {counted(len(verdicts), 'job')}")
    lines += repeated_job_messages(progress, mode, wording)
    if mode is Mode.STALE and not rerun:
        lines += _smaller_rerun_hint(progress, loaded)
        lines += _accept_hint(progress, loaded)
    jobs = tuple(_job_plans(progress, running))
    return replace(report, jobs=jobs, changed=bool(running)), [*map(printable, lines)]


def _up_command_text(loaded: LoadedShape, mode: Mode, rerun: Sequence[str] = ()) -> str:
    """Return the `up` command line to suggest, such as `up --resume`."""
    file = canonical_path(loaded.file)
    return rerun_command(file, mode=mode, provider=loaded.default_provider, rerun=rerun)


def _smaller_rerun_hint(progress: ResumeProgress, loaded: LoadedShape) -> Iterator[str]:
    """Suggest `up --rerun GROUP` if that would run fewer jobs than `up --stale`.

    This helps when groups share a code folder, so that an edit for one group makes all stale.
    """
    steps = _guess_edited_groups(progress)
    if not steps:
        return
    jobs = len(progress.with_rerun(steps).tasks_to_run(Mode.RESUME))
    if jobs < len(progress.tasks_to_run(Mode.STALE)):
        command = _up_command_text(loaded, Mode.RESUME, steps)
        yield (
            f"if the edit matters only to {join_first_few(steps)}, "
            f"{command} runs {counted(jobs, 'job')}"
        )


def _accept_hint(progress: ResumeProgress, loaded: LoadedShape) -> Iterator[str]:
    """Suggest `accept` for the groups that have results which only edited code has made stale.

    If possible, leave out the groups for which the edits were probably meant.
    """
    verdicts = progress.assessment.verdicts.items()
    tasks = {task for task, verdict in verdicts if is_stale_only_through_code(verdict)}
    if tasks and not loaded.controller:
        stale = {group for group, _ in tasks}
        groups = sorted(stale.difference(_guess_edited_groups(progress)) or stale)
        file = relative_if_under_cwd(canonical_path(loaded.file))
        command = shlex.join(["accept", *([] if file == PROJECT_FILE else [file]), *groups])
        # `accept` covers only the last run's tasks, so a row that has returned must join it first.
        first = ""
        if any(group in groups for group, _ in tasks - tasks_of(progress.history.starts[-1])):
            resume = _up_command_text(loaded, Mode.RESUME)
            first = f"; first run {resume}, because the last run lacks some of those jobs"
        yield (
            f"if the edit cannot affect the results of {join_first_few(groups)}, "
            f"`{command}` marks those results as up to date{first}"
        )


def _guess_edited_groups(progress: ResumeProgress) -> list[str]:
    """Guess which groups use the edited source files, among those that the edits made stale.

    Choose the groups whose command mentions an edited file, or else the last pipeline steps.
    Return an empty list if the guess rules out no group.
    """
    edits = _latest_edits_by_group(progress)
    named = []
    last = []
    followed = {step for group in progress.shape.groups for step in group.after}
    for group in progress.shape.groups:
        if (name := group.group_id) in edits:
            words = re.findall(
                r"[\w.-]+", " ".join((group.boot.start_swactor_command, *group.boot.args))
            )
            if edits[name].intersection(words):
                named.append(str(name))
            if name not in followed:
                last.append(str(name))
    steps = named or last
    if len(steps) == len(edits) or progress.shape.added_rows():
        return []
    return steps


def _latest_edits_by_group(progress: ResumeProgress) -> dict[str, set[str]]:
    """Return the names of the latest edited files, for each group that edited code made stale.

    A file counts only if it differs for all stale jobs that get the same code.  If one of them ran
    with its present content, that edit is older, and the user has kept the other jobs despite it.
    """
    by_code: dict[tuple[str, ...], set[str]] = {}
    code_of_group: dict[str, tuple[str, ...]] = {}
    for task, verdict in progress.assessment.verdicts.items():
        for reason in verdict.reasons if isinstance(verdict, Stale) else ():
            if isinstance(reason, CodeChanged):
                job = progress.records[task]
                code = job.source, *(job.made_from.settings or Settings()).copy_exclude
                changed = {*map(os.path.basename, reason.files.changed)}
                by_code[code] = by_code.get(code, changed) & changed
                code_of_group[job.group] = code
    return {group: by_code[code] for group, code in code_of_group.items()}


def resume_hints(loaded: LoadedShape, inform: Inform) -> Iterator[str]:
    """Yield a hint on how many jobs `up --resume` would run, if some jobs are already done."""
    progress = predict_skipped_jobs(loaded, Mode.RESUME, inform)
    left, jobs = len(progress.tasks_to_run(Mode.RESUME)), len(progress.assessment.verdicts)
    if left < jobs:
        command = _up_command_text(loaded, Mode.RESUME)
        again = f"{command} would run {left} of these {jobs} jobs"
        yield f"this plan ignores earlier results, as `up` does; {again}"


def _job_plans(progress: ResumeProgress, running: Running) -> Iterator[JobPlan]:
    """Yield a report item for each job, which says whether `up` would run the job and why."""
    for group in progress.shape.groups:
        for node, row in progress.shape.tasks_of(group).items():
            task = task_key(group.group_id, node, row)
            if (verdict := progress.assessment.verdicts.get(task)) is not None:
                reasons = progress.rerun_reasons(task, running)
                state, texts = _STATES[type(verdict)], tuple(map(stale_reason_text, reasons))
                yield JobPlan(node, group.group_id, row, state, texts, task in running)
