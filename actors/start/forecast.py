"""Predicts for `plan` which results a start would keep."""

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.wording import FLAGS
from cluster_reconciler.actors.records.reader import RecordedStart
from cluster_reconciler.actors.records.writer import start_id
from cluster_reconciler.actors.resume.history import tasks_of
from cluster_reconciler.actors.resume.progress import (
    History,
    Inform,
    Progress,
    history_of,
    progress_of,
)
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.start.table import Way, is_finished_first
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages.start_mode import Mode


def progress_to_plan(loaded: LoadedShape, mode: Mode, inform: Inform) -> Progress:
    """Predict which jobs `up` would count as done under `mode`, without changing any run.

    If the last run was killed, `up` would continue it.  Older results of that run's tasks then do
    not count, because the run had set out to repeat them.
    """
    history = history_of(loaded)
    own = _start_that_goes_on(loaded, mode, history)
    if own is None:
        return progress_of(loaded, mode, inform, history)
    tasks = tasks_of(own)
    older = (
        replace(past, jobs={job.id: job for job in past.jobs.values() if job.task not in tasks})
        for past in history.starts
        if past is not own
    )
    history = replace(history, starts=[*older, own])
    return progress_of(loaded, mode, inform, history).of_takeover()


def _start_that_goes_on(loaded: LoadedShape, mode: Mode, history: History) -> RecordedStart | None:
    """Return the records of the last run, if `up` would take it over and not finish it."""
    try:
        folder = run_identity.folder_of(loaded)
    except ProviderError:
        return None  # Without a state directory no run is stored.
    request = StartRequest(
        way=Way.FOREGROUND, mode=mode, loaded=loaded, inform=lambda _: None, wording=FLAGS
    )
    if is_finished_first(request.way, mode, LastRun(request, folder)):
        return None
    start = start_id(folder.store)
    return next((past for past in history.starts if past.record.id == start), None)
