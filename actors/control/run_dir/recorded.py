"""Finds a project's records of results, and shows a run from those records alone."""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import cached_property
from glob import escape, glob
from pathlib import Path
from zlib import crc32

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import (
    EntryView,
    GroupView,
    NodeView,
    RunInfo,
    RunStatus,
    SpendView,
)
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of, sorts_at_ns
from cluster_reconciler.actors.control.run_dir.folder import (
    ENDED_RUNS,
    RunFolder,
    RunOwner,
    run_folders,
)
from cluster_reconciler.actors.control.run_dir.projects import declared, project_of
from cluster_reconciler.actors.control.run_dir.results import task_of, with_accounts
from cluster_reconciler.actors.logs.journal import output_folder
from cluster_reconciler.actors.records.format import GroupRecord, StartRecord
from cluster_reconciler.actors.records.homes import absolute, homes_for, state_home
from cluster_reconciler.actors.records.reader import RecordedStart, Records, read
from cluster_reconciler.actors.records.writer import noted_start
from cluster_reconciler.executors.origins import PROJECT_COPY, RESULTS, SOFTWARE, names_in
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.text import printable
from cluster_reconciler.messages.records import JobRecord, task_key

SHAPE_BYTES_MAX = 1_000_000
"""A larger file is taken for data, and is not searched for an `outputs_to`."""
_SUFFIXES = (".toml", ".yaml", ".yml", ".json")


class RecordedSource:
    """Reads an ended run that is known only from the job records saved with its outputs."""

    def __init__(self, records: Records, start: RecordedStart) -> None:
        self.records, self.start = records, start
        run = start.record
        stamp = int((run.ended_at or run.began_at).timestamp() * 1e9)
        key = f"{run.run_id}-{crc32(run.id.encode()):08x}"
        self.path = Path(os.devnull, ENDED_RUNS, f"{stamp}.{key}")
        """What the status gives as the run's folder.  It names the run, and can never exist."""

    def files(self) -> "RecordedSource":
        """Return this object, since the records are all that the run has on disk."""
        return self

    def has_ended(self) -> bool:
        """Return True: even if the run goes on elsewhere, nothing here can follow it."""
        return True

    def status(self, *, details: bool) -> RunStatus:  # noqa: ARG002 - only a reconciler has details
        """Return the status that the records give."""
        return self._status

    def last_status(self) -> RunStatus:
        """Return the status that the records give."""
        return self._status

    def judged(self, status: RunStatus) -> None:
        """Leave the verdicts to the records."""

    def collect_logs(self, *, follows: bool) -> None:
        """Do nothing, since only a reconciler collects the nodes' output."""

    def reload(self) -> None:
        """Read the records again, because `cancel` and `start` can add to them."""
        self.records, old = read([*self.records.homes()]), self.start
        same = (start for start in self.records.starts if start.record.id == old.record.id)
        self.start = replace(old, jobs=next(same, old).jobs)
        vars(self).pop("_status", None)

    def origin(self) -> RunOwner:
        """Return the run's name, shape file and project folder."""
        run, file = self.start.record, self.start.file
        name = run.run if run.is_named else ""
        # A start whose own lines are damaged has no run id, and may have no file.
        is_command = bool(run.run_id) and not file
        return RunOwner(
            name,
            file,
            file,
            self.start.project,
            is_command=is_command,
            default_provider=run.default_provider,
        )

    def info(self) -> RunInfo:
        """Return the run's summary."""
        run, spend = self.start.record, None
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
            id_of(self),
            str(self.path),
            "ended",
            None,
            run.run_id,
            self.start.file,
            started_at=run.began_at,
            wanted=sum(len(group.tasks) for group in run.groups),
            spend=spend,
        )

    def results(self, *, finds_outputs: bool = True) -> RunStatus:  # noqa: ARG002 - it always does
        """Return the run's final status, as far as the records have it."""
        return self._status

    @cached_property
    def _status(self) -> RunStatus:
        run = self.start.record
        latest = self.start.latest()
        accounts = self.records.accounts_of(self.start)
        nodes = []
        for group in sorted(run.groups, key=lambda group: group.name):
            provider = "" if group.providers else group.provider
            for node in sorted(group.tasks, key=lambda node: (len(node), node)):
                values = group.tasks[node]
                view = NodeView(node, group.name, provider, "stopped", is_job=True, values=values)
                task = task_key(group.name, node, values)
                if job := latest.get(task):
                    view = _with_start_of(view, job)
                    accounts[task] = self.records.located(job, accounts[task])
                nodes.append(view)
        status = RunStatus(
            self.info(),
            run.ended_at or datetime.now(UTC),
            groups=tuple(_group_view(group, self.start.project) for group in run.groups),
            nodes=tuple(nodes),
            finished=True,
        )
        return with_accounts(status, accounts)


def _with_start_of(view: NodeView, job: JobRecord) -> NodeView:
    """Return the status of a task whose recorded job has started, and may have ended since."""
    return replace(
        view,
        provider=job.ran_on or view.provider,
        state="unknown",
        attempt=job.attempt,
        started_at=job.began_at,
        code=job.made_from.code or None,
    )


def _group_view(group: GroupRecord, project: str) -> GroupView:
    return GroupView(
        group.name,
        group.provider,
        count=len(group.tasks),
        count_in_file=len(group.tasks),
        running=0,
        is_job=True,
        together=group.together,
        outputs_to=absolute(group.outputs_to, project) or None,
        outputs=group.outputs,
        workdir=absolute(group.workdir, project) or None,
        summary=group.summary or None,
        scalars=group.scalars,
        row_files=group.row_files.variables if group.row_files else (),
        providers=tuple(map(EntryView, group.providers)),
        has_had_list=group.has_had_list,
    )


def start_of(files: RunFolder | RecordedSource) -> StartRecord | None:
    """Return the record that was written when this run started, or None if there is none."""
    return files.start.record if isinstance(files, RecordedSource) else noted_start(files.store)


def start_label(start: StartRecord) -> str:
    """Return a recorded run's NAME@HASH label, which `results --all` shows and `--run` accepts."""
    return f"{start.run}@{crc32(start.id.encode()) % 16**6:06x}"


def records_of(files: RunFolder | RecordedSource) -> tuple[Records, RecordedStart | None]:
    """Read all records that are stored with this run's outputs.

    Return those records, and the part that belongs to this run, or None if no part does.
    """
    if isinstance(files, RecordedSource):
        return files.records, files.start
    if (noted := noted_start(files.store)) is None:
        return read([]), None
    records = _read_with_named_homes(_homes_in(noted, noted.project), noted.project)
    start = next((start for start in records.starts if start.record.id == noted.id), None)
    return records, start and RecordedStart(start.record, noted.project, start.jobs)


def jobs_recorded_in(files: RunFolder | RecordedSource) -> list[JobRecord]:
    """Return the last record of each task of this run, without reading those of other runs."""
    if isinstance(files, RecordedSource):
        return [*files.start.latest().values()]
    noted = noted_start(files.store)
    starts = read(_homes_in(noted, noted.project), noted.id).starts if noted else []
    return [job for start in starts for job in start.latest().values()]


def mixed_software_in(
    files: RunFolder | RecordedSource, jobs: Iterable[NodeView]
) -> tuple[str, ...]:
    """Return a line for each group in which these jobs have succeeded with different software."""
    if isinstance(files, RecordedSource):
        homes = files.records.homes()
    else:
        noted = noted_start(files.store)
        homes = _homes_in(noted, noted.project) if noted else []

    def named_records() -> Iterator[tuple[str, JobRecord]]:
        done = {task_of(job) for job in jobs if job.state == "succeeded"}
        yield from ((job.node, job) for job in jobs_recorded_in(files) if job.task in done)

    return mixed_software(named_records(), homes)


def mixed_software(jobs: Iterable[tuple[str, JobRecord]], homes: Sequence[str]) -> tuple[str, ...]:
    """Return the lines of `mixed_lines`.  `jobs` stays unread unless `homes` have several lists."""
    if len({name for home in homes for name in names_in(f"{home}/{SOFTWARE}")}) < 2:
        return ()
    from cluster_reconciler.actors.records.mixed_software import mixed_lines  # noqa: PLC0415

    return tuple(mixed_lines(jobs, homes))


def kept_logs(files: RunFolder | RecordedSource) -> dict[str, Path]:
    """Return the log folders that were saved with the run's outputs, by node name.

    Return {} if the run is still in the state directory, since its logs are read from there.
    """
    if not isinstance(files, RecordedSource):
        return {}
    jobs = files.start.latest().values()
    return {job.node: log for job in jobs if (log := kept_log(files.records, job))}


def kept_log(records: Records, job: JobRecord) -> Path | None:
    """Return the folder in which the job's log was saved beside its record, or None."""
    logs = records.logs_of(job)
    return logs and output_folder(logs, job.ran_as or job.node)


def past_runs(directory: Path | None) -> list[RunFolder | RecordedSource]:
    """Return the ended runs, the latest first.

    They come from the state directory, and from the records of the project in `directory`.
    """
    archived = ended_runs()
    if directory is None:
        return [*archived]
    records = project_records(directory)
    known = {(start.id, os.path.realpath(start.project)) for start in _noted_starts()}
    recorded = (
        RecordedSource(records, start)
        for start in reversed(records.starts)
        if (start.record.id, os.path.realpath(start.project)) not in known
    )
    last = {(start.file, start.record.run): start.record.id for start in records.starts}
    followed = {start.record.id for start in records.starts}.difference(last.values())

    def end_of(files: RunFolder | RecordedSource) -> datetime:
        at = datetime.fromtimestamp(sorts_at_ns(files) / 1e9, UTC)
        start = start_of(files)
        if start is None:
            return at
        if start.id in followed:
            # The next start is put behind the recorded times, and the archive's is later.
            at = start.ended_at or start.began_at
        return records.ordered_time(start.id, at)

    return sorted([*archived, *recorded], key=end_of, reverse=True)


def project_records(directory: Path) -> Records:
    """Read the records of all runs of the project that contains this directory."""
    root = str(project_of(directory) or directory)
    homes = [home for folder in sorted({root, str(directory)}) for home in _homes_near(folder)]
    for noted in _noted_starts():
        homes += _homes_in(noted, noted.project) if _is_in(noted.project, root) else ()
    records = _read_with_named_homes(homes, root)
    add_left_behind(root, records)
    records.starts = [start for start in records.starts if _settle_in(root, start, records)]
    for start in records.starts:
        if not (start.record.run_id or start.record.file):
            # Its own lines are damaged, but other starts of its run name the shape file.
            same = (other.record for other in records.starts if other.project == start.project)
            files = {other.file for other in same if other.run == start.record.run and other.run_id}
            start.record = replace(start.record, file=files.pop() if len(files) == 1 else "")
    return records


def left_behind(project: str) -> Iterator[Records]:
    """Yield the records at the old path of each run whose folder was renamed to `project` as it
    ran.  Such a run has written its later outputs and records there.
    """
    for folder in (*run_folders(), *ended_runs()):
        if folder.origin().has_moved_to(Path(project)) and (noted := noted_start(folder.store)):
            yield read(homes_for(noted.outputs_to, noted.project).values(), noted.id)


def add_left_behind(project: str, found: Records) -> None:
    """Add to `found` the records that runs have written to the old path of `project`."""
    for behind in left_behind(project):
        # Outputs from before the rename have moved along, and `--resume` brings over the others.
        here = {(job.id, job.fetch) for start in found.starts for job in start.jobs.values()}
        for start in behind.starts:
            jobs = [
                (job, (found if (job.id, job.fetch) in here else behind).home_of(job))
                for job in start.jobs.values()
            ]
            same = (past for past in found.starts if past.record.id == start.record.id)
            own = next((past.jobs.values() for past in same), ())
            rest = [(job, found.home_of(job)) for job in own if job.id not in start.jobs]
            found.add(replace(start.record, project=project), rest + jobs)
            latest = {job.task: job.id for job in found.jobs_of(start.record.run)}
            left = ((job, home) for job, home in jobs if (job.id, job.fetch) not in here)
            away = {home for job, home in left if job.outputs and latest[job.task] == job.id}
            found.faults += (_left_in(home, start.record.run) for home in sorted(away))


def _left_in(home: str, run: str) -> str:
    cause = f"run {run} has fetched outputs to {home}, since its folder was renamed as it ran"
    return printable(f"{cause}; keep them until `up --resume` has brought them here")


def _settle_in(root: str, start: RecordedStart, records: Records) -> bool:
    """Return whether a recorded run belongs to the project in the folder `root`.

    Several projects may share an `outputs_to`.  If the run was recorded before the project moved to
    `root`, this also updates `start.project`.
    """
    if _is_in(start.project, root):
        return True
    name = declared(Path(root, start.record.file)).get("name")
    is_here = any(_is_in(records.home_of(job), root) for job in [*start.jobs.values()][:1])
    if name == start.record.run or is_here:
        start.project = root
    return start.project == root


def _is_in(path: str, folder: str) -> bool:
    return Path(path).is_relative_to(folder)


def _noted_starts() -> Iterator[StartRecord]:
    return filter(None, map(start_of, (*run_folders(), *ended_runs())))


def _read_with_named_homes(homes: Sequence[str], root: str) -> Records:
    """Read the records in the outputs folders `homes`.

    A run of the project in `root` may name further outputs folders, which are read too.
    """
    records = read(homes)
    own = (start for start in records.starts if _is_in(start.project, root))
    named = {home for start in own for home in _homes_in(start.record, start.project)}
    more = sorted(home for home in named.difference(homes) if os.path.isdir(f"{home}/{RESULTS}"))
    return read([*homes, *more]) if more else records


def _homes_in(start: StartRecord, project: str) -> list[str]:
    with suppress(ProviderError):
        homes = [*homes_for(start.outputs_to, project).values()]
        # A run in a `workdir` uses the state directory if it has fetched nothing.
        return [state_home(project), *homes] if any(g.workdir for g in start.groups) else homes
    return []


def _homes_near(folder: str) -> Iterator[str]:
    """Yield the folders in which to look for a project's job records, given the project's
    `folder`.
    """
    yield folder
    yield f"{folder}/{PROJECT_COPY}"
    yield from map(os.path.dirname, sorted(glob(f"{escape(folder)}/*/{RESULTS}")))
    with suppress(ProviderError):
        yield state_home(folder)
    for file in (Path(folder, name) for name in names_in(folder) if name.endswith(_SUFFIXES)):
        with suppress(OSError, ValueError, RecursionError):
            if 0 < file.stat().st_size <= SHAPE_BYTES_MAX and b"outputs_to" in file.read_bytes():
                for path in _outputs_to_in(declared(file)):
                    yield absolute(os.path.expanduser(path), folder)


def _outputs_to_in(tree: object) -> Iterator[str]:
    """Yield each value of the key `outputs_to`, at any depth of a parsed shape file."""
    items: Iterable[tuple[object, object]] = ()
    if isinstance(tree, dict | list):
        items = tree.items() if isinstance(tree, dict) else enumerate(tree)
    for key, value in items:
        if key == "outputs_to" and isinstance(value, str) and "\0" not in value:
            yield value
        yield from _outputs_to_in(value)
