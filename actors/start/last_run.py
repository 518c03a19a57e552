"""Gathers the facts about the last run that the table asks for.  It changes nothing."""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.control.api.costs import spent_text
from cluster_reconciler.actors.control.api.jobs import jobs_of
from cluster_reconciler.actors.control.api.reports import RunStatus, SpendView
from cluster_reconciler.actors.control.api.wording import Wording
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.records.writer import noted_start, start_id
from cluster_reconciler.actors.resume.progress import Inform, history_of
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.service import run_identity, spent_budget
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.start.all_done import AllDone, Judgement, all_done, judge_ended_run
from cluster_reconciler.actors.start.program_notes import ProgramNotes, read_notes
from cluster_reconciler.actors.start.table import Fact, Way
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.messages.start_mode import Mode


class StartRequest(Struct, frozen=True, kw_only=True):
    """Describes a start: what the user has asked for, and how to talk to them."""

    way: Way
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
    """One look at the run in `folder`, which need not exist.  `fact in last` tests a `Fact`.

    Some facts cost a request to the reconciler or to Slurm, or a reading of all records.  So each
    is looked up when it is first needed.  Make a new object after anything has changed.
    """

    def __init__(
        self, request: StartRequest, folder: RunFolder, judgement: Judgement | None = None
    ) -> None:
        self.judgement = judgement
        """The verdicts that this look or an earlier one has made.  They may be out of date."""
        self.request = request
        self.loaded = request.loaded
        self.folder = folder
        self.record = folder.record()
        self._known: dict[Fact, bool] = {}

    def __contains__(self, fact: object) -> bool:
        assert isinstance(fact, Fact)
        if fact not in self._known:
            self._known[fact] = bool(_LOOKUPS[fact](self))
        return self._known[fact]

    @cached_property
    def stored(self) -> Stored | None:
        """Return the content of the state file, or None if that is missing or damaged."""
        # A program may name any path, and a pipe would block.
        return stored_in(self.folder) if os.path.isfile(self.folder.state_file) else None

    @cached_property
    def notes(self) -> ProgramNotes:
        """Return what a program asked for when it started the run."""
        return read_notes(self.folder)

    @cached_property
    def file_of_program(self) -> str:
        """Return the shape file from which a program has started the run, or "" if it had none."""
        noted = noted_start(self.folder.store)
        if self.notes.file or not (noted and noted.file):
            return self.notes.file
        return os.path.join(noted.project, noted.file)  # The notes of release 0.5.0 lack it.

    @cached_property
    def results(self) -> RunStatus | None:
        """Return the results that the run has saved at the beginning of its end."""
        return StoredSource(self.folder).results()

    @cached_property
    def unfinished(self) -> int:
        """Return the number of the run's jobs that have no result yet."""
        from cluster_reconciler.actors.control.client.run import Run  # noqa: PLC0415  # slow

        return sum(not job.result for job in jobs_of(Run(self.folder).status(details=False)))

    @cached_property
    def last_file(self) -> LoadedShape | None:
        """Return the shape file that was last applied to the run."""
        return run_identity.stored_file(self.record)

    @cached_property
    def why_foreign(self) -> str | None:
        """Return why this start must leave the run alone, or None if it need not."""
        return run_identity.why_foreign(self.loaded, self.folder, self.request.named)

    @cached_property
    def archived(self) -> RunFolder | None:
        """Return the folder of the latest run of this shape file that has ended."""
        loaded = self.loaded
        for past in ended_runs():
            if id_of(past) != self.folder.path.name or (record := past.record()) is None:
                continue
            has_its_name = bool(loaded.name) and loaded.name == record.name
            # An archived record has no `files`.
            is_of_file = has_its_name or full_name(loaded.file) in {record.file, record.first_file}
            if is_of_file and not run_identity.is_of_another_project(loaded.file, past):
                return past
        return None

    @cached_property
    def unreported(self) -> RunStatus | None:
        """Return the results of the archived run, if they are complete and nobody has seen them."""
        if Fact.RECORDED in self or Fact.STORED in self:
            return None
        if self.archived is None or not self.archived.is_unreported():
            return None
        results = StoredSource(self.archived).results()
        return results if results and results.finished else None

    @cached_property
    def all_done(self) -> AllDone | None:
        """Return the recorded results, if they leave this start nothing to do."""
        mode = self.request.mode
        self.judgement = judge_ended_run(self.loaded, mode, self.request.inform)
        return all_done(self.loaded, mode, self.judgement.progress) if self.judgement else None

    @cached_property
    def why_same_budget(self) -> str | None:
        """Return a warning if a new run would spend the budget that the last one has used up."""
        budget = self.loaded.shape.budget
        if budget is None or budget.total is None:
            return None
        starts = history_of(self.loaded).starts
        if starts and self.request.mode.resumes:
            return None  # The new run goes on counting from the records.
        spend = spent_budget.last_spend(self.loaded)
        # Only a service leaves that marker.
        if self.request.way is Way.PROGRAM and starts and (start := starts[-1].record).is_spent:
            spend = SpendView(start.spent or 0, 0, 0, budget_total=start.budget_total)
        if spend is None or spend.budget_total != budget.total:
            return None
        return (
            f"the budget has stopped the last run with {spent_text(spend)}, "
            "and this start would spend that again"
        )


def _leaves_nodes(last: LastRun) -> bool:
    return last.record is not None and last.record.may_have_nodes


def _is_unrelated(last: LastRun) -> bool:
    if last.record is None:
        return True
    if last.request.way is Way.PROGRAM:
        return last.record.program != last.request.program
    return run_identity.is_foreign(last.loaded, last.record)


def _has_moved(last: LastRun) -> bool:
    if not (last.loaded.file and last.stored and last.file_of_program):
        return False
    if last.stored.shape.run_id != last.loaded.shape.run_id:
        return False  # The cluster refuses the state file of another run.
    return not os.path.exists(last.file_of_program)


def _has_never_begun(last: LastRun) -> bool:
    if last.stored is None or last.stored.attempts or start_id(last.folder.store):
        return False
    return bool(history_of(last.loaded).starts)


def _is_cut_off(last: LastRun) -> bool:
    if not start_id(last.folder.store):  # Only a run with jobs has records.
        return False
    if last.request.way is Way.PROGRAM:
        return not last.notes.leaves_nodes
    if last.record is None or _leaves_nodes(last):
        return False
    # Only a takeover follows a project that has moved.
    return Path(full_name(last.loaded.file)) in last.folder.origin().files


def _is_idle(last: LastRun) -> bool:
    groups = last.last_file.shape.groups if last.last_file else ()
    if not any(group.idle_timeout for group in groups):
        return False
    if not last.folder.pid():
        return StoredSource(last.folder).last_status().is_warm
    with suppress(RequestRefused):  # It has just ended.
        return Connection(last.folder, None).status().is_warm
    return False


def _has_other_shape(last: LastRun) -> bool:
    if last.request.applies:
        return False
    return last.last_file is None or not run_identity.is_same(last.last_file, last.loaded)


_LOOKUPS: Mapping[Fact, Callable[[LastRun], object]] = {
    Fact.FOREIGN: lambda last: last.why_foreign,
    Fact.UNRELATED: _is_unrelated,
    Fact.RECORDED: lambda last: last.record,
    Fact.STORED: lambda last: os.path.exists(last.folder.state_file),
    Fact.DAMAGED: lambda last: Fact.STORED in last and last.stored is None,
    Fact.MOVED: _has_moved,
    Fact.HAS_MACHINES: lambda last: last.stored and last.stored.attempts,
    Fact.NEVER_BEGUN: _has_never_begun,
    Fact.OVER: lambda last: Fact.STORED not in last or Fact.DRAINING in last,
    Fact.UP: lambda last: last.folder.is_up(),
    Fact.IN_SLURM: lambda last: (
        last.folder.has_passes() and StoredSource(last.folder).info().state == "running"
    ),
    Fact.BACKGROUND: lambda last: last.record and last.record.background,
    Fact.ALIVE: lambda last: last.record and (_leaves_nodes(last) or Fact.UP in last),
    Fact.CUT_OFF: _is_cut_off,
    Fact.IDLE: _is_idle,
    Fact.UNFINISHED: lambda last: last.unfinished,
    Fact.ENDING: lambda last: last.folder.is_ending(),
    # The reconciler begins `down` itself, but may have been killed first.
    Fact.SPENT: lambda last: last.stored and last.stored.used_up and last.stored.draining,
    Fact.DRAINING: lambda last: last.stored and last.stored.draining,
    Fact.SEALED: lambda last: last.results,
    Fact.FINISHED: lambda last: last.results and last.results.finished,
    Fact.UNREPORTED: lambda last: last.unreported,
    Fact.ALL_DONE: lambda last: last.all_done,
    Fact.SAME_BUDGET: lambda last: last.why_same_budget,
    Fact.OTHER_PROVIDER: lambda last: (
        last.record and run_identity.has_other_provider(last.loaded, last.folder)
    ),
    Fact.OTHER_SHAPE: _has_other_shape,
    Fact.NEEDS_CLUSTER: lambda last: last.request.needs_cluster,
    Fact.RERUNS: lambda last: last.request.rerun,
    Fact.ONCE: lambda last: last.request.is_once,
}
