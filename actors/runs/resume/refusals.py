"""Refuses a start that resumes, if the records of earlier starts show that it cannot work."""

from collections.abc import Sequence

from cluster_reconciler.actors.results.records.spend import exhausted_budget_total, recorded_spend
from cluster_reconciler.actors.runs.control.api.reports import SpendView
from cluster_reconciler.actors.runs.control.api.wording import Wording
from cluster_reconciler.actors.runs.control.errors import BudgetUsedUp, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import is_generated_shape_file
from cluster_reconciler.actors.runs.resume import advice
from cluster_reconciler.actors.runs.resume.history import (
    reusable_jobs,
    tasks_of,
    with_stable_row_numbers,
)
from cluster_reconciler.actors.runs.resume.progress import (
    History,
    ResumeProgress,
    chosen_tasks,
    history_warnings,
    read_job_history,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.freshness import Running, wanted_tasks
from cluster_reconciler.messages.start_mode import Mode


def read_resumable_history(loaded: LoadedShape, mode: Mode, wording: Wording) -> History:
    """Read the records of the shape file's earlier runs, and check that they can be resumed.

    Raises BudgetUsedUp if the budget is spent.  For `--failed`, raises RequestRefused if there is
    no earlier run, or if the user has changed the number of jobs (`run -n`).
    """
    history = read_job_history(loaded, restores_deleted=mode is Mode.FAILED)
    if not history.starts:
        if mode is Mode.FAILED:
            refusal = advice.no_earlier_run_text(loaded.file, wording)
            raise RequestRefused("\n".join([*history_warnings(loaded, history), refusal]))
        return history
    shape = loaded.shape
    if mode is Mode.FAILED and is_generated_shape_file(loaded.file) and not shape.rows:
        before = len(tasks_of(history.starts[-1]))
        if before != sum(group.count for group in shape.groups):
            raise RequestRefused(advice.changed_job_count_text(before, wording))
    check_budget(shape, history, mode, wording)
    return history


def check_rerun_selection(words: Sequence[str], loaded: LoadedShape) -> None:
    """Raise RequestRefused unless `words`, the arguments of `--rerun`, select existing jobs.

    This check is quick, because it does not read the jobs' input files.
    """
    starts = read_job_history(loaded).starts
    tasks = {task for group in wanted_tasks(loaded.shape).values() for task in group.tasks}
    # Number the rows as in earlier runs, so that a name such as `train-3` selects the same task
    # even after an edit of the matrix.
    chosen_tasks(
        words, with_stable_row_numbers(loaded.shape, starts, reusable_jobs(starts).records, tasks)
    )


def check_budget(shape: ClusterShape, history: History, mode: Mode, wording: Wording) -> None:
    """Raise BudgetUsedUp if earlier `up` commands have spent all of `budget.total`.

    A shape with a list of providers is accepted, because it can continue on the free providers.
    """
    if is_total_budget_spent(shape, history) and not shape.lists_providers:
        last = history.starts[-1].record
        spent = SpendView(recorded_spend(history.starts), 0, 0, budget_total=last.budget_total)
        raise BudgetUsedUp(advice.budget_spent_text(spent, mode, wording))


def is_total_budget_spent(shape: ClusterShape, history: History) -> bool:
    """Return whether earlier `up` commands have spent all of the shape's `budget.total`."""
    total = shape.budget and shape.budget.total
    if not (total and history.starts):
        return False
    return total <= max(recorded_spend(history.starts), exhausted_budget_total(history.starts))


def refuse_if_inputs_are_deleted(
    progress: ResumeProgress, running: Running, wording: Wording
) -> None:
    """Raise RequestRefused if a task in `running` needs an earlier job's deleted outputs.

    `--resume` would run that earlier job again, but `--failed` must not.
    """
    for task, cause in reversed(running.items()):
        if cause and cause.why == "needed":
            job = progress.records[task]
            home = progress.history.found.outputs_root_of(job)
            raise RequestRefused(advice.missing_inputs_text(cause.group, job, home, wording))
