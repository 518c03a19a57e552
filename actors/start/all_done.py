"""Answers a resumed start from the records if it has nothing to do, so that no cluster starts."""

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.api.wording import FLAGS
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.folder import folders_with_id
from cluster_reconciler.actors.control.run_dir.recorded import RecordedSource
from cluster_reconciler.actors.records.homes import homes_of
from cluster_reconciler.actors.records.writer import noted_start
from cluster_reconciler.actors.resume.advice import summary_lines
from cluster_reconciler.actors.resume.history import tasks_of
from cluster_reconciler.actors.resume.progress import (
    Inform,
    history_of,
    progress_of,
    project_folder,
)
from cluster_reconciler.actors.service.verdicts import with_assessment
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.decider.freshness import wanted_in
from cluster_reconciler.messages.start_mode import Mode


def results_if_done(loaded: LoadedShape, mode: Mode, inform: Inform) -> RunStatus | None:
    """Return the last run's results if `--resume` or `--stale` has nothing to do, or else None.

    `--failed` always gets None, because users rely on it to start a run and send a notification.
    """
    shape = loaded.shape
    if mode in {Mode.PLAIN, Mode.FAILED} or folders_with_id(shape.run_id):
        return None
    if shape.added_rows():  # Nobody knows yet which rows will come.
        return None
    wanted, history = wanted_in(shape), history_of(loaded)
    if not history.starts or history.found.faults or len(wanted) < len(shape.groups):
        return None
    last, homes = history.starts[-1], homes_of(shape, project_folder(loaded))
    tasks = {task for group in wanted.values() for task in group.tasks}
    if not (tasks and last.record.ended_at) or last.record.is_spent or tasks != tasks_of(last):
        return None
    for job in map(last.latest().get, tasks):
        if not job or not job.is_settled or history.found.home_of(job) != homes[job.group]:
            return None
    progress = progress_of(loaded, mode, lambda line: inform(printable(line)), history)
    if progress.to_run(mode):
        return None
    for line in summary_lines(progress, mode, FLAGS):
        inform(printable(line))
    status = with_assessment(RecordedSource(history.found, last).results(), progress.assessment)
    run = status.run
    for past in (past for past in ended_runs() if past.origin().name == loaded.name):
        noted = noted_start(past.store)
        if noted and (noted.id, noted.project) == (last.record.id, last.project):
            # Other subcommands know the run by this folder.
            run = replace(run, id=id_of(past), folder=str(past.path))
            break
    return replace(status, run=run)
