"""Handles `up` for a run whose jobs have ended and whose machines wait for `idle_timeout`."""

import os
from collections.abc import Callable
from contextlib import suppress

from cluster_reconciler.actors.control.api import protocol
from cluster_reconciler.actors.control.api.reports import Quote, RunPlan
from cluster_reconciler.actors.control.api.wording import FLAGS
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.client.teardown import complete_teardown
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.stored import StoredSource, saved_source
from cluster_reconciler.actors.records.writer import start_id
from cluster_reconciler.actors.resume.advice import summary_lines
from cluster_reconciler.actors.resume.progress import progress_of
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.service.changes.warm import variables_of
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.start.earlier_run import mark_reported
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages.start_mode import Mode


def idle_run(loaded: LoadedShape, named: str | None) -> Connection | None:
    """Return a connection to the shape file's run if that run is idle, and otherwise None.

    A run is idle when its jobs have ended, but it keeps its machines for `idle_timeout` in case
    they are needed again.  It may already be shutting down.  `named` is the value of `--run`, if
    given.
    """
    with suppress(ProviderError):
        folder = run_identity.folder_of(loaded)
        record = folder.record()
        before = run_identity.stored_file(record) if record else None
        if before and any(group.idle_timeout for group in before.shape.groups):
            run_identity.refuse_other_run(loaded, folder, named)
            run = Connection(folder, None)
            with suppress(RequestRefused):  # It has just ended.
                status = run.status() if folder.pid() else StoredSource(folder).last_status()
                return run if status.is_warm else None
    return None


def repeat(
    run: Connection,
    loaded: LoadedShape,
    inform: Callable[[str], None],
    agree: Callable[[Quote], None],
    *,
    mode: Mode,
) -> str | None:
    """Ask a run whose jobs have ended to run them again on the machines that it still has, using
    the shape file `loaded`.

    Return None if it does.  Otherwise return the reason why the caller must start a new run
    instead.  `agree` is called to have the user accept any price.  Raises ControlError.
    """
    if run.folder.pid() is None:
        return "it has no reconciler"
    if run_identity.has_other_provider(loaded, run.folder):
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
        progress, start = progress_of(loaded, mode, inform), start_id(run.folder.store)
        own = next((past.jobs for past in progress.history.starts if past.record.id == start), {})
        wanted = progress.records.keys() & progress.assessment.verdicts.keys()
        if not own or any(progress.records[task].id not in own for task in wanted):
            return "it lacks the records of earlier results"
        afresh, notes = progress.from_scratch(mode), [*summary_lines(progress, mode, FLAGS)]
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


def end(run: Connection, why: str, inform: Callable[[str], None]) -> None:
    """Shut down a run whose jobs have ended but whose machines are still up, so that a new run can
    start.  `why` is the reason shown to the user.

    Raises ControlError if that fails, for example because someone has just restarted the jobs.
    """
    if run.folder.pid() is not None:
        try:
            run.ask(protocol.Down(only_idle=True), protocol.Done)
        except RequestRefused:
            if not run.has_ended():
                raise
    inform(printable(f"the last run ends first, with its idle machines: {why}"))
    mark_reported(
        complete_teardown(run)
        if not run.has_ended()
        else saved_source(run.readable()).last_status()
    )
