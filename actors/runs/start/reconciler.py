"""Plans a start by the steps of `table.py`, when this process becomes the run's reconciler."""

import os
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.api.wording import (
    cli_flags_by_resume_mode,
    python_args_by_resume_mode,
)
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager import run_identity
from cluster_reconciler.actors.runs.manager.run_results import has_jobs
from cluster_reconciler.actors.runs.manager.run_service import RunService, RunSettings, StartPlan
from cluster_reconciler.actors.runs.manager.stored_run import StoredRun
from cluster_reconciler.actors.runs.resume.progress import ResumeProgress, assess_progress
from cluster_reconciler.actors.runs.resume.refusals import check_budget, read_resumable_history
from cluster_reconciler.actors.runs.resume.stored_jobs import save_reused_results_to_state
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.start.endings import ENDINGS
from cluster_reconciler.actors.runs.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.runs.start.loop import Actions, follow_start_rules
from cluster_reconciler.actors.runs.start.table import StartMethod, StartStep
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages.start_mode import Mode


def plan_start(service: RunService, loaded: LoadedShape | None) -> StartPlan | RunStatus:
    """Shut down or take over the previous run, and return what this process must start.

    If no job needs to run, return the previous run's results instead.  Without `loaded`, plan to
    remove the machines of the run that `RunSettings.finish` names.  Raises ControlError.

    Once the run's folder is locked, `service` holds the lock until its `end`, even after an error.
    """
    settings = service.settings
    if loaded is None:
        assert settings.finish is not None, "there is neither a file nor a folder"
        try:
            service.adopt_run(StoredRun(RunFolder(settings.finish), create=False))
        except OSError as error:
            raise _cannot_store_error(error) from None
        return service.plan_drain()
    if settings.mode is Mode.FAILED and not has_jobs(loaded.shape):
        raise RequestRefused(
            f"--failed: {settings.file} has no job to run again; a job is a group with restart = "
            '"on-failure" or "never"'
        )
    wording_with = python_args_by_resume_mode if settings.in_program else cli_flags_by_resume_mode
    request = StartRequest(
        way=_reconciler_start_method(settings),
        mode=settings.mode,
        rerun=settings.rerun,
        loaded=loaded,
        inform=service.tell,
        wording=wording_with(settings.mode, settings.rerun),
        named=settings.takes_over,
        # A background reconciler (`is_detached`) needs a cluster even if no job is left to run.
        # The subcommand that launched the reconciler waits until the cluster has started.
        needs_cluster=bool(
            settings.keep or settings.watch or settings.trace or settings.is_detached
        ),
        is_once=settings.once,
    )
    return _StartPlanner(service, request).plan()


def _reconciler_start_method(settings: RunSettings) -> StartMethod:
    """Return how this reconciler was started, such as by Slurm or in the foreground."""
    if settings.pass_of is not None:
        return StartMethod.SLURM
    if settings.in_program:
        return StartMethod.SERVED_FILE
    return StartMethod.SERVICE if settings.background else StartMethod.FOREGROUND


def _cannot_store_error(error: Exception) -> RequestRefused:
    return RequestRefused(
        f"the run cannot be stored: {error}; set XDG_STATE_HOME to another folder"
    )


class _StartPlanner:
    """Plans a run with this process as its reconciler, following the rules in `table.py`."""

    def __init__(self, service: RunService, request: StartRequest) -> None:
        self._service = service
        self._settings = service.settings
        self._request = request
        self._folder = RunFolder(self._settings.pass_of) if self._settings.pass_of else None
        """The run's folder, as soon as it can no longer change."""
        self._file = request.loaded
        """The shape file that is in force."""
        self._to_run = request.loaded
        """The run starts from this copy of the file, with the changes of commands like `scale`."""

    def plan(self) -> StartPlan | RunStatus:
        """Return what to start, or the previous run's results if no job needs to run."""
        actions: Actions[StartPlan | RunStatus] = {
            **ENDINGS,
            StartStep.LOCK: self._lock_run_folder,
            StartStep.DRAIN: lambda _: self._service.plan_drain(),
            StartStep.RECORD: self._save_run_settings,
            StartStep.TAKE_OVER: lambda _: self._plan_with_earlier_results(None),
            StartStep.BEGIN: self._plan_new_run,
        }
        return follow_start_rules(self._request, self._find_folder, actions)

    def _find_folder(self) -> RunFolder:
        """Return the run's folder in the state directory, which need not exist yet."""
        try:
            return self._folder or run_identity.run_folder_of_file(self._request.loaded)
        except ProviderError:
            # The state directory is unavailable.  Return a folder that cannot exist instead of
            # failing, because the start can still reuse earlier results from the job records.
            return RunFolder(Path(os.devnull, "run"))

    def _lock_run_folder(self, last: LastRun) -> StartPlan | None:
        """Lock the run's folder for this reconciler, and return None.

        If the folder is unusable, return the plan for a run without saved state.
        """
        must_exist = self._settings.only_takes_over or self._request.way is StartMethod.SLURM
        try:
            folder = self._folder or run_identity.run_folder_of_file(last.loaded)
            run = StoredRun(folder, create=not must_exist)
        except (OSError, ProviderError) as error:
            return self._plan_without_run_folder(error)
        self._service.adopt_run(run)
        self._folder = run.folder
        return None

    def _plan_without_run_folder(self, error: Exception) -> StartPlan:
        """Plan a run whose folder cannot be created.  Only a new foreground run may do that."""
        request = self._request
        if request.way is not StartMethod.FOREGROUND or request.mode.resumes:
            raise _cannot_store_error(error) from None
        if not request.is_once:
            self._service.print_and_record(
                f"the run cannot be stored: {error}; other terminals do not see it"
            )
        # Turn off `unattended`, so that the nodes stop with this process.  Without a state file, no
        # later reconciler could take them over.
        alone = replace(request.loaded, unattended=None, finishes_jobs=False)
        return StartPlan(file=request.loaded, to_run=alone, folder=None)

    def _save_run_settings(self, last: LastRun) -> None:
        """Prepare the run's folder for this start, and write the settings to `run.json`."""
        settings = self._settings
        service = self._service
        run = service.locked_run
        for text in run_identity.renamed_run_warnings(last.loaded):
            service.tell(printable(text))
        self._file, self._to_run = run.prepare_start(
            last.loaded,
            settings.unattended,
            service.print_and_record,
            background=settings.background,
        )
        if settings.in_program:
            if self._file.has_passes:
                service.print_and_record(
                    'reconciler = "job" has no effect in a `Cluster`; use `up(...)`'
                )
            run.update(program=str(run.folder.store))
        if settings.keep or settings.once:
            run.update(keep=settings.keep)

    def _plan_new_run(self, last: LastRun) -> StartPlan:
        """Plan a new run, with the earlier results if it resumes."""
        request = self._request
        self._service.is_new_run = True
        self._service.repeats = last.repeated_budget_warning
        return self._plan_with_earlier_results(
            self._assess_progress(last) if request.mode.resumes else None
        )

    def _assess_progress(self, last: LastRun) -> ResumeProgress:
        """Work out from the earlier results which jobs are done, and which must still run.

        If `LastRun.results_if_no_job_left` has already done so and nothing has changed, reuse its
        answer.
        """
        request = self._request
        judged = last.judgement
        if judged and self._to_run.shape == request.loaded.shape and judged.is_current():
            check_budget(
                request.loaded.shape, judged.progress.history, request.mode, request.wording
            )
            for line in judged.lines:
                self._service.add_to_event_log(line)
            return judged.progress
        history = read_resumable_history(request.loaded, request.mode, request.wording)
        return assess_progress(self._to_run, request.mode, self._service.print_and_record, history)

    def _plan_with_earlier_results(self, progress: ResumeProgress | None) -> StartPlan:
        """Write the results to keep into the state file, and return the plan.

        `progress` says which jobs are done if a new run resumes from job records, and is else None.
        """
        service = self._service
        request = self._request
        folder = service.locked_run.folder
        shape = save_reused_results_to_state(
            folder,
            self._to_run,
            request.mode,
            progress,
            service.print_and_record,
            request.wording,
            rerun=request.rerun,
        )
        return StartPlan(file=self._file, to_run=replace(self._to_run, shape=shape), folder=folder)
