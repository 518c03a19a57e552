"""Reads the job records of an ended run, and changes them by appending newer versions."""

import os
from collections.abc import Callable, Iterable, Sequence

from cluster_reconciler.actors.results.records.homes import (
    record_folders_by_group,
)
from cluster_reconciler.actors.results.records.logs import copy_records_to_project
from cluster_reconciler.actors.results.records.reader import RecordedStart, Records
from cluster_reconciler.actors.results.records.writer import RecordFile
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import is_superseded
from cluster_reconciler.actors.runs.control.run_dir.intake import import_archived_runs
from cluster_reconciler.actors.runs.control.run_dir.recorded import (
    RecordedSource,
    records_at_old_paths,
    records_of,
    start_record_of,
    starts_of_same_run,
)
from cluster_reconciler.actors.runs.control.run_dir.stored import (
    RunFiles,
    saved_status_source,
)
from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.chosen_jobs import chosen_jobs
from cluster_reconciler.messages.records import JobRecord, task_key


def records_of_ended_run(folder: RunFiles) -> tuple[Records, RecordedStart]:
    """Return all records beside the run's outputs, and the part that belongs to this run.

    Raises RequestRefused if the run did not end cleanly, or has been started again since.
    """
    import_archived_runs(folder.origin().project)
    if isinstance(folder, RecordedSource):
        folder.reload()
    records, start = records_of(folder)
    name = saved_status_source(folder).info().name
    if start is None and (noted := start_record_of(folder)):
        # The outputs may have been restored from a backup, which has an earlier start's results.
        earlier = starts_of_same_run(records, RecordedStart(noted, noted.project, {}))
        start = earlier[-1] if earlier else None
    if start is None:
        raise RequestRefused(f"cannot change any job: run {name} has ended and has no job records")
    own = (past.record.id for past in starts_of_same_run(records, start))
    if is_superseded(folder) or [start.record.id, *own][-1] != start.record.id:
        raise RequestRefused(
            f"cannot change the jobs of this ended run, because a newer run of {name} has "
            "replaced it; choose the latest run"
        )
    # Refuse if the run has no recorded end time, because a reconciler on another computer may still
    # be writing its records.
    if not start.record.ended_at:
        cause = (
            f"the records of run {name} have no end: it was killed, or is still running elsewhere"
        )
        raise RequestRefused(f"{cause}; repeat the command on the computer where the run is up")
    at_old_path = (past for behind in records_at_old_paths(start.project) for past in behind.starts)
    if any(past.record.id == start.record.id for past in at_old_path):
        cause = f"the folder of run {name} was renamed as it ran, so its records are in two places"
        raise RequestRefused(
            f"{cause}; resume the run with `up -d --keep --resume`, then repeat the command"
        )
    return records, start


def selected_job_records(start: RecordedStart, words: Sequence[str]) -> list[JobRecord]:
    """Return the records of the jobs that the user selected, and of their gangs' other members.

    `words` holds node names, group names or settings such as "lr=0.1".  `start` is the run's saved
    history.  A job that never started gets a new record.
    """
    run = start.record
    latest = start.latest_job_records()
    try:
        names = {*chosen_jobs(words, {n: row for g in run.groups for n, row in g.tasks.items()})}
    except ShapeError as error:
        raise RequestRefused(error.reason) from None
    groups = {*map(group_of, names)}
    return [
        latest.get(task_key(group.name, node, values))
        or JobRecord(
            id=os.urandom(8).hex(),
            run=run.run,
            start=run.id,
            group=group.name,
            node=node,
            values=values,
            outcome="stopped",
        )
        for group in run.groups
        for node, values in group.tasks.items()
        if node in names or (group.together and group.name in groups)
    ]


def folders_to_change(records: Records, start: RecordedStart, job: JobRecord) -> list[str]:
    """Return the folders in which a new version of the job's record must be written.

    A folder and its copy both get it, if `outputs_to` has named both.  Only the one in which the
    result counts has to be writable.
    """
    if job.id in start.jobs:
        home, others = records.outputs_root_of(job), records.folders_of(start, job)
    else:
        home = record_folders_by_group(start.record.outputs_to, start.project)[job.group]
        others = []
    holders = others or records.folders_of(start)
    home = home if home in holders or not holders else holders[-1]
    paths = {other: RecordFile(other, start.record.id).path for other in others if other != home}
    return [home, *(other for other, path in paths.items() if os.access(path, os.W_OK))]


def append_job_records(
    records: Records, start: RecordedStart, jobs: Iterable[JobRecord], warn: Callable[[str], object]
) -> None:
    """Append the records `jobs` to the saved history of an ended run, and sync them to disk.

    A record goes to the files that hold its job or group.  A run without outputs has one file for
    all groups, and perhaps a copy in the project.  Either may be missing or read-only, so the
    record goes to each one that can be written.  Raises RequestRefused.
    """
    run = start.record
    files = {home: RecordFile(home, run.id) for home in records.folders_read()}
    # Append only to record files that already exist.  Their paths are read from records that anyone
    # may have edited, so creating a file at such a path would be unsafe.
    files = {home: file for home, file in files.items() if os.path.isfile(file.path)}
    of_all_groups = []
    if not any(run.outputs_to.values()):
        of_all_groups = [home for home, file in files.items() if os.access(file.path, os.W_OK)]
    for job in jobs:
        homes = of_all_groups or folders_to_change(records, start, job)
        if homes[0] not in files:
            cause = f"the records of {job.group} in {homes[0]} are missing"
            raise RequestRefused(
                f"{cause}; resume the run with `up -d --keep --resume`, then repeat the command"
            )
        for home in homes:
            files[home].add(job)
    for file in files.values():
        try:
            file.sync()
        except OSError as error:
            raise RequestRefused(
                f"the job records in {file.path} cannot be written: {error.strerror}; "
                "correct that, and repeat the command"
            ) from None
    if warning := copy_records_to_project(run, start.project):
        warn(warning)
