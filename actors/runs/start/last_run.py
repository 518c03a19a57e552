"""Gathers the facts about the last run that the table asks for.  It changes nothing."""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.results.records.writer import read_start_record, read_start_record_id
from cluster_reconciler.actors.runs.control.api.costs import spent_text
from cluster_reconciler.actors.runs.control.api.jobs import job_nodes
from cluster_reconciler.actors.runs.control.api.reports import RunStatus, SpendView
from cluster_reconciler.actors.runs.control.api.wording import Wording
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs, run_id_from_folder
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.manager import run_identity, spent_budget
from cluster_reconciler.actors.runs.resume.progress import (
    Inform,
    failed_jobs_with_usable_result,
    read_job_history,
)
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.start.all_done import (
    CompletedRunResults,
    EndedRunAssessment,
    check_ended_run_staleness,
    results_if_all_done,
)
from cluster_reconciler.actors.runs.start.program_notes import (
    ProgramStartSettings,
    read_program_settings,
)
from cluster_reconciler.actors.runs.start.table import PreviousRunCondition, StartMethod
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.messages.lasting_services import lasting_services
from cluster_reconciler.messages.start_mode import Mode
lazy from cluster_reconciler.actors.runs.control.client.run import Run


class StartRequest(Struct, frozen=True, kw_only=True):
    """A request to start a run: the shape, the user's options, and a callback for messages."""

    way: StartMethod
    mode: Mode
    rerun: tuple[str, ...] = ()
    """The words that select the jobs that run from scratch in spite of `mode`."""
    loaded: LoadedShape
    inform: Inform
    wording: Wording
    timeout: timedelta | None = None
    """The longest wait for the end of the last run."""
    named: str | None = None
    """The run that the user wants to take over, even if it was started from another file."""
    needs_cluster: bool = False
    """Whether an option such as `--keep` needs a new reconciler, even if no job is left to run."""
    is_once: bool = False
    applies: bool = False
    """Whether a run that is up may be changed to the shape in `loaded`."""
    program: str = ""
    """The value for `RunRecord.program`, if a program serves its own shape."""


class LastRun:
    """Answers questions about the previous run, to decide how a new run starts.

    The previous run is in `folder`, which need not exist.  `fact in last` tests a condition, such
    as whether the run belongs to another project.

    Some facts cost a request to the reconciler or to Slurm, or a reading of all records.  So each
    is looked up when it is first needed.  Make a new object after anything has changed.
    """

    def __init__(
        self, request: StartRequest, folder: RunFolder, judgement: EndedRunAssessment | None = None
    ) -> None:
        self.judgement = judgement
        """The assessment of the results, from this or an earlier snapshot.  It may be outdated."""
        self.request = request
        self.loaded = request.loaded
        self.folder = folder
        self.record = folder.record()
        self._known: dict[PreviousRunCondition, bool] = {}

    def __contains__(self, fact: object) -> bool:
        assert isinstance(fact, PreviousRunCondition)
        if fact not in self._known:
            self._known[fact] = bool(_LOOKUPS[fact](self))
        return self._known[fact]

    @cached_property
    def stored_state(self) -> Stored | None:
        """Return the content of the state file, or None if that is missing or damaged."""
        # The user can choose this path.  Check `isfile`, because reading a named pipe would block.
        return read_stored_state(self.folder) if os.path.isfile(self.folder.state_file) else None

    @cached_property
    def saved_program_settings(self) -> ProgramStartSettings:
        """Return the settings that were saved if a Python program started this run."""
        return read_program_settings(self.folder)

    @cached_property
    def program_shape_file(self) -> str:
        """Return the path of the file that `Cluster.from_file` started this run with, or ""."""
        noted = read_start_record(self.folder.store)
        if self.saved_program_settings.file or not (noted and noted.file):
            return self.saved_program_settings.file
        # Release 0.5.0 did not save the shape file in `ProgramStartSettings`, so use the start
        # record.
        return os.path.join(noted.project, noted.file)

    @cached_property
    def results(self) -> RunStatus | None:
        """Return the results that the run saved when it began to shut down."""
        return StoredSource(self.folder).results()

    @cached_property
    def status(self) -> RunStatus:
        """Return the run's status, from its reconciler or else from its files."""
        return Run(self.folder).status(details=False)

    @property
    def unfinished_job_count(self) -> int:
        """Return the number of the run's jobs that have no result yet."""
        return sum(not job.result for job in job_nodes(self.status))

    @cached_property
    def last_applied_shape(self) -> LoadedShape | None:
        """Return the shape file that was last applied to the run."""
        return run_identity.stored_shape_file(self.record)

    @cached_property
    def takeover_refusal(self) -> str | None:
        """Return why this run must not be taken over, or None if it may be.

        For example, the run may belong to another project.
        """
        return run_identity.why_run_id_conflicts(self.loaded, self.folder, self.request.named)

    @cached_property
    def archived_folder(self) -> RunFolder | None:
        """Return the folder of the latest run of this shape file that has ended."""
        loaded = self.loaded
        for past in ended_runs():
            if (
                run_id_from_folder(past) != self.folder.path.name
                or (record := past.record()) is None
            ):
                continue
            has_its_name = bool(loaded.name) and loaded.name == record.name
            # Match the archived run by its name, or by its latest or first shape file.  An archived
            # record does not keep the full list of applied files.
            is_of_file = has_its_name or canonical_path(loaded.file) in {
                record.file,
                record.first_file,
            }
            if is_of_file and not run_identity.is_of_another_project(loaded.file, past):
                return past
        return None

    @cached_property
    def unreported_results(self) -> RunStatus | None:
        """Return the results of the archived run, if they are complete and nobody has seen them."""
        if PreviousRunCondition.RECORDED in self or PreviousRunCondition.STORED in self:
            return None
        if self.archived_folder is None or not self.archived_folder.has_unseen_results():
            return None
        results = StoredSource(self.archived_folder).results()
        return results if results and results.finished else None

    @cached_property
    def results_if_no_job_left(self) -> CompletedRunResults | None:
        """Return the previous run's results if no job is left to run, or else None."""
        mode = self.request.mode
        self.judgement = check_ended_run_staleness(self.loaded, mode, self.request.inform)
        return (
            results_if_all_done(self.loaded, mode, self.judgement.progress)
            if self.judgement
            else None
        )

    @cached_property
    def repeated_budget_warning(self) -> str | None:
        """Return a warning if the last run spent its budget, and a new run would do so again."""
        budget = self.loaded.shape.budget
        if budget is None or budget.total is None:
            return None
        starts = read_job_history(self.loaded).starts
        if starts and self.request.mode.resumes:
            # A resumed run cannot spend the budget twice, because its earlier spend still counts.
            return None
        spend = spent_budget.spend_if_budget_exhausted(self.loaded)
        # For a run inside a Python program, read the spend from the run's records.  Such a run does
        # not write the file that `spend_if_budget_exhausted` reads.
        if (
            self.request.way is StartMethod.PROGRAM
            and starts
            and (start := starts[-1].record).is_spent
        ):
            spend = SpendView(start.spent or 0, 0, 0, budget_total=start.budget_total)
        if spend is None or spend.budget_total != budget.total:
            return None
        return (
            f"the budget has stopped the last run with {spent_text(spend)}, "
            "and this start would spend that again"
        )


def _may_have_nodes(last: LastRun) -> bool:
    """Return whether the previous run may have left nodes for a new reconciler to take over."""
    return last.record is not None and last.record.may_have_nodes


def _is_last_run_unrelated(last: LastRun) -> bool:
    """Return whether the last run has no record, or belongs to another program or shape file."""
    if last.record is None:
        return True
    if last.request.way is StartMethod.PROGRAM:
        return last.record.program != last.request.program
    return run_identity.is_unrelated_run(last.loaded, last.record)


def _has_shape_file_moved(last: LastRun) -> bool:
    if not (last.loaded.file and last.stored_state and last.program_shape_file):
        return False
    if last.stored_state.shape.run_id != last.loaded.shape.run_id:
        # This state file belongs to a different run.  Starting the cluster reports that error.
        return False
    return not os.path.exists(last.program_shape_file)


def _failed_before_any_work(last: LastRun) -> bool:
    """Return whether the last run stopped before it had any machine or job record.

    This counts only if an earlier run has left job records.
    """
    if (
        last.stored_state is None
        or last.stored_state.attempts
        or read_start_record_id(last.folder.store)
    ):
        return False
    return bool(read_job_history(last.loaded).starts)


def _jobs_die_with_reconciler(last: LastRun) -> bool:
    """Return whether the last run has jobs that cannot outlive their reconciler."""
    # Every run with jobs saves a start record, so a run without one has no jobs.
    if not read_start_record_id(last.folder.store):
        return False
    if last.request.way is StartMethod.PROGRAM:
        return not last.saved_program_settings.leaves_nodes
    if last.record is None or _may_have_nodes(last):
        return False
    return _is_project_unmoved(last)


def _is_project_unmoved(last: LastRun) -> bool:
    """Return whether the shape file is still at a path that the last run has recorded.

    If the project has moved, only a takeover can update the run's paths.
    """
    return Path(canonical_path(last.loaded.file)) in last.folder.origin().files


def _has_no_work_left(last: LastRun) -> bool:
    """Return whether all jobs have results, no rows can be added, and only pool machines remain."""
    if (
        last.stored_state is None
        or last.stored_state.shape.open_groups()
        or not _is_project_unmoved(last)
    ):
        return False
    return all(node.result if node.is_job else node.is_pool for node in last.status.nodes)


def _is_waiting_for_idle_timeout(last: LastRun) -> bool:
    """Return whether the last run's jobs have ended, and its machines wait for `idle_timeout`."""
    groups = last.last_applied_shape.shape.groups if last.last_applied_shape else ()
    if not any(group.idle_timeout for group in groups):
        return False
    if not last.folder.pid():
        return StoredSource(last.folder).last_status().is_warm
    # Ask the reconciler.  If it refuses, the run has just ended, and so is not idle.
    with suppress(RequestRefused):
        return Connection(last.folder, None).status().is_warm
    return False


def _has_other_shape(last: LastRun) -> bool:
    """Return whether the requested shape differs from the run's, and may not be applied to it."""
    if last.request.applies:
        return False
    return last.last_applied_shape is None or not run_identity.is_unedited_file(
        last.last_applied_shape, last.loaded
    )


def _needs_cluster(last: LastRun) -> bool:
    """Return whether an option or a lasting service needs a reconciler, even with no job left."""
    request = last.request
    return request.needs_cluster or (
        not request.is_once and bool(lasting_services(last.loaded.shape))
    )


def _is_only_continued(last: LastRun) -> bool:
    """Return whether the start would take the last run over, and give it no new work."""
    if last.request.mode is Mode.STALE or last.request.rerun:
        return False
    if last.record is None:
        # Without `run.json`, an edit cannot be detected.
        return PreviousRunCondition.OVER not in last
    if PreviousRunCondition.DRAINING in last or PreviousRunCondition.UNRELATED in last:
        return False
    # A resume runs the failed jobs again, with the present code.  Calls wait to be submitted.
    repeats_failed = last.request.mode.resumes and not last.loaded.shape.open_groups()
    if repeats_failed and any(job.result == "failed" for job in job_nodes(last.status)):
        return False
    # In a moved project every path differs, although nobody has edited the file.
    return PreviousRunCondition.MOVED in last or run_identity.is_stored_unedited(
        last.record, last.loaded
    )


_LOOKUPS: Mapping[PreviousRunCondition, Callable[[LastRun], object]] = {
    PreviousRunCondition.FOREIGN: lambda last: last.takeover_refusal,
    PreviousRunCondition.UNRELATED: _is_last_run_unrelated,
    PreviousRunCondition.RECORDED: lambda last: last.record,
    PreviousRunCondition.STORED: lambda last: os.path.exists(last.folder.state_file),
    PreviousRunCondition.DAMAGED: lambda last: (
        PreviousRunCondition.STORED in last and last.stored_state is None
    ),
    PreviousRunCondition.MOVED: _has_shape_file_moved,
    PreviousRunCondition.HAS_MACHINES: lambda last: (
        last.stored_state and last.stored_state.attempts
    ),
    PreviousRunCondition.NEVER_BEGUN: _failed_before_any_work,
    PreviousRunCondition.OVER: lambda last: (
        PreviousRunCondition.STORED not in last or PreviousRunCondition.DRAINING in last
    ),
    PreviousRunCondition.UP: lambda last: last.folder.is_up(),
    PreviousRunCondition.IN_SLURM: lambda last: (
        last.folder.has_passes() and StoredSource(last.folder).info().state == "running"
    ),
    PreviousRunCondition.BACKGROUND: lambda last: last.record and last.record.background,
    PreviousRunCondition.ALIVE: lambda last: (
        last.record and (_may_have_nodes(last) or PreviousRunCondition.UP in last)
    ),
    PreviousRunCondition.CUT_OFF: _jobs_die_with_reconciler,
    PreviousRunCondition.IDLE: _is_waiting_for_idle_timeout,
    PreviousRunCondition.UNFINISHED: lambda last: last.unfinished_job_count,
    PreviousRunCondition.AT_REST: _has_no_work_left,
    PreviousRunCondition.EDIT_UNDONE: lambda last: failed_jobs_with_usable_result(
        last.loaded, read_job_history(last.loaded)
    ),
    PreviousRunCondition.ENDING: lambda last: last.folder.is_ending(),
    # A spent budget makes the reconciler shut the run down.  `PreviousRunCondition.ENDING` can miss
    # that, because the reconciler might be killed before it marks the run as ending.  So read the
    # state file.
    PreviousRunCondition.SPENT: lambda last: (
        last.stored_state and last.stored_state.used_up and last.stored_state.draining
    ),
    PreviousRunCondition.DRAINING: lambda last: last.stored_state and last.stored_state.draining,
    PreviousRunCondition.SEALED: lambda last: last.results,
    PreviousRunCondition.FINISHED: lambda last: last.results and last.results.finished,
    PreviousRunCondition.UNREPORTED: lambda last: last.unreported_results,
    PreviousRunCondition.ALL_DONE: lambda last: last.results_if_no_job_left,
    PreviousRunCondition.SAME_BUDGET: lambda last: last.repeated_budget_warning,
    PreviousRunCondition.OTHER_PROVIDER: lambda last: (
        last.record and run_identity.has_other_provider_option(last.loaded, last.folder)
    ),
    PreviousRunCondition.OTHER_SHAPE: _has_other_shape,
    PreviousRunCondition.HAZARDOUS: lambda last: last.loaded.hazards,
    PreviousRunCondition.CONTINUED: _is_only_continued,
    PreviousRunCondition.NEEDS_CLUSTER: _needs_cluster,
    PreviousRunCondition.RERUNS: lambda last: last.request.rerun,
    PreviousRunCondition.ONCE: lambda last: last.request.is_once,
}
