"""Takes the steps of the table for a start whose own process becomes the run's reconciler."""

import os
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.api.wording import arguments_with, flags_with
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.resume.progress import Progress, progress_of
from cluster_reconciler.actors.resume.refusals import check_budget, checked_history
from cluster_reconciler.actors.resume.stored_jobs import with_earlier_work
from cluster_reconciler.actors.service import run_identity
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.service.run_results import has_jobs
from cluster_reconciler.actors.service.run_service import RunService, RunSettings, Start
from cluster_reconciler.actors.service.stored_run import StoredRun
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.start.endings import ENDINGS
from cluster_reconciler.actors.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.start.loop import Actions, follow_table
from cluster_reconciler.actors.start.table import StartStep, Way
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages.start_mode import Mode


def open_run(
    service: RunService, loaded: LoadedShape | None, start_cluster: Start
) -> DesiredShape | RunStatus:
    """Deal with the last run, and have `service` start the cluster, or return that run's results.

    Without `loaded`, only remove the machines of the run that `RunSettings.finish` names.  Raises
    ControlError, and whatever `start_cluster` raises.
    """
    settings = service.settings
    if loaded is None:
        assert settings.finish is not None, "there is neither a file nor a folder"
        try:
            service.hold(StoredRun(RunFolder(settings.finish), create=False))
        except OSError as error:
            raise _unstorable(error) from None
        return service.start_draining(start_cluster)
    if settings.mode is Mode.FAILED and not has_jobs(loaded.shape):
        raise RequestRefused(f'--failed: {settings.file} has no job (restart = "on-failure")')
    wording_with = arguments_with if settings.in_program else flags_with
    request = StartRequest(
        way=_way_of(settings),
        mode=settings.mode,
        rerun=settings.rerun,
        loaded=loaded,
        inform=service.tell,
        wording=wording_with(settings.mode, settings.rerun),
        named=settings.takes_over,
        # The command that has launched a detached reconciler waits for a cluster.
        needs_cluster=bool(
            settings.keep or settings.watch or settings.trace or settings.is_detached
        ),
        is_once=settings.once,
    )
    return _OwnStart(service, request, start_cluster).run()


def _way_of(settings: RunSettings) -> Way:
    if settings.pass_of is not None:
        return Way.SLURM
    if settings.in_program:
        return Way.SERVED_FILE
    return Way.SERVICE if settings.background else Way.FOREGROUND


def _unstorable(error: Exception) -> RequestRefused:
    return RequestRefused(
        f"the run cannot be stored: {error}; set XDG_STATE_HOME to another folder"
    )


class _OwnStart:
    """Locks the run, prepares its folder, and hands it to the service."""

    def __init__(self, service: RunService, request: StartRequest, start_cluster: Start) -> None:
        self._service = service
        self._settings = service.settings
        self._request = request
        self._start_cluster = start_cluster
        self._folder = RunFolder(self._settings.pass_of) if self._settings.pass_of else None
        """The run's folder, as soon as it can no longer change."""
        self._file = request.loaded
        """The shape file that is in force."""
        self._to_run = request.loaded
        """The run starts from this copy of the file, with the changes of commands like `scale`."""

    def run(self) -> DesiredShape | RunStatus:
        actions: Actions[DesiredShape | RunStatus] = {
            **ENDINGS,
            StartStep.LOCK: self._lock,
            StartStep.DRAIN: lambda _: self._service.start_draining(self._start_cluster),
            StartStep.RECORD: self._record,
            StartStep.TAKE_OVER: lambda _: self._start(None),
            StartStep.BEGIN: self._begin,
        }
        return follow_table(self._request, self._find_folder, actions)

    def _find_folder(self) -> RunFolder:
        try:
            return self._folder or run_identity.folder_of(self._request.loaded)
        except ProviderError:  # There is no state directory, but the records may still answer.
            return RunFolder(Path(os.devnull, "run"))

    def _lock(self, last: LastRun) -> DesiredShape | None:
        must_exist = self._settings.only_takes_over or self._request.way is Way.SLURM
        try:
            folder = self._folder or run_identity.folder_of(last.loaded)
            run = StoredRun(folder, create=not must_exist)
        except (OSError, ProviderError) as error:
            return self._start_unstored(error)
        self._service.hold(run)
        self._folder = run.folder
        return None

    def _start_unstored(self, error: Exception) -> DesiredShape:
        """Start a run that no folder can be made for, if it can do without one."""
        request = self._request
        if request.way is not Way.FOREGROUND or request.mode.resumes:
            raise _unstorable(error) from None
        if not request.is_once:
            self._service.report(
                f"the run cannot be stored: {error}; other terminals do not see it"
            )
        # Nobody could take the nodes over.
        alone = replace(request.loaded, unattended=None, finishes_jobs=False)
        return self._service.start_unstored(self._start_cluster(alone, None), request.loaded)

    def _record(self, last: LastRun) -> None:
        settings = self._settings
        service = self._service
        run = service.stored
        for text in run_identity.earlier_names(last.loaded):
            service.tell(printable(text))
        self._file, self._to_run = run.to_start(
            last.loaded, settings.unattended, service.report, background=settings.background
        )
        if settings.in_program:
            if self._file.has_passes:
                service.report('reconciler = "job" has no effect in a `Cluster`; use `up(...)`')
            run.update(program=str(run.folder.store))
        if settings.keep or settings.once:
            run.update(keep=settings.keep)

    def _begin(self, last: LastRun) -> DesiredShape:
        request = self._request
        self._service.is_new_run = True
        self._service.repeats = last.why_same_budget
        return self._start(self._progress(last) if request.mode.resumes else None)

    def _progress(self, last: LastRun) -> Progress:
        """Judge the earlier results, unless the look for a start without work has just done so."""
        request = self._request
        judged = last.judgement
        if judged and self._to_run.shape == request.loaded.shape and judged.is_current():
            check_budget(
                request.loaded.shape, judged.progress.history, request.mode, request.wording
            )
            for line in judged.lines:
                self._service.note(line)
            return judged.progress
        history = checked_history(request.loaded, request.mode, request.wording)
        return progress_of(self._to_run, request.mode, self._service.report, history)

    def _start(self, progress: Progress | None) -> DesiredShape:
        service = self._service
        request = self._request
        folder = service.stored.folder
        shape = with_earlier_work(
            folder,
            self._to_run,
            request.mode,
            progress,
            service.report,
            request.wording,
            rerun=request.rerun,
        )
        return service.start(self._file, replace(self._to_run, shape=shape), self._start_cluster)
