"""Compares a shape file with the records of its earlier starts: what is done, stale or not done."""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress

from msgspec import Struct, field
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.contents import OutputFilesChecker
from cluster_reconciler.actors.results.records.finder import RunLocation, find_records
from cluster_reconciler.actors.results.records.groups import recorded_providers, with_former_rows
from cluster_reconciler.actors.results.records.homes import (
    record_folders_of_shape,
)
from cluster_reconciler.actors.results.records.judge import FreshnessJudge, sources_by_group
from cluster_reconciler.actors.results.records.reader import RecordedStart, Records
from cluster_reconciler.actors.results.records.writer import read_start_record
from cluster_reconciler.actors.runs.control.client.selection import current_directory
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import is_generated_shape_file
from cluster_reconciler.actors.runs.control.run_dir.intake import (
    add_unrecorded_results,
    import_archived_runs,
)
from cluster_reconciler.actors.runs.control.run_dir.locations import last_ended_run, locate_run
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path
from cluster_reconciler.actors.runs.control.run_dir.recorded import add_old_path_records
from cluster_reconciler.actors.runs.resume.history import (
    ReusableJobs,
    has_restorable_success,
    reusable_jobs,
    with_stable_row_numbers,
)
from cluster_reconciler.actors.runs.shape_files.former_settings import (
    specs_on_unlisted_providers,
    with_former_providers,
)
from cluster_reconciler.actors.runs.shape_files.inherited_variables import with_inherited_digests
from cluster_reconciler.actors.runs.shape_files.referenced_secrets import referenced_secret_files
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.executors.kinds import DEFAULT, kind_of
from cluster_reconciler.executors.made_from import Fingerprinter
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages import ClusterShape, ProviderKind, ShapeError
from cluster_reconciler.messages.freshness import (
    SHARDS_CHANGED,
    FreshnessAssessment,
    ImageTag,
    Running,
    WantedTasks,
    expected_upstream_results,
    tasks_to_rerun,
    tasks_to_run,
    wanted_tasks,
)
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key
from cluster_reconciler.messages.start_mode import Mode
from cluster_reconciler.messages.verdicts import (
    Along,
    Cancelled,
    CodeChanged,
    Done,
    NotDone,
    OldCheckpoint,
    Reason,
    Stale,
    is_stale,
)
lazy from cluster_reconciler.actors.runs.resume.image_tags import compare_image_tags
lazy from cluster_reconciler.executors.images import RunsImages
lazy from cluster_reconciler.messages.chosen_jobs import chosen_jobs

Inform = Callable[[str], None]


class ProgramShape(LoadedShape, frozen=True, kw_only=True):
    """A `LoadedShape` that a Python program has defined in code, so its `file` is empty."""

    project: str
    engines: dict[ProviderKind, "RunsImages"] = field(default_factory=dict)
    """The program's providers that can look up an image."""


class History(Struct, frozen=True):
    """The records of the earlier `up` commands for one shape file, and of their jobs."""

    starts: list[RecordedStart]
    """The starts, oldest first."""
    found: Records
    """All that was read, including the records of other runs that share a folder of outputs."""


class ResumeProgress(Struct, frozen=True):
    """Says which of a shape file's jobs are done, out of date, or not done yet."""

    shape: ClusterShape
    """The shape, with its rows numbered so that tasks keep the names of their nodes."""
    history: History
    records: dict[TaskKey, JobRecord]
    assessment: FreshnessAssessment
    under_way: frozenset[TaskKey] = frozenset()
    rerun: Running = {}
    """The tasks that run from scratch in every mode, because the user has asked for that."""
    past_false_starts: frozenset[TaskKey] = frozenset()
    """The tasks whose success counts although later tries have failed."""

    def with_rerun(self, words: Sequence[str]) -> ResumeProgress:
        """Return a copy in which the jobs selected by `words` are marked to run again.

        Later pipeline steps are marked too.  Raises RequestRefused.
        """
        if not words:
            return self
        rerun = tasks_to_rerun(self.assessment, chosen_tasks(words, self.shape))
        if not rerun:
            raise RequestRefused(
                "nothing to rerun: all the chosen jobs are cancelled; use `start JOB` to undo a "
                "cancellation first"
            )
        return replace(self, rerun=rerun)

    def for_takeover(self) -> ResumeProgress:
        """Return a copy that treats the started jobs as still running, as a takeover does."""
        started = (task for task, job in self.records.items() if job.outcome == "started")
        return replace(self, under_way=frozenset(started))

    def tasks_to_run(self, mode: Mode) -> Running:
        """Return the tasks that the `up` command would run with `mode`, such as `--resume`."""
        running = tasks_to_run(self.assessment, mode, self.under_way, self.rerun)
        if groups := self.shape.added_rows():
            outdated = (
                task
                for task in _too_stale_for_open_matrix(self.assessment, mode)
                if task[0] in groups
            )
            return dict.fromkeys(sorted(outdated)) | running
        return running

    def rerun_reasons(self, task: TaskKey, running: Running) -> tuple[Reason | Along, ...]:
        """Return why the task's result is out of date, and which group, if any, forces a rerun."""
        verdict, cause = self.assessment.verdicts[task], running.get(task)
        is_left_out = isinstance(verdict, Cancelled) and not (task in running or is_stale(verdict))
        own = () if isinstance(verdict, Done) or is_left_out else verdict.reasons
        return (*own, cause) if cause else own

    def nodes_to_run_from_scratch(self, mode: Mode) -> list[str]:
        """Return the jobs that must discard their earlier result or checkpoint and start over.

        `mode` is the option given to the `up` command, such as `--stale`.
        """

        def must_start_over(task: TaskKey) -> bool:
            """Return whether a task that is due to run must not continue from its earlier files."""
            if task in self.rerun:
                return True
            verdict = self.assessment.verdicts[task]
            if not isinstance(verdict, NotDone) or SHARDS_CHANGED in verdict.reasons:
                return True
            return mode is Mode.STALE and bool(verdict.reasons)

        return self.nodes_of(filter(must_start_over, self.tasks_to_run(mode)))

    def tasks_with_restored_success(self, mode: Mode) -> list[TaskKey]:
        """Return the tasks whose earlier success is reused, although a later try has failed."""
        if not self.past_false_starts:
            return []
        return [*self.past_false_starts.difference(self.tasks_to_run(mode))]

    def tasks_that_may_rerun(self, mode: Mode) -> list[TaskKey]:
        """Return done tasks that run again only if a repeated earlier step gives new outputs."""
        running = self.tasks_to_run(mode)
        groups = (
            self.assessment.groups[name]
            for name in expected_upstream_results(self.assessment, mode)
        )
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
    if shape.added_rows():
        raise RequestRefused(
            "a run with `open_matrix` cannot rerun selected jobs at startup, because its rows "
            "are added later; resume the run, and then `restart` those jobs"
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
        if is_generated_shape_file(loaded.file):
            return str(current_directory() or "")
    return os.path.dirname(canonical_path(loaded.file))


def read_job_history(
    loaded: LoadedShape, only: str = "", *, restores_deleted: bool = False
) -> History:
    """Read the job records that earlier `up` commands wrote for this shape file.

    Pass the id of one `up` as `only` to read just its records.

    If the last run could not write its records, its results are taken from the state directory.
    With `restores_deleted`, that also happens if the user has deleted the records.
    """
    project, run = project_folder(loaded), loaded.name or str(loaded.shape.run_id)
    found, last, noted = Records([], [], {}), None, None
    location = RunLocation(project=project, run=run)
    with suppress(ProviderError):
        if homes := record_folders_of_shape(loaded.shape, project):
            faults, last = import_archived_runs(project), last_ended_run(run, project)
            noted = read_start_record(last.store) if last else None
            folder, file = os.path.split(canonical_path(loaded.file))
            file = file if loaded.file and folder == project else ""
            location = locate_run(project, run, file, homes, is_named=bool(loaded.name))
            found = find_records(location, only)
            found.faults += faults
            if not only:
                add_old_path_records(project, found)
    found.checker = OutputFilesChecker(waits=True)
    if last and not only and (restores_deleted or not (noted and noted.ended_at)):
        add_unrecorded_results(last, found)
    own = [s for s in found.starts if s.record.run == run] if only else location.starts_in(found)
    return History([start for start in own if start.matters] or own, found)


def assess_progress(
    loaded: LoadedShape,
    mode: Mode = Mode.RESUME,
    inform: Inform = lambda _: None,
    history: History | None = None,
    *,
    restores: bool = True,
) -> ResumeProgress:
    """Work out which of the shape file's jobs are done, out of date, or not done yet.

    This can be slow, because it may read all of the jobs' input files.  `restores` is False for a
    takeover, whose stored failures cannot give way to earlier successes.
    """
    history = history or read_job_history(loaded)
    recorded = [group for start in history.starts for group in start.record.groups]
    shape = with_former_providers(loaded, recorded_providers(loaded.shape, recorded))
    loaded = replace(loaded, shape=shape)
    for warning in history_warnings(loaded, history):
        inform(f"warning: {warning}")
    before = history.starts[-1].record.default_provider if history.starts else ""
    if before not in {"", DEFAULT} and not loaded.default_provider:
        inform(printable(f"warning: the last start had --provider {before}, and this one has none"))
    wanted = wanted_tasks(with_recorded_rows(shape, history))
    tasks = {task for group in wanted.values() for task in group.tasks}
    # For a task in `asked`, a result that is older than the latest `up` is reused only if it is
    # proven up to date.  `--failed` applies this rule to all tasks.
    asked = tasks if mode is Mode.FAILED else ()
    standing = reusable_jobs(
        history.starts, asked, past_false_starts=restores and mode is Mode.STALE
    )
    records, found = standing.false_starts | standing.records, history.found
    sources = sources_by_group(
        with_former_rows(shape, recorded),
        specs_on_unlisted_providers(loaded, shape),
        referenced_secret_files(loaded.file, loaded.shape, loaded),
    )
    sources = with_inherited_digests(sources, loaded)
    with closing(Fingerprinter(inform)) as fingerprinter:
        judge = FreshnessJudge(
            fingerprinter, found.record_folders(), found.outputs_condition_of, waits=True
        )
        past = found.jobs_of(history.starts[-1].record.run) if history.starts else []
        tags = {}
        # Look for changed Docker images in two cases: with `--stale`, and when an interrupted `up`
        # meant to repeat some jobs (`asked_again`), perhaps because their image had changed.
        if mode is Mode.STALE or standing.asked_again:
            tags = _compare_docker_tags(loaded, [*past, *records.values()], found)
        assessment = judge.assess(_with_image_tags(wanted, tags), sources, records, past)
        if standing.asked_again:
            records = trusted_records(standing, assessment)
            assessment = judge.assess(_with_image_tags(wanted, tags), sources, records, past)
        shape = with_stable_row_numbers(shape, history.starts, records, tasks)
        if shape.added_rows():
            wanted = wanted_tasks(shape)
            absent = tasks.difference(*(group.tasks for group in wanted.values()))
            outdated = absent & _too_stale_for_open_matrix(assessment, mode)
            records = {task: job for task, job in records.items() if task not in outdated}
            assessment = judge.assess(_with_image_tags(wanted, tags), sources, records, past)
    passed = standing.false_starts.keys() & records.keys() & assessment.verdicts.keys()
    restored = frozenset(task for task in passed if records[task].is_succeeded_or_pruned)
    return ResumeProgress(shape, history, records, assessment, past_false_starts=restored)


def failed_jobs_with_usable_result(loaded: LoadedShape, history: History) -> list[str]:
    """Return the failed jobs whose earlier results a new run with `--stale` would keep."""
    if not has_restorable_success(history.starts):
        # Return early to save time: `assess_progress` would read all the jobs' input files.
        return []
    progress = assess_progress(loaded, Mode.STALE, history=history)
    return progress.nodes_of(progress.tasks_with_restored_success(Mode.STALE))


def _compare_docker_tags(
    loaded: LoadedShape, jobs: list[JobRecord], found: Records
) -> dict[str, dict[str, ImageTag]]:
    """Check whether each Docker tag still points to the image that the `jobs` ran with."""
    engines = loaded.engines if isinstance(loaded, ProgramShape) else {}
    if not (engines or any(kind_of(entry.kind).has_engine for entry in loaded.providers.values())):
        return {}
    return compare_image_tags(loaded, engines, jobs, [*found.record_folders()])


def _with_image_tags(
    wanted: dict[str, WantedTasks], tags: dict[str, dict[str, ImageTag]]
) -> dict[str, WantedTasks]:
    """Add to each group in `wanted` whether its jobs' container images still match their tags."""
    return {name: replace(group, tags=tags.get(name, {})) for name, group in wanted.items()}


def with_recorded_rows(shape: ClusterShape, history: History) -> ClusterShape:
    """Return the shape with the rows of all earlier runs added to its open matrices.

    A resumed run keeps the results of those rows, in case a client adds the rows again.
    """
    rows = {}
    for name in shape.added_rows():
        jobs = (job for start in history.starts for job in start.jobs.values() if job.group == name)
        rows[name] = tuple({job.task: job.values for job in jobs if job.values}.values())
    return shape.with_added_rows(rows)


def _too_stale_for_open_matrix(assessment: FreshnessAssessment, mode: Mode) -> set[TaskKey]:
    """Return the tasks whose results or checkpoints are too stale to reuse in an open matrix.

    This is stricter than for other sweeps, because a program adds the rows and nobody reads a
    warning.  Code edits are tolerated, except with `--stale`, because that program is often part of
    the code.
    """
    running = tasks_to_run(assessment, mode)
    outdated = {task for task in running if not isinstance(assessment.verdicts[task], NotDone)}
    for task, verdict in assessment.verdicts.items():
        reasons = verdict.reasons if isinstance(verdict, Stale | NotDone) else ()
        changes = (c for r in reasons for c in (r.changes if type(r) is OldCheckpoint else [r]))
        if any(mode is Mode.STALE or not isinstance(change, CodeChanged) for change in changes):
            outdated.add(task)
    return outdated


def history_warnings(loaded: LoadedShape, history: History) -> list[str]:
    """Return the warnings about damaged records, and about earlier results in unexpected places."""
    found = history.found
    return [*found.faults, *found.folder_warnings, *_old_name_results_warnings(loaded, history)]


def _old_name_results_warnings(loaded: LoadedShape, history: History) -> list[str]:
    """Return a warning if this run is new, but its tasks have succeeded before the user renamed
    the shape file or the run.
    """
    if history.starts or not loaded.file:
        return []
    file = canonical_path(loaded.file)
    tasks = {task for group in wanted_tasks(loaded.shape).values() for task in group.tasks}
    for start in reversed(history.found.starts):
        past = start.record
        if not past.file or os.path.realpath(start.project) != os.path.dirname(file):
            continue
        is_same_file = past.file == os.path.basename(file)
        if not is_same_file and os.path.exists(start.file):
            # The other shape file still exists, so it is a separate experiment and was not renamed.
            continue
        if any(job.outcome == "succeeded" and job.task in tasks for job in start.jobs.values()):
            way = f"call the shape file {past.file}, with no `name` in it"
            way = f'set name = "{past.run}" in the shape file' if past.is_named else way
            cause = (
                "this project has results of these tasks under another run name, "
                "so they are not reused"
            )
            return [printable(f"{cause}; to use them, {way}")]
    return []


def trusted_records(
    standing: ReusableJobs, assessment: FreshnessAssessment
) -> dict[TaskKey, JobRecord]:
    """Return the job records in `standing`, without the successes that cannot be trusted.

    Once the user has asked to repeat a job, its old success is trusted only if `assessment` proves
    it up to date.
    """

    def is_trusted(task: TaskKey) -> bool:
        """Return whether the task's old result is up to date, or no rerun was requested."""
        verdict = assessment.verdicts.get(task)
        # Count the result as current even if its image or pod template is unknown.  Older releases
        # did not record those, and upgrading this tool must not repeat jobs.
        harmless = {"image", "pod_template", "inherited"}
        is_current = isinstance(verdict, Done) and {*verdict.unknown} <= harmless
        is_current |= isinstance(verdict, Cancelled) and not verdict.reasons
        return is_current or task not in standing.asked_again

    counting = {task: job for task, job in standing.records.items() if is_trusted(task)}
    failures = {task: job for task, job in standing.false_starts.items() if task not in counting}
    return counting | failures
