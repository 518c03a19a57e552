"""Finds out from the records whether a resumed start has nothing to do."""

from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.homes import (
    record_folders_by_group,
    record_folders_of_shape,
)
from cluster_reconciler.actors.results.records.writer import read_start_record
from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs, run_id_from_folder
from cluster_reconciler.actors.runs.control.run_dir.folder import folders_with_id
from cluster_reconciler.actors.runs.control.run_dir.recorded import RecordedSource
from cluster_reconciler.actors.runs.manager.verdicts import mark_listed_stale_jobs
from cluster_reconciler.actors.runs.resume.history import tasks_of
from cluster_reconciler.actors.runs.resume.progress import (
    History,
    Inform,
    ResumeProgress,
    assess_progress,
    project_folder,
    read_job_history,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.messages.freshness import wanted_tasks
from cluster_reconciler.messages.start_mode import Mode


class CompletedRunResults(Struct, frozen=True):
    """The recorded results that a resumed `up` returns when no job is left to run."""

    results: RunStatus
    progress: ResumeProgress


class EndedRunAssessment(Struct, frozen=True):
    """The outcome of checking a completed run's results for staleness.

    The assessment is made before the run is locked.  If jobs must run, `up` reuses it.
    """

    progress: ResumeProgress
    lines: list[str]
    """What the user was told meanwhile, such as warnings of damaged records."""
    ended: list[Path]
    """The folders of the runs that had ended before the records were read."""

    def is_current(self) -> bool:
        """Return whether this assessment is still valid, because no run has started since."""
        return self.ended == _archived_run_folders() and self.progress.history.found.is_current()


def check_ended_run_staleness(
    loaded: LoadedShape, mode: Mode, inform: Inform
) -> EndedRunAssessment | None:
    """Check the previous run's results for staleness.

    Return None if that run has not ended, or if any task lacks a result.
    """
    if folders_with_id(loaded.shape.run_id):
        return None
    ended = _archived_run_folders()
    history = read_job_history(loaded)
    if not _has_every_result(history, loaded):
        return None
    lines: list[str] = []

    def report_line(line: str) -> None:
        """Show a message to the user, and keep it for the event log of the next run."""
        lines.append(line)
        inform(printable(line))

    return EndedRunAssessment(assess_progress(loaded, mode, report_line, history), lines, ended)


def _archived_run_folders() -> list[Path]:
    """Return the paths of the archived folders of the runs that have ended."""
    return [past.path for past in ended_runs()]


def results_if_all_done(
    loaded: LoadedShape, mode: Mode, progress: ResumeProgress
) -> CompletedRunResults | None:
    """Return the previous run's results if `up` with `mode` would run no job, or else None."""
    if progress.tasks_to_run(mode):
        return None
    history = progress.history
    last = history.starts[-1]
    status = mark_listed_stale_jobs(
        RecordedSource(history.found, last).results(), progress.assessment
    )
    for past in ended_runs():
        noted = read_start_record(past.store) if past.origin().name == loaded.name else None
        if noted and (noted.id, noted.project) == (last.record.id, last.project):
            # Give the status the id and path of the run's archived folder, because other
            # subcommands identify the run by those.
            run = replace(status.run, id=run_id_from_folder(past), folder=str(past.path))
            return CompletedRunResults(replace(status, run=run), progress)
    return CompletedRunResults(status, progress)


def _has_every_result(history: History, loaded: LoadedShape) -> bool:
    """Return whether the previous run had exactly this shape's tasks, and completed them all."""
    shape = loaded.shape
    # An open matrix is never complete, because more rows may be added.
    if shape.added_rows():
        return False
    wanted = wanted_tasks(shape)
    has_services = len(wanted) < len(shape.groups)
    if has_services or history.found.faults or not history.starts:
        return False
    last = history.starts[-1]
    if last.record.is_spent or not last.record.ended_at:
        return False
    tasks = {task for group in wanted.values() for task in group.tasks}
    if not tasks or tasks != tasks_of(last):
        return False
    project = project_folder(loaded)
    homes = record_folders_of_shape(shape, project)
    # A new `outputs_to` needs a new start, or `status` would keep looking in the old folder.
    if homes != record_folders_by_group(last.record.outputs_to, project):
        return False
    return all(
        job
        and job.is_succeeded_or_cancelled
        and history.found.outputs_root_of(job) == homes[job.group]
        for job in map(last.latest_job_records().get, tasks)
    )
