"""Carries out the table's decisions, for every way to start."""

from collections.abc import Callable, Mapping

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.resume.refusals import check_rerun_selection
from cluster_reconciler.actors.runs.start.advice import refusal_error
from cluster_reconciler.actors.runs.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.runs.start.table import (
    StartMethod,
    StartRefusal,
    StartStep,
    next_start_rule,
)

type Actions[Outcome] = Mapping[StartStep, Callable[[LastRun], Outcome | None]]
"""The function for each step.  It returns the outcome of the start, or None to let it go on."""


def follow_start_rules[Outcome](
    request: StartRequest, find_folder: Callable[[], RunFolder], actions: Actions[Outcome]
) -> Outcome:
    """Decide what to do about the previous run, and carry it out.  Raises ControlError.

    Each round finds the next matching rule in `table.py`, and calls its function in `actions`.  The
    first result that is not None is returned.

    `find_folder` is called in each round, because a run's folder moves when the run ends.
    """
    # Validate the job names in `--rerun` first.  The rules below may shut down the previous run,
    # which should not happen for a mistyped command.
    if request.rerun:
        check_rerun_selection(request.rerun, request.loaded)
    row = judgement = None
    while True:
        last = LastRun(request, find_folder(), judgement)
        row = next_start_rule(request.way, request.mode, last, after=row)
        if isinstance(row.step, StartRefusal):
            raise refusal_error(row.step, last)
        if (outcome := actions[row.step](last)) is not None:
            # A program's hazards belong to its groups, which `HazardGate` reports.
            is_program = request.way in {StartMethod.UNSERVED_FILE, StartMethod.PROGRAM}
            for hazard in () if is_program else request.loaded.shown_hazards():
                request.inform(str(hazard))
            return outcome
        judgement = last.judgement
