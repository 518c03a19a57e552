"""Cancels the jobs of an ended run, or undoes that, by appending to the run's records."""

from collections.abc import Callable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.client.ended_records import (
    append_job_records,
    records_of_ended_run,
    selected_job_records,
)
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.results import with_job_outcomes
from cluster_reconciler.actors.runs.control.run_dir.stored import (
    RunFiles,
    StoredSource,
)


def cancel(folder: RunFiles, words: Sequence[str], warn: Callable[[str], object]) -> None:
    """Mark the jobs that `words` select as cancelled in the records of an ended run.

    Pruned trials are cancelled too, but succeeded jobs are not.  Raises RequestRefused.
    """
    records, start = records_of_ended_run(folder)
    jobs = [
        replace(job.cancelled(), pruned=job.pruned and replace(job.pruned, cancelled=True))
        for job in selected_job_records(start, words)
        if job.pruned or not job.is_succeeded_or_cancelled
    ]
    append_job_records(records, start, jobs, warn)
    _update_saved_status(folder)


def undo_cancel(folder: RunFiles, words: Sequence[str], warn: Callable[[str], object]) -> None:
    """Let a resumed run start the chosen cancelled jobs again.  Raises RequestRefused."""
    records, start = records_of_ended_run(folder)
    jobs = [
        job.uncancelled()
        for job in selected_job_records(start, words)
        if job.outcome == "cancelled"
    ]
    if not jobs:
        cause = f"run {start.record.run} has ended, and none of these jobs is cancelled"
        raise RequestRefused(f"{cause}; to run the unfinished jobs, use `up --resume`")
    append_job_records(records, start, jobs, warn)
    _update_saved_status(folder)


def _update_saved_status(folder: RunFiles) -> None:
    """Bring the run's saved status, which `ps --all` reads, up to date with its records.

    Raises RequestRefused if the run was resumed meanwhile, and so may have missed the change.
    """
    records, start = records_of_ended_run(folder)
    if isinstance(folder, RunFolder) and (
        results := StoredSource(folder).results(finds_outputs=False)
    ):
        # Ignore a failure to update the run's results file.  `status` and `--resume` still work,
        # because they read the jobs' records instead.
        with suppress(OSError):
            folder.write_results(with_job_outcomes(results, records.task_outcomes_of(start)))
