"""Predicts for `plan` which results a start would keep."""

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.reader import RecordedStart
from cluster_reconciler.actors.results.records.writer import read_start_record_id
from cluster_reconciler.actors.runs.control.api.wording import FLAGS
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.resume.history import tasks_of
from cluster_reconciler.actors.runs.resume.progress import (
    History,
    Inform,
    ResumeProgress,
    assess_progress,
    failed_jobs_with_usable_result,
    read_job_history,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.runs.start.table import StartMethod, would_finish_last_run
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.start_mode import Mode


def predict_skipped_jobs(loaded: LoadedShape, mode: Mode, inform: Inform) -> ResumeProgress:
    """Predict which jobs `up` would skip as already done, without changing any run.

    `mode` stands for the option that says which results to keep, such as `--resume` or `--stale`.

    If the last run was killed, `up` would continue it.  Older results of that run's tasks then do
    not count, because the run had set out to repeat them.
    """
    history = read_job_history(loaded)
    own = _records_of_run_to_continue(loaded, mode, history)
    if own is None:
        return assess_progress(loaded, mode, inform, history)
    if mode is Mode.STALE and (jobs := failed_jobs_with_usable_result(loaded, history)):
        inform(
            f"the earlier results of {join_first_few(sorted(jobs), 3)} are up to date again; "
            "to keep them, end the run with `down` before `up --stale`"
        )
    tasks = tasks_of(own)
    older = (
        replace(past, jobs={job.id: job for job in past.jobs.values() if job.task not in tasks})
        for past in history.starts
        if past is not own
    )
    history = replace(history, starts=[*older, own])
    return assess_progress(loaded, mode, inform, history, restores=False).for_takeover()


def _records_of_run_to_continue(
    loaded: LoadedShape, mode: Mode, history: History
) -> RecordedStart | None:
    """Return the previous run's records if `up` would continue that run, or else None."""
    try:
        folder = run_identity.run_folder_of_file(loaded)
    except ProviderError:
        # There is no state directory, so there is no stored run to continue.
        return None
    request = StartRequest(
        way=StartMethod.FOREGROUND, mode=mode, loaded=loaded, inform=lambda _: None, wording=FLAGS
    )
    if would_finish_last_run(request.way, mode, LastRun(request, folder)):
        return None
    start = read_start_record_id(folder.store)
    return next((past for past in history.starts if past.record.id == start), None)
