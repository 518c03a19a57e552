"""Predicts for `plan` which results a start would keep."""

from contextlib import suppress

from msgspec.structs import replace

from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.records.writer import start_id
from cluster_reconciler.actors.resume.history import tasks_of
from cluster_reconciler.actors.resume.progress import Inform, Progress, history_of, progress_of
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages.start_mode import Mode


def progress_to_plan(loaded: LoadedShape, mode: Mode, inform: Inform) -> Progress:
    """Predict which jobs `up` would count as done under `mode`, without changing any run.

    If the last run was killed, `up` would continue it.  Older results of that run's tasks then do
    not count, because the run had set out to repeat them.
    """
    history = history_of(loaded)
    with suppress(ProviderError):
        folder = run_identity.folder_of(loaded)
        record, start = folder.record(), start_id(folder.store)
        own = next((past for past in history.starts if past.record.id == start), None)
        has_nodes = record and (record.leaves_nodes or record.background)
        if own and has_nodes and not (folder.is_ending() or StoredSource(folder).results()):
            tasks = tasks_of(own)
            older = (
                replace(
                    past, jobs={job.id: job for job in past.jobs.values() if job.task not in tasks}
                )
                for past in history.starts
                if past is not own
            )
            history = replace(history, starts=[*older, own])
            return progress_of(loaded, mode, inform, history).of_takeover()
    return progress_of(loaded, mode, inform, history)
