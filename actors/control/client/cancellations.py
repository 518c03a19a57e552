"""Cancels the jobs of an ended run, or undoes that, by appending to the run's records."""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import is_superseded
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.intake import take_in
from cluster_reconciler.actors.control.run_dir.recorded import (
    RecordedSource,
    left_behind,
    records_of,
)
from cluster_reconciler.actors.control.run_dir.results import with_accounts
from cluster_reconciler.actors.control.run_dir.stored import RunFiles, StoredSource, saved_source
from cluster_reconciler.actors.records.homes import homes_for, state_home
from cluster_reconciler.actors.records.logs import copy_to_project
from cluster_reconciler.actors.records.reader import RecordedStart, Records
from cluster_reconciler.actors.records.writer import RecordFile
from cluster_reconciler.executors.origins import PROJECT_COPY
from cluster_reconciler.messages import ShapeError
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.chosen_jobs import chosen_jobs
from cluster_reconciler.messages.records import JobRecord, task_key


def cancel(folder: RunFiles, words: Sequence[str], warn: Callable[[str], object]) -> None:
    """Cancel the chosen jobs that have not succeeded.  Raises RequestRefused."""
    records, start = _last_start(folder)
    jobs = (job for job in _chosen(start, words) if not job.is_settled)
    _append(records, start, [job.cancelled() for job in jobs], warn)
    _update_status(folder)


def undo(folder: RunFiles, words: Sequence[str], warn: Callable[[str], object]) -> None:
    """Let a resumed run start the chosen cancelled jobs again.  Raises RequestRefused."""
    records, start = _last_start(folder)
    jobs = [job.uncancelled() for job in _chosen(start, words) if job.outcome == "cancelled"]
    if not jobs:
        cause = f"run {start.record.run} has ended, and none of these jobs is cancelled"
        raise RequestRefused(f"{cause}; `up --resume` runs what is not done")
    _append(records, start, jobs, warn)
    _update_status(folder)


def _update_status(folder: RunFiles) -> None:
    """Bring the run's saved status, which `ps --all` reads, up to date with its records.

    Raises RequestRefused if the run was resumed meanwhile, and so may have missed the change.
    """
    records, start = _last_start(folder)
    if isinstance(folder, RunFolder) and (
        results := StoredSource(folder).results(finds_outputs=False)
    ):
        with suppress(OSError):  # `status` and `--resume` go by the records.
            folder.write_results(with_accounts(results, records.accounts_of(start)))


def _last_start(folder: RunFiles) -> tuple[Records, RecordedStart]:
    """Return all records beside the run's outputs, and the part that belongs to this run.

    Raises RequestRefused if the run did not end cleanly, or has been started again since.
    """
    take_in(folder.origin().project)
    if isinstance(folder, RecordedSource):
        folder.reload()
    records, start = records_of(folder)
    name = saved_source(folder).info().name
    if start is None:
        raise RequestRefused(f"run {name} has ended, and has no records of jobs to change")
    key = start.record.run, start.file
    own = (past.record.id for past in records.starts if (past.record.run, past.file) == key)
    if is_superseded(folder) or [start.record.id, *own][-1] != start.record.id:
        raise RequestRefused(f"run {name} has been started again since; choose that later run")
    if not start.record.ended_at:  # A reconciler elsewhere may still be writing them.
        cause = f"the records of run {name} have no end: it was killed, or goes on elsewhere"
        raise RequestRefused(f"{cause}; repeat the command where the run is up")
    at_old_path = (past for behind in left_behind(start.project) for past in behind.starts)
    if any(past.record.id == start.record.id for past in at_old_path):
        cause = f"the folder of run {name} was renamed as it ran, so its records are in two places"
        raise RequestRefused(f"{cause}; repeat the command after `up -d --keep --resume`")
    return records, start


def _chosen(start: RecordedStart, words: Sequence[str]) -> list[JobRecord]:
    """Return the records of the chosen jobs and their gangs, with new ones for jobs never begun."""
    run = start.record
    latest = start.latest()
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


def _append(
    records: Records, start: RecordedStart, jobs: Iterable[JobRecord], warn: Callable[[str], object]
) -> None:
    """Add the records `jobs` to the files of `start`, and flush them.  Raises RequestRefused.

    A record goes to the file that holds its job or group.  A start without outputs has one file
    for all groups, and perhaps a copy in the project.  Either may be missing or read-only, so the
    record goes to each one that can be written.
    """
    run = start.record
    homes = homes_for(run.outputs_to, start.project)
    usual = state_home(start.project), f"{start.project}/{PROJECT_COPY}"
    files = {home: RecordFile(home, run.id) for home in (*usual, *records.homes())}
    # Records are untrusted, so only files that the start has itself written are used.
    files = {home: file for home, file in files.items() if os.path.isfile(file.path)}
    of_all_groups = []
    if not any(run.outputs_to.values()):
        of_all_groups = [file for file in files.values() if os.access(file.path, os.W_OK)]
    for job in jobs:
        home = records.home_of(job) if job.id in start.jobs else homes[job.group]
        if not of_all_groups and home not in files:
            cause = f"the records of {job.group} in {home} are missing"
            raise RequestRefused(f"{cause}; repeat the command after `up -d --keep --resume`")
        for file in of_all_groups or [files[home]]:
            file.add(job)
    for file in files.values():
        try:
            file.sync()
        except OSError as error:
            cause = f"{file.path} cannot be written: {error.strerror}"
            raise RequestRefused(f"{cause}; correct that, and repeat the command") from None
    if warning := copy_to_project(run, start.project):
        warn(warning)
