"""Runs the jobs of an idle run again, on the machines that wait for `idle_timeout`."""

import os
from collections.abc import Callable

from cluster_reconciler.actors.results.records.writer import read_start_record_id
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.api.reports import Quote, RunPlan
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.manager.changes.warm import env_variables_digest
from cluster_reconciler.actors.runs.resume.advice import resume_plan_messages
from cluster_reconciler.actors.runs.resume.progress import Inform, assess_progress
from cluster_reconciler.actors.runs.start.last_run import LastRun
from cluster_reconciler.actors.runs.start.table import PreviousRunCondition
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.messages.start_mode import Mode


def rerun_jobs(last: LastRun, inform: Inform, agree: Callable[[Quote], None]) -> str | None:
    """Ask a finished run that has kept its machines to run the shape's jobs again.

    Return None if it does.  Otherwise return the reason why the caller must start a new run
    instead.  `agree` is called to have the user accept any price.  Raises ControlError.
    """
    run = Connection(last.folder, None)
    loaded = last.loaded
    mode = last.request.mode
    if run.folder.pid() is None:
        return "it has no reconciler"
    if PreviousRunCondition.OTHER_PROVIDER in last:
        return "this start has another --provider"
    try:
        plan = run.ask(protocol.Plan(os.path.abspath(loaded.file)), RunPlan)
    except RequestRefused as refused:
        return str(refused)
    if plan.needs_restart:
        return f"a setting needs a new reconciler: {plan.needs_restart[0]}"
    afresh: list[str] = []
    edited: tuple[str, ...] = ()
    notes: list[str] = []
    if mode in {Mode.RESUME, Mode.STALE}:
        progress = assess_progress(loaded, mode, inform).with_rerun(last.request.rerun)
        if progress.tasks_with_restored_success(mode):
            return "it cannot restore the results from before its failed jobs"
        start = read_start_record_id(run.folder.store)
        own = next((past.jobs for past in progress.history.starts if past.record.id == start), {})
        wanted = progress.records.keys() & progress.assessment.verdicts.keys()
        if not own or any(progress.records[task].id not in own for task in wanted):
            return "it lacks the records of earlier results"
        # These tasks must rerun only if an earlier pipeline step produces different outputs.  A
        # reconciler accepts such a rule only at its start, so the idle run cannot be reused.
        if progress.tasks_that_may_rerun(mode):
            return "later steps have to run if a repeat gives other files"
        afresh = progress.nodes_to_run_from_scratch(mode)
        edited = tuple(sorted({*afresh}.difference(progress.nodes_of(progress.rerun))))
        notes = [*resume_plan_messages(progress, mode, last.request.wording)]
    if mode.resumes and {*plan.repeated}.difference(afresh):
        return "the edited file would repeat the jobs that have succeeded"
    if plan.quote:
        agree(plan.quote)
    try:
        request = protocol.Again(
            plan.file, mode.resumes, env_variables_digest(loaded), (*afresh,), edited
        )
        lines = run.ask(request, protocol.Done).lines
    except RequestRefused as refused:
        return str(refused)
    for line in f"run {run.name} is still up, and its jobs run again", *notes, *lines:
        inform(printable(line))
    return None
