"""Finds out from the records whether a resumed start has nothing to do."""

from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.folder import folders_with_id
from cluster_reconciler.actors.control.run_dir.recorded import RecordedSource
from cluster_reconciler.actors.records.homes import homes_of
from cluster_reconciler.actors.records.writer import noted_start
from cluster_reconciler.actors.resume.history import tasks_of
from cluster_reconciler.actors.resume.progress import (
    History,
    Inform,
    Progress,
    history_of,
    progress_of,
    project_folder,
)
from cluster_reconciler.actors.service.verdicts import with_assessment
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.messages.freshness import wanted_in
from cluster_reconciler.messages.start_mode import Mode


class AllDone(Struct, frozen=True):
    """The answer to a start that has no job to run."""

    results: RunStatus
    progress: Progress


class Judgement(Struct, frozen=True):
    """Holds the verdicts on a run that has ended with a result for each task.

    They are made before the run is locked.  If they leave work, the start goes on from them.
    """

    progress: Progress
    lines: list[str]
    """What the user was told meanwhile, such as warnings of damaged records."""
    ended: list[Path]
    """The folders of the runs that had ended before the records were read."""

    def is_current(self) -> bool:
        """Return whether no other start has come in between, not even one without records."""
        return self.ended == _ended_folders() and self.progress.history.found.is_current()


def judge_ended_run(loaded: LoadedShape, mode: Mode, inform: Inform) -> Judgement | None:
    """Judge the last run's results, or return None unless it has ended with all of them."""
    if folders_with_id(loaded.shape.run_id):
        return None
    ended = _ended_folders()
    history = history_of(loaded)
    if not _has_every_result(history, loaded):
        return None
    lines: list[str] = []

    def tell(line: str) -> None:
        lines.append(line)
        inform(printable(line))

    return Judgement(progress_of(loaded, mode, tell, history), lines, ended)


def _ended_folders() -> list[Path]:
    return [past.path for past in ended_runs()]


def all_done(loaded: LoadedShape, mode: Mode, progress: Progress) -> AllDone | None:
    """Return the results of the judged run if `mode` would run no job, or else None."""
    if progress.to_run(mode):
        return None
    history = progress.history
    last = history.starts[-1]
    status = with_assessment(RecordedSource(history.found, last).results(), progress.assessment)
    for past in ended_runs():
        noted = noted_start(past.store) if past.origin().name == loaded.name else None
        if noted and (noted.id, noted.project) == (last.record.id, last.project):
            # Other subcommands know the run by this folder.
            run = replace(status.run, id=id_of(past), folder=str(past.path))
            return AllDone(replace(status, run=run), progress)
    return AllDone(status, progress)


def _has_every_result(history: History, loaded: LoadedShape) -> bool:
    """Return whether the last start has ended with a result for each task, and for no other."""
    shape = loaded.shape
    if shape.added_rows():  # Nobody knows yet which rows will come.
        return False
    wanted = wanted_in(shape)
    has_services = len(wanted) < len(shape.groups)
    if has_services or history.found.faults or not history.starts:
        return False
    last = history.starts[-1]
    if last.record.is_spent or not last.record.ended_at:
        return False
    tasks = {task for group in wanted.values() for task in group.tasks}
    if not tasks or tasks != tasks_of(last):
        return False
    homes = homes_of(shape, project_folder(loaded))
    return all(
        job and job.is_settled and history.found.home_of(job) == homes[job.group]
        for job in map(last.latest().get, tasks)
    )
