"""Refuses a start that resumes, if the records of earlier starts show that it cannot work."""

from collections.abc import Sequence

from cluster_reconciler.actors.control.api.reports import SpendView
from cluster_reconciler.actors.control.api.wording import Wording
from cluster_reconciler.actors.control.errors import BudgetUsedUp, RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import is_command
from cluster_reconciler.actors.records.spend import spent_in, total_used_up_in
from cluster_reconciler.actors.resume import advice
from cluster_reconciler.actors.resume.history import numbered, standing_in, tasks_of
from cluster_reconciler.actors.resume.progress import (
    History,
    Progress,
    chosen_tasks,
    history_of,
    results_under_old_name,
)
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.freshness import Running, wanted_in
from cluster_reconciler.messages.start_mode import Mode


def checked_history(loaded: LoadedShape, mode: Mode, wording: Wording) -> History:
    """Read the records of the shape file's earlier runs, and check that they can be resumed.

    Raises BudgetUsedUp if the budget is spent.  For `--failed`, raises RequestRefused if there is
    no earlier run, or if the user has changed the number of jobs (`run -n`).
    """
    history = history_of(loaded, restores_deleted=mode is Mode.FAILED)
    if not history.starts:
        if mode is Mode.FAILED:
            refusal = advice.no_earlier_run(loaded.file, wording)
            renamed = results_under_old_name(loaded, history)
            raise RequestRefused("\n".join([*history.found.faults, *renamed, refusal]))
        return history
    shape = loaded.shape
    if mode is Mode.FAILED and is_command(loaded.file) and not shape.rows:
        before = len(tasks_of(history.starts[-1]))
        if before != sum(group.count for group in shape.groups):
            raise RequestRefused(advice.other_count(before, wording))
    check_budget(shape, history, mode, wording)
    return history


def check_rerun(words: Sequence[str], loaded: LoadedShape) -> None:
    """Raise RequestRefused unless `words` select jobs of the shape file.  No input is read."""
    starts = history_of(loaded).starts
    tasks = {task for group in wanted_in(loaded.shape).values() for task in group.tasks}
    # A node keeps the name that it had in earlier starts, even if the matrix was edited.
    chosen_tasks(words, numbered(loaded.shape, starts, standing_in(starts).records, tasks))


def check_budget(shape: ClusterShape, history: History, mode: Mode, wording: Wording) -> None:
    """Raise BudgetUsedUp if the earlier starts have left nothing of the shape's `budget.total`.

    A shape in which a job lists providers is not refused, because it goes on with the free ones.
    """
    if is_total_spent(shape, history) and not shape.lists_providers:
        last = history.starts[-1].record
        spent = SpendView(spent_in(history.starts), 0, 0, budget_total=last.budget_total)
        raise BudgetUsedUp(advice.budget_is_spent(spent, mode, wording))


def is_total_spent(shape: ClusterShape, history: History) -> bool:
    """Return whether the earlier starts have left nothing of the shape's `budget.total`."""
    total = shape.budget and shape.budget.total
    if not (total and history.starts):
        return False
    return total <= max(spent_in(history.starts), total_used_up_in(history.starts))


def refuse_without_inputs(progress: Progress, running: Running, wording: Wording) -> None:
    """Raise RequestRefused if a task in `running` needs an earlier job's deleted outputs.

    `--resume` would run that earlier job again, but `--failed` must not.
    """
    for task, cause in reversed(running.items()):
        if cause and cause.why == "needed":
            job = progress.records[task]
            home = progress.history.found.home_of(job)
            raise RequestRefused(advice.inputs_are_gone(cause.group, job, home, wording))
