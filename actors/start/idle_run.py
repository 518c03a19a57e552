"""Runs the jobs of an idle run again, on the machines that wait for `idle_timeout`."""

import os
from collections.abc import Callable

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.reports import Quote, RunPlan
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.records.writer import start_id
from cluster_reconciler.actors.resume.advice import summary_lines
from cluster_reconciler.actors.resume.progress import Inform, progress_of
from cluster_reconciler.actors.service.changes.warm import variables_of
from cluster_reconciler.actors.start.last_run import LastRun
from cluster_reconciler.actors.start.table import Fact
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.messages.start_mode import Mode


def repeat(last: LastRun, inform: Inform, agree: Callable[[Quote], None]) -> str | None:
    """Ask the idle run to run the jobs of this start.

    Return None if it does.  Otherwise return the reason why the caller must start a new run
    instead.  `agree` is called to have the user accept any price.  Raises ControlError.
    """
    run = Connection(last.folder, None)
    loaded = last.loaded
    mode = last.request.mode
    if run.folder.pid() is None:
        return "it has no reconciler"
    if Fact.OTHER_PROVIDER in last:
        return "this start has another --provider"
    try:
        plan = run.ask(protocol.Plan(os.path.abspath(loaded.file)), RunPlan)
    except RequestRefused as refused:
        return str(refused)
    if plan.needs_restart:
        return f"a setting needs a new reconciler: {plan.needs_restart[0]}"
    afresh: list[str] = []
    notes: list[str] = []
    if mode in {Mode.RESUME, Mode.STALE}:
        progress = progress_of(loaded, mode, inform).with_rerun(last.request.rerun)
        start = start_id(run.folder.store)
        own = next((past.jobs for past in progress.history.starts if past.record.id == start), {})
        wanted = progress.records.keys() & progress.assessment.verdicts.keys()
        if not own or any(progress.records[task].id not in own for task in wanted):
            return "it lacks the records of earlier results"
        if progress.in_doubt(mode):  # Only a start's first state can note that.
            return "later steps have to run if a repeat gives other files"
        afresh = progress.from_scratch(mode)
        notes = [*summary_lines(progress, mode, last.request.wording)]
    if mode.resumes and {*plan.repeated}.difference(afresh):
        return "the edited file would repeat the jobs that have succeeded"
    if plan.quote:
        agree(plan.quote)
    try:
        request = protocol.Again(plan.file, mode.resumes, variables_of(loaded), (*afresh,))
        lines = run.ask(request, protocol.Done).lines
    except RequestRefused as refused:
        return str(refused)
    for line in f"run {run.name} is still up, and its jobs run again", *notes, *lines:
        inform(printable(line))
    return None
