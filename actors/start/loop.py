"""Carries out the table's decisions, for every way to start."""

from collections.abc import Callable, Mapping
from typing import TypeVar

from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.resume.refusals import check_rerun
from cluster_reconciler.actors.start.advice import error_for
from cluster_reconciler.actors.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.start.table import StartRefusal, StartStep, next_row

Outcome = TypeVar("Outcome")

Actions = Mapping[StartStep, Callable[[LastRun], Outcome | None]]
"""The function for each step.  It returns the outcome of the start, or None to let it go on."""


def follow_table(
    request: StartRequest, find_folder: Callable[[], RunFolder], actions: Actions[Outcome]
) -> Outcome:
    """Gather facts, decide and act, until a step has an outcome.  Raises ControlError.

    `find_folder` is called for each look, because the end of a run moves its folder.
    """
    if request.rerun:  # A mistyped word must not end the last run.
        check_rerun(request.rerun, request.loaded)
    row = judgement = None
    while True:
        last = LastRun(request, find_folder(), judgement)
        row = next_row(request.way, request.mode, last, after=row)
        if isinstance(row.step, StartRefusal):
            raise error_for(row.step, last)
        if (outcome := actions[row.step](last)) is not None:
            return outcome
        judgement = last.judgement
