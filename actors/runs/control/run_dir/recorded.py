"""Finds a project's records of results, and shows a run from those records alone."""

import os
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path
from zlib import crc32

from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.journal import node_log_folder
from cluster_reconciler.actors.results.records.finder import (
    RunLocation,
    find_project_records,
    find_records_to_show,
    has_lost_its_project,
    records_written_by,
    searched_folders,
    stray_warnings,
    strays_among,
)
from cluster_reconciler.actors.results.records.format import GroupRecord, StartRecord
from cluster_reconciler.actors.results.records.homes import (
    absolute_path,
)
from cluster_reconciler.actors.results.records.reader import RecordedStart, Records
from cluster_reconciler.actors.results.records.writer import read_start_record
from cluster_reconciler.actors.runs.control.api.reports import (
    EntryView,
    GroupView,
    NodeView,
    RunInfo,
    RunStatus,
    SpendView,
)
from cluster_reconciler.actors.runs.control.run_dir.archive import (
    ended_runs,
    run_id_from_folder,
    sort_time_ns,
)
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    ENDED_RUNS,
    RunFolder,
    RunOwner,
    active_run_folders,
)
from cluster_reconciler.actors.runs.control.run_dir.locations import (
    folders_named_in,
    locate_start,
    named_folders,
)
from cluster_reconciler.actors.runs.control.run_dir.projects import (
    declared_keys,
    find_moved_shape_file,
    project_root_of,
)
from cluster_reconciler.actors.runs.control.run_dir.results import task_key_of, with_job_outcomes
from cluster_reconciler.executors.origins import SOFTWARE, names_in
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key
lazy from cluster_reconciler.actors.results.records.mixed_software import mixed_software_notes
lazy from cluster_reconciler.actors.results.records.pruning_notes import describe_pruning
lazy from cluster_reconciler.actors.results.records.shared_outputs import shared_output_warnings


class RecordedSource:
    """Reads an ended run that is known only from the job records saved with its outputs."""

    def __init__(self, records: Records, start: RecordedStart, *, is_found: bool = True) -> None:
        """Show `start`.  Unless `is_found`, `records` are those of its whole project."""
        self.listed = start
        """The start as it was first read.  Its `jobs` may include those of a backup."""
        self._known = records
        self._found = (records, start) if is_found else None
        run = start.record
        stamp = int((run.ended_at or run.began_at).timestamp() * 1e9)
        key = f"{run.run_id}-{crc32(run.id.encode()):08x}"
        self.path = Path(os.devnull, ENDED_RUNS, f"{stamp}.{key}")
        """What the status gives as the run's folder.  It names the run, and can never exist."""

    def found(self) -> tuple[Records, RecordedStart]:
        """Return the records in the run's folders, and the part that belongs to this start."""
        if self._found is None:
            listed, known = self.listed, self._known
            location = locate_start(listed.record, listed.project, is_noted=False)
            records = find_records_to_show(
                location, listed.record, known=known, elsewhere=known.folders_of(listed)
            )
            add_old_path_records(listed.project, records)
            start = _start_with_id(records, listed.record.id)
            self._found = records, replace(listed, jobs=start.jobs if start else {})
        return self._found

    def files(self) -> RecordedSource:
        """Return this object, since the records are all that the run has on disk."""
        return self

    def has_ended(self) -> bool:
        """Return True, because the job records alone do not allow following a run."""
        return True

    def status(self, *, details: bool) -> RunStatus:  # noqa: ARG002 - only a reconciler has details
        """Return the run's status, rebuilt from its job records."""
        return self._status

    def last_status(self) -> RunStatus:
        """Return the run's status, rebuilt from its job records."""
        return self._status

    def mark_stale_results(self, status: RunStatus) -> None:
        """Decline to check which job results are out of date, as there is no reconciler to ask.

        The result None tells the caller to do that check itself, using the job records.
        """

    def collect_logs(self, *, follows: bool) -> None:
        """Do nothing, since only a reconciler collects the nodes' output."""

    def reload(self) -> None:
        """Read the records again if they have changed, as they do with `cancel` or `accept`."""
        if self._found and not self._found[0].is_current():
            self._found = None
            vars(self).pop("_status", None)

    def origin(self) -> RunOwner:
        """Return the run's name, shape file and project folder."""
        run, file = self.listed.record, self.listed.file
        name = run.run if run.is_named else ""
        # If there is no shape file, the user started this run with `cluster-reconciler run`.  The
        # exception is a damaged record, which also lacks its `run_id`.
        is_command = bool(run.run_id) and not file
        return RunOwner(
            name,
            file,
            file,
            self.listed.project,
            is_command=is_command,
            default_provider=run.default_provider,
        )

    def info(self) -> RunInfo:
        """Return the run's name, state, spend and other basic facts."""
        run, spend = self.listed.record, None
        if run.spent is not None:
            spend = SpendView(
                run.spent,
                0,
                0,
                budget_total=run.budget_total,
                is_spent=run.is_spent,
                by_provider={**run.spent_by_provider},
                rentals_ended=run.rentals_ended,
            )
        return RunInfo(
            run.run,
            run_id_from_folder(self),
            str(self.path),
            "ended",
            None,
            run.run_id,
            self.listed.file,
            started_at=run.began_at,
            wanted=sum(len(group.tasks) for group in run.groups),
            spend=spend,
        )

    def results(self, *, finds_outputs: bool = True) -> RunStatus:  # noqa: ARG002 - always finds
        """Return the run's final status, as far as the records have it."""
        return self._status

    @cached_property
    def _status(self) -> RunStatus:
        """Rebuild the run's final status from its job records."""
        records, start = self.found()
        start = with_restored_results(records, start)
        run, latest = start.record, start.latest_job_records()
        accounts = records.task_outcomes_of(start)
        nodes = []
        for group in sorted(run.groups, key=lambda group: group.name):
            provider = "" if group.providers else group.provider
            for node in sorted(group.tasks, key=lambda node: (len(node), node)):
                values = group.tasks[node]
                view = NodeView(node, group.name, provider, "stopped", is_job=True, values=values)
                task = task_key(group.name, node, values)
                if job := latest.get(task):
                    view = _with_job_start(view, job)
                    accounts[task] = records.with_current_paths(job, accounts[task])
                nodes.append(view)
        status = RunStatus(
            self.info(),
            run.ended_at or datetime.now(UTC),
            groups=tuple(_group_view(group, start.project) for group in run.groups),
            nodes=tuple(nodes),
            finished=True,
        )
        return with_job_outcomes(status, accounts)


def _with_job_start(view: NodeView, job: JobRecord) -> NodeView:
    """Return `view` with the provider, attempt, start time and code hash from the job's record."""
    return replace(
        view,
        provider=job.attempt_provider or view.provider,
        state="unknown",
        attempt=job.attempt,
        started_at=job.began_at,
        code=job.made_from.code or None,
    )


def _group_view(group: GroupRecord, project: str) -> GroupView:
    """Convert the saved record of an ended run's group into the form that `status` reports."""
    return GroupView(
        group.name,
        group.provider,
        count=len(group.tasks),
        count_in_file=len(group.tasks),
        running=0,
        is_job=True,
        together=group.together,
        outputs_to=absolute_path(group.outputs_to, project) or None,
        outputs=group.outputs,
        workdir=absolute_path(group.workdir, project) or None,
        summary=group.summary or None,
        scalars=group.scalars,
        row_files=group.row_files.variables if group.row_files else (),
        providers=tuple(map(EntryView, group.providers)),
        has_had_list=group.has_had_list,
    )


def start_record_of(files: RunFolder | RecordedSource) -> StartRecord | None:
    """Return the record that was written when this run started, or None if there is none."""
    return (
        files.listed.record if isinstance(files, RecordedSource) else read_start_record(files.store)
    )


def recorded_run_label(start: StartRecord) -> str:
    """Return a recorded run's NAME@HASH label, which `results --all` shows and `--run` accepts."""
    return f"{start.run}@{crc32(start.id.encode()) % 16**6:06x}"


def records_of(
    files: RunFolder | RecordedSource, *, only: bool = False
) -> tuple[Records, RecordedStart | None]:
    """Read all records that are stored with this run's outputs.

    Return those records, and the part that belongs to this run, or None if no part does.  With
    `only`, the records of other starts may be skipped.
    """
    if isinstance(files, RecordedSource):
        return files.found()
    if (noted := read_start_record(files.store)) is None:
        return Records([], [], {}), None
    project = _current_project_path(files, noted)
    records = records_of_noted_start(noted, project, only=only)
    if project != noted.project:
        add_old_path_records(project, records)
    return records, _start_with_id(records, noted.id)


def records_of_noted_start(noted: StartRecord, project: str, *, only: bool = False) -> Records:
    """Read the records to show for a live, killed or archived run whose project is at `project`.

    With `only`, the run's other starts are skipped.
    """
    location = locate_start(noted, project, is_noted=True)
    return find_records_to_show(location, noted, only=only, elsewhere=folders_named_in(project))


def starts_of_same_run(records: Records, start: RecordedStart) -> list[RecordedStart]:
    """Return each recorded `up` with the same run name and shape file as `start`, oldest first."""
    key = start.record.run, start.file
    return [past for past in records.starts if (past.record.run, past.file) == key]


def with_restored_results(
    records: Records, start: RecordedStart, done: Iterable[TaskKey] = ()
) -> RecordedStart:
    """Return the start with earlier results of the tasks whose records it has lost.

    That happens if a folder is restored from an older backup, from which `up` then resumes.  A task
    has lost its record if it is known to be `done`, or if the ended start's file is missing from
    the folder that it gave the task's group.
    """
    own = start.record
    earlier = [s for s in starts_of_same_run(records, start) if s.record.sort_time < own.sort_time]
    ended = {job.node for job in start.jobs.values() if job.outcome != "started"} if earlier else ()
    missing = {
        task_key(group.name, node, row)
        for group in (own.groups if earlier else ())
        for node, row in group.tasks.items()
        if node not in ended
    }
    if not missing:
        return start
    latest = {task: job for past in earlier for task, job in past.latest_job_records().items()}
    lost = missing.intersection(done)
    restored = {
        (group, home)
        for group, path in (own.outputs_to.items() if own.ended_at else ())
        if (home := absolute_path(path, start.project)) not in records.folders_of(start)
    }
    jobs = {
        job.id: job
        for task, job in latest.items()
        if task in missing and job.outcome == "succeeded"
        if task in lost or (job.group, records.outputs_root_of(job)) in restored
        if records.folder_with_outputs_of(job)
    }
    return replace(start, jobs=jobs | start.jobs)


def _start_with_id(records: Records, start_id: str) -> RecordedStart | None:
    return next((start for start in records.starts if start.record.id == start_id), None)


def _current_project_path(folder: RunFolder, start: StartRecord) -> str:
    """Return the path of the run's project, which may have been renamed since the run began."""
    origin = folder.origin()
    file = Path(origin.own_file)
    # `Path.cwd` fails if the current directory was removed.
    with suppress(OSError):
        if str(file.parent) == start.project:
            moved = find_moved_shape_file(file, origin.inode, origin.name, Path.cwd())
            return str((moved or file).parent)
    return start.project


def jobs_recorded_in(files: RunFolder | RecordedSource) -> list[JobRecord]:
    """Return the last record of each task of this run, without reading those of other runs."""
    _, start = records_of(files, only=True)
    return [*start.latest_job_records().values()] if start else []


def shared_output_notes_by_node(
    files: RunFolder | RecordedSource, jobs: Iterable[NodeView]
) -> dict[str, str]:
    """Return a note for each of these jobs that may have another task's outputs, by node name."""
    start, records = start_record_of(files), jobs_recorded_in(files)
    notes = shared_output_warnings(start.groups if start else (), records)
    done = {task_key_of(job): job.node for job in jobs if job.state == "succeeded"}
    return {
        done[job.task]: notes[job.id] for job in records if job.id in notes and job.task in done
    }


def pruning_summary(
    files: RunFolder | RecordedSource, jobs: Iterable[NodeView], *, with_counts: bool
) -> tuple[str, ...]:
    """Return lines that say what `prune` has done in the groups of these jobs."""
    start = start_record_of(files)
    shown = {job.group for job in jobs}
    sweeps = [(g, g.prune) for g in (start.groups if start else ()) if g.prune and g.name in shown]
    if not sweeps:
        return ()
    records = {job.task: job for job in jobs_recorded_in(files)}
    lines: list[str] = []
    for group, prune in sweeps:
        tasks = (task_key(group.name, node, row) for node, row in group.tasks.items())
        trials = [records[task] for task in tasks if task in records]
        notes = describe_pruning(group, prune, trials, with_count=with_counts)
        lines += (printable(f"{group.name}: {note}") for note in notes)
    return tuple(lines)


def mixed_software_lines(
    files: RunFolder | RecordedSource, jobs: Iterable[NodeView]
) -> tuple[str, ...]:
    """Return a line for each group in which these jobs have succeeded with different software."""
    if isinstance(files, RecordedSource):
        homes = files.found()[0].record_folders()
    elif noted := read_start_record(files.store):
        homes = locate_start(noted, noted.project, is_noted=True).own_folders()
    else:
        return ()

    def succeeded_job_records() -> Iterator[tuple[str, JobRecord]]:
        """Yield (node name, record) for each of the given jobs that has succeeded."""
        done = {task_key_of(job) for job in jobs if job.state == "succeeded"}
        yield from ((job.node, job) for job in jobs_recorded_in(files) if job.task in done)

    return software_mismatch_notes(succeeded_job_records(), homes)


def software_mismatch_notes(
    jobs: Iterable[tuple[str, JobRecord]], homes: Sequence[str]
) -> tuple[str, ...]:
    """Return a note for each group whose `jobs` ran with different packages or images.

    `jobs` is not iterated unless the output folders `homes` hold several package lists.
    """
    if len({name for home in homes for name in names_in(f"{home}/{SOFTWARE}")}) < 2:
        return ()
    return tuple(mixed_software_notes(jobs, homes))


def saved_log_folders(files: RunFolder | RecordedSource) -> dict[str, Path]:
    """Return the log folders that were saved with the run's outputs, by node name.

    Return {} if the run is still in the state directory, since its logs are read from there.
    """
    if not isinstance(files, RecordedSource):
        return {}
    records, start = files.found()
    jobs = start.latest_job_records().values()
    return {job.node: log for job in jobs if (log := saved_log_folder(records, job))}


def saved_log_folder(records: Records, job: JobRecord) -> Path | None:
    """Return the folder in which the job's log was saved beside its record, or None."""
    folders = [node_log_folder(logs, job.ran_as or job.node) for logs in records.logs_of(job)]
    return max(folders, key=os.path.isdir, default=None)


def past_runs(directory: Path | None) -> list[RunFolder | RecordedSource]:
    """Return the ended runs, the latest first.

    They come from the state directory, and from the records of the project in `directory`.
    """
    archived = ended_runs()
    if directory is None:
        return [*archived]
    records = project_records(directory)
    known = {(start.id, os.path.realpath(start.project)) for start in _start_records_in_state_dir()}
    recorded = (
        RecordedSource(records, start, is_found=False)
        for start in reversed(records.starts)
        if (start.record.id, os.path.realpath(start.project)) not in known
    )
    last = {(start.file, start.record.run): start.record.id for start in records.starts}
    followed = {start.record.id for start in records.starts}.difference(last.values())

    def sort_time(files: RunFolder | RecordedSource) -> datetime:
        """Return the time by which to order an ended run, which is normally when it ended."""
        at = datetime.fromtimestamp(sort_time_ns(files) / 1e9, UTC)
        start = start_record_of(files)
        if start is None:
            return at
        if start.id in followed:
            # A newer run with the same name exists.  This older run might have been archived after
            # the newer one, so sort it by when it ran, not by when it was archived.
            at = start.ended_at or start.began_at
        return records.time_sort_key(start.id, at)

    return sorted([*archived, *recorded], key=sort_time, reverse=True)


def project_records(directory: Path) -> Records:
    """Read the records of all runs of the project that contains this directory."""
    root = str(project_root_of(directory) or directory)
    homes: list[str] = []
    for folder in sorted({root, str(directory)}):
        homes += *searched_folders(folder), *folders_named_in(folder)
    for noted in _start_records_in_state_dir():
        homes += RunLocation.of(noted).own_folders() if _is_inside(noted.project, root) else ()
    records = find_project_records(
        homes, _named_folders, lambda start: _is_inside(start.project, root)
    )
    add_old_path_records(root, records)
    own = {start.record.run for start in records.starts if start.project == root}
    records.starts = [s for s in records.starts if _claim_for_project(root, s, records, own)]
    for start in records.starts:
        if not (start.record.run_id or start.record.file):
            # This record is damaged, and lacks the name of the shape file.  Copy that name from the
            # project's other runs with the same run name, if they all agree.
            same = (other.record for other in records.starts if other.project == start.project)
            files = {other.file for other in same if other.run == start.record.run and other.run_id}
            start.record = replace(start.record, file=files.pop() if len(files) == 1 else "")
    latest = {(start.record.run, start.file): start for start in records.starts if start.file}
    for start in latest.values():
        if named := _named_folders(start):
            records.folder_warnings += stray_warnings(start, strays_among(records, start, named))
    return records


def _named_folders(start: RecordedStart) -> dict[str, str]:
    return named_folders(start.project, start.record.file, start.record.outputs_to)


def records_at_old_paths(project: str) -> Iterator[Records]:
    """Yield the job records at a project's former path, if it was renamed during a run.

    `project` is the present path.  Such a run keeps writing its outputs and records to the old one.
    """
    for folder in (*active_run_folders(), *ended_runs()):
        if folder.origin().has_moved_to(Path(project)) and (
            noted := read_start_record(folder.store)
        ):
            yield records_written_by(noted)


def add_old_path_records(project: str, found: Records) -> None:
    """Add to `found` the job records left at a project's former path by a rename during a run."""
    for behind in records_at_old_paths(project):
        # The outputs of the jobs in `here` moved along when the project's folder was renamed, so
        # look them up in `found`.  Later jobs left their outputs at the old path (`behind`).
        here = {(job.id, job.fetch) for start in found.starts for job in start.jobs.values()}
        for start in behind.starts:
            jobs = [
                (job, (found if (job.id, job.fetch) in here else behind).outputs_root_of(job))
                for job in start.jobs.values()
            ]
            same = (past for past in found.starts if past.record.id == start.record.id)
            own = next((past.jobs.values() for past in same), ())
            rest = [(job, found.outputs_root_of(job)) for job in own if job.id not in start.jobs]
            found.add_run(replace(start.record, project=project), rest + jobs)
            latest = {job.task: job.id for job in found.jobs_of(start.record.run)}
            left = ((job, home) for job, home in jobs if (job.id, job.fetch) not in here)
            away = {home for job, home in left if job.outputs and latest[job.task] == job.id}
            found.faults += (_old_path_warning(home, start.record.run) for home in sorted(away))


def _old_path_warning(home: str, run: str) -> str:
    """Return a warning that a run's outputs are in `home`, at a renamed project's former path."""
    cause = f"run {run} has fetched outputs to {home}, since its folder was renamed as it ran"
    return printable(f"{cause}; keep those outputs until `up --resume` has brought them here")


def _claim_for_project(
    root: str, start: RecordedStart, records: Records, own: Container[str]
) -> bool:
    """Return whether a recorded run belongs to the project in the folder `root`.

    Several projects may share an `outputs_to`.  Another project's run is shown only if `root` has
    no run of that name among its `own`.  For such a run, and for one whose outputs or project have
    moved, this also updates `start.project`.
    """
    is_lost = start.project != root and has_lost_its_project(start, records)
    if _is_inside(start.project, root):
        named = named_folders(root, start.record.file, start.record.outputs_to) if is_lost else {}
        if start.record.file and not {*named.values()}.isdisjoint(records.folders_of(start)):
            start.project = root
        return True
    if start.record.run in own and not is_lost:
        return False
    name = declared_keys(Path(root, start.record.file)).get("name")
    is_here = any(
        _is_inside(records.outputs_root_of(job), root) for job in [*start.jobs.values()][:1]
    )
    if name == start.record.run or is_here:
        start.project = root
    return start.project == root


def _is_inside(path: str, folder: str) -> bool:
    return Path(path).is_relative_to(folder)


def _start_records_in_state_dir() -> Iterator[StartRecord]:
    """Return the records that describe each active or ended run in the state directory."""
    return filter(None, map(start_record_of, (*active_run_folders(), *ended_runs())))
