"""Compares a shape file with the records of its earlier starts: what is done, stale or not done."""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from msgspec import Struct, field
from msgspec.structs import replace

from cluster_reconciler.actors.control.client.selection import current_directory
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import is_command
from cluster_reconciler.actors.control.run_dir.intake import (
    add_unrecorded,
    last_ended,
    take_in,
)
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.control.run_dir.recorded import add_left_behind
from cluster_reconciler.actors.records.contents import ContentChecker
from cluster_reconciler.actors.records.groups import recorded_providers, with_former_rows
from cluster_reconciler.actors.records.homes import homes_for, homes_of, state_home
from cluster_reconciler.actors.records.judge import FreshnessJudge, sources_by_group
from cluster_reconciler.actors.records.reader import RecordedStart, Records, read
from cluster_reconciler.actors.records.writer import noted_start
from cluster_reconciler.actors.resume.history import StandingJobs, numbered, standing_in
from cluster_reconciler.actors.shapes.former_settings import specs_elsewhere, with_former
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.kinds import DEFAULT
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.executors.origins import PROJECT_COPY
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.text import printable
from cluster_reconciler.messages import ClusterShape, ProviderKind, ShapeError
from cluster_reconciler.messages.freshness import (
    DEALT_ANEW,
    Assessment,
    Running,
    Tag,
    Wanted,
    presumptions,
    to_rerun,
    to_run,
    wanted_in,
)
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import (
    Along,
    Cancelled,
    CodeChanged,
    Done,
    NotDone,
    Reason,
    Stale,
    is_stale,
)

if TYPE_CHECKING:
    from cluster_reconciler.executors.images import RunsImages

Inform = Callable[[str], None]


class ProgramShape(LoadedShape, frozen=True, kw_only=True):
    """Stands for the shape file of a run that a Python program defines.  Its `file` is empty."""

    project: str
    engines: dict[ProviderKind, "RunsImages"] = field(default_factory=dict)
    """The program's providers that can look up an image."""


class History(Struct, frozen=True):
    """The records of the earlier `up` commands for one shape file, and of their jobs."""

    starts: list[RecordedStart]
    """The starts, oldest first."""
    found: Records
    """All that was read, including the records of other runs that share a folder of outputs."""


class Progress(Struct, frozen=True):
    """Says which of a shape file's jobs are done, out of date, or not done yet."""

    shape: ClusterShape
    """The shape, with its rows numbered so that tasks keep the names of their nodes."""
    history: History
    records: dict[TaskKey, JobRecord]
    assessment: Assessment
    under_way: frozenset[TaskKey] = frozenset()
    rerun: Running = {}
    """The tasks that run from scratch in every mode, because the user has asked for that."""

    def with_rerun(self, words: Sequence[str]) -> "Progress":
        """Return the progress in which the jobs that `words` select must run again, along with the
        steps after them.  Raises RequestRefused.
        """
        if not words:
            return self
        rerun = to_rerun(self.assessment, chosen_tasks(words, self.shape))
        if not rerun:
            raise RequestRefused(
                "all jobs that are to run again are cancelled; `start` undoes that"
            )
        return replace(self, rerun=rerun)

    def of_takeover(self) -> "Progress":
        """Return the progress for a takeover, which goes on with the jobs that have started."""
        started = (task for task, job in self.records.items() if job.outcome == "started")
        return replace(self, under_way=frozenset(started))

    def to_run(self, mode: Mode) -> Running:
        """Return the tasks that the `up` command would run with `mode`, such as `--resume`."""
        running = to_run(self.assessment, mode, self.under_way, self.rerun)
        if groups := self.shape.added_rows():
            outdated = (task for task in _outdated(self.assessment, mode) if task[0] in groups)
            return dict.fromkeys(sorted(outdated)) | running
        return running

    def reasons(self, task: TaskKey, running: Running) -> tuple[Reason | Along, ...]:
        """Return why the task's result is out of date, and which group, if any, forces a rerun."""
        verdict, cause = self.assessment.verdicts[task], running.get(task)
        is_left_out = isinstance(verdict, Cancelled) and not (task in running or is_stale(verdict))
        own = () if isinstance(verdict, Done) or is_left_out else verdict.reasons
        return (*own, cause) if cause else own

    def from_scratch(self, mode: Mode) -> list[str]:
        """Return the jobs that must discard their earlier result or checkpoint and start over.

        `mode` is the option given to the `up` command, such as `--stale`.
        """

        def is_dropped(task: TaskKey) -> bool:
            if task in self.rerun:
                return True
            verdict = self.assessment.verdicts[task]
            if not isinstance(verdict, NotDone) or DEALT_ANEW in verdict.reasons:
                return True
            return mode is Mode.STALE and bool(verdict.reasons)

        return self.nodes_of(filter(is_dropped, self.to_run(mode)))

    def in_doubt(self, mode: Mode) -> list[TaskKey]:
        """Return the successes that run again only if a repeat before them gives other files."""
        running = self.to_run(mode)
        groups = (self.assessment.groups[name] for name in presumptions(self.assessment, mode))
        tasks = (task for group in groups for task in group.tasks if task not in running)
        return [task for task in tasks if isinstance(self.assessment.verdicts[task], Done)]

    def nodes_of(self, tasks: Iterable[TaskKey]) -> list[str]:
        """Return the names of these tasks' nodes, in the order of the shape."""
        chosen = set(tasks)
        return [
            node
            for group in self.shape.groups
            for node, row in self.shape.tasks_of(group).items()
            if task_key(group.group_id, node, row) in chosen
        ]


def chosen_tasks(words: Sequence[str], shape: ClusterShape) -> set[TaskKey]:
    """Return the tasks that `words` select, as they do for `cancel`.  Raises RequestRefused."""
    from cluster_reconciler.messages.chosen_jobs import chosen_jobs  # noqa: PLC0415  # rarely needed

    if shape.added_rows():
        raise RequestRefused(
            "a run with `open_matrix` cannot choose jobs to run again before it has its rows; "
            "resume it, and `restart` those jobs"
        )
    rows = {}
    tasks = {}
    for group in shape.job_groups():
        for node, row in shape.tasks_of(group).items():
            rows[str(node)] = row
            tasks[str(node)] = task_key(group.group_id, node, row)
    try:
        return {tasks[node] for node in chosen_jobs(words, rows)}
    except ShapeError as error:
        raise RequestRefused(str(error)) from None


def project_folder(loaded: LoadedShape) -> str:
    """Return the project's folder, which is normally the one that contains the shape file.

    The `run` subcommand generates its shape file elsewhere, so it uses the current directory.
    """
    if isinstance(loaded, ProgramShape):
        return loaded.project
    with suppress(ProviderError):
        if is_command(loaded.file):
            return str(current_directory() or "")
    return os.path.dirname(full_name(loaded.file))


def history_of(loaded: LoadedShape, only: str = "", *, restores_deleted: bool = False) -> History:
    """Read the job records that earlier `up` commands wrote for this shape file.

    Pass the id of one `up` as `only` to read just its records.

    If the last run could not write its records, its results are taken from the state directory.
    With `restores_deleted`, that also happens if the user has deleted the records.
    """
    project, run = project_folder(loaded), loaded.name or str(loaded.shape.run_id)
    homes: list[str] = []
    faults: list[str] = []
    last = noted = in_state = None
    with suppress(ProviderError):
        homes += homes_of(loaded.shape, project).values()
        if homes:
            faults, last = take_in(project), last_ended(run, project)
            noted = noted_start(last.store) if last else None
            # The last run may have had another `outputs_to`.
            before = homes_for(noted.outputs_to if noted else {}, project)
            in_state = state_home(project)
            # Of a record that is in several homes, the reader takes the last.
            homes[:0] = sorted({in_state, f"{project}/{PROJECT_COPY}", *before.values()} - {*homes})
    found = read(homes, only)
    found.faults += faults
    found.checker = ContentChecker(waits=True)
    for start in found.starts:
        # A controller gets these from a laptop, whose state directory lies elsewhere.
        if any(found.home_of(job) == in_state for job in [*start.jobs.values()][:1]):
            start.project = project
    if in_state and not only:
        add_left_behind(project, found)
    if last and not only and (restores_deleted or not (noted and noted.ended_at)):
        add_unrecorded(last, found)
    named = (start for start in found.starts if start.record.run == run)
    own = [start for start in named if only or _is_of(start, loaded, project)]
    return History([*filter(_bears_on_later_starts, own)] or own, found)


def _bears_on_later_starts(start: RecordedStart) -> bool:
    # Even a refused start may have cost money, and `cancel` may have added to it since.
    return not start.record.is_refused or bool(start.jobs or start.record.spent)


def progress_of(
    loaded: LoadedShape,
    mode: Mode = Mode.RESUME,
    inform: Inform = lambda _: None,
    history: History | None = None,
) -> Progress:
    """Work out which of the shape file's jobs are done, out of date, or not done yet.

    This can be slow, because it may read all of the jobs' input files.
    """
    history = history or history_of(loaded)
    recorded = [group for start in history.starts for group in start.record.groups]
    shape = with_former(loaded, recorded_providers(loaded.shape, recorded))
    loaded = replace(loaded, shape=shape)
    for fault in (*history.found.faults, *results_under_old_name(loaded, history)):
        inform(f"warning: {fault}")
    before = history.starts[-1].record.default_provider if history.starts else ""
    if before not in {"", DEFAULT} and not loaded.default_provider:
        inform(printable(f"warning: the last start had --provider {before}, and this one has none"))
    wanted = wanted_in(with_recorded_rows(shape, history))
    tasks = {task for group in wanted.values() for task in group.tasks}
    # `--failed` continues the last start, so it keeps no older result that may be out of date.
    asked = tasks if mode is Mode.FAILED else ()
    standing = standing_in(history.starts, asked, past_false_starts=mode is Mode.STALE)
    records, found = standing.false_starts | standing.records, history.found
    sources = sources_by_group(with_former_rows(shape, recorded), specs_elsewhere(loaded, shape))
    with closing(Fingerprinter(inform)) as fingerprinter:
        judge = FreshnessJudge(fingerprinter, found.homes(), found.condition_of, waits=True)
        past = found.jobs_of(history.starts[-1].record.run) if history.starts else []
        tags = {}
        # An interrupted start may have set out to repeat a job because of its image.
        if mode is Mode.STALE or standing.asked_again:
            tags = _present_tags(loaded, [*past, *records.values()], found)
        assessment = judge.assess(_with_tags(wanted, tags), sources, records, past)
        if standing.asked_again:
            records = still_counting(standing, assessment)
            assessment = judge.assess(_with_tags(wanted, tags), sources, records, past)
        shape = numbered(shape, history.starts, records, tasks)
        if shape.added_rows():
            wanted = wanted_in(shape)
            absent = tasks.difference(*(group.tasks for group in wanted.values()))
            outdated = absent & _outdated(assessment, mode)
            records = {task: job for task, job in records.items() if task not in outdated}
            assessment = judge.assess(_with_tags(wanted, tags), sources, records, past)
    return Progress(shape, history, records, assessment)


def _present_tags(
    loaded: LoadedShape, jobs: list[JobRecord], found: Records
) -> dict[str, dict[str, Tag]]:
    engines = loaded.engines if isinstance(loaded, ProgramShape) else {}
    if not engines and not any(entry.kind == "docker" for entry in loaded.providers.values()):
        return {}
    from cluster_reconciler.actors.resume.image_tags import present_tags  # noqa: PLC0415

    return present_tags(loaded, engines, jobs, [*found.homes()])


def _with_tags(wanted: dict[str, Wanted], tags: dict[str, dict[str, Tag]]) -> dict[str, Wanted]:
    return {name: replace(group, tags=tags.get(name, {})) for name, group in wanted.items()}


def with_recorded_rows(shape: ClusterShape, history: History) -> ClusterShape:
    """Return the shape as if its open matrices had all the rows that earlier starts have run.

    A resumed run keeps their results like those of removed rows, until a client adds them again.
    """
    rows = {}
    for name in shape.added_rows():
        jobs = (job for start in history.starts for job in start.jobs.values() if job.group == name)
        rows[name] = tuple({job.task: job.values for job in jobs if job.values}.values())
    return shape.with_added_rows(rows)


def _outdated(assessment: Assessment, mode: Mode) -> set[TaskKey]:
    """Return the tasks whose results or checkpoints must not answer a row that is added again.

    No person sees the warning about a stale result there.  Only edited code is tolerated, unless
    `mode` is `--stale`, since the client's own script is often part of that code.
    """
    running = to_run(assessment, mode)
    outdated = {task for task in running if not isinstance(assessment.verdicts[task], NotDone)}
    for task, verdict in assessment.verdicts.items():
        reasons = verdict.reasons if isinstance(verdict, Stale | NotDone) else ()
        if any(mode is Mode.STALE or not isinstance(reason, CodeChanged) for reason in reasons):
            outdated.add(task)
    return outdated


def results_under_old_name(loaded: LoadedShape, history: History) -> list[str]:
    """Return a warning if this run is new, but its tasks have succeeded before the user renamed
    the shape file or the run.
    """
    if history.starts or not loaded.file:
        return []
    file = full_name(loaded.file)
    tasks = {task for group in wanted_in(loaded.shape).values() for task in group.tasks}
    for start in reversed(history.found.starts):
        past = start.record
        if not past.file or os.path.realpath(start.project) != os.path.dirname(file):
            continue
        is_same_file = past.file == os.path.basename(file)
        if not is_same_file and os.path.exists(start.file):
            continue  # That is another experiment.
        if any(job.outcome == "succeeded" and job.task in tasks for job in start.jobs.values()):
            way = f"call the shape file {past.file}, with no `name` in it"
            way = f'set name = "{past.run}" in the shape file' if past.is_named else way
            cause = "this project has results of these tasks under another name, which do not count"
            return [printable(f"{cause}; to use them, {way}")]
    return []


def still_counting(standing: StandingJobs, assessment: Assessment) -> dict[TaskKey, JobRecord]:
    """Return the job records in `standing`, without the successes that cannot be trusted.

    Once the user has asked to repeat a job, its old success is trusted only if `assessment` proves
    it up to date.
    """

    def counts(task: TaskKey) -> bool:
        verdict = assessment.verdicts.get(task)
        # Older releases did not record these two, and an upgrade must repeat no job.
        is_current = isinstance(verdict, Done) and {*verdict.unknown} <= {"image", "pod_template"}
        return is_current or task not in standing.asked_again

    counting = {task: job for task, job in standing.records.items() if counts(task)}
    failures = {task: job for task, job in standing.false_starts.items() if task not in counting}
    return counting | failures


def _is_of(start: RecordedStart, loaded: LoadedShape, project: str) -> bool:
    """Return whether the recorded `up` command, `start`, was for this shape file.

    The caller must already have checked that the run names match.
    """
    if not (start.record.run_id or start.record.file):  # Only its name has survived some damage.
        return True
    if not loaded.name and start.record.file != os.path.basename(full_name(loaded.file)):
        return False
    # Projects can share an `outputs_to`, and one that lies outside stays behind in a move.
    is_here = os.path.realpath(start.project) == os.path.realpath(project)
    return is_here or not os.path.exists(start.project)
