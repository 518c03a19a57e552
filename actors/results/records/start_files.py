"""Keeps the files of one start of a run up to date, in all the homes of its groups.

A job may run `mkdir outputs` in its `workdir`, or expect that folder to be empty.  So the records
for such a home wait beside the run's store until the first fetch has written there.  If the run
ends before that, they go to the state directory.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.finder import records_written_by
from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.homes import (
    absolute_path,
    record_folder_in_state_dir,
    record_folders_by_group,
    relative_if_inside,
)
from cluster_reconciler.actors.results.records.logs import copy_records_to_project, save_job_log
from cluster_reconciler.actors.results.records.reader import read_records_file
from cluster_reconciler.actors.results.records.writer import (
    KEPT,
    RecordFile,
    read_start_record,
    save_start_record,
)
from cluster_reconciler.executors.origins import RESULTS, names_in
from cluster_reconciler.executors.support.synced import write_atomically
from cluster_reconciler.messages.lives import Software
from cluster_reconciler.messages.records import JobRecord
lazy from cluster_reconciler.actors.results.records.software import (
    read_package_versions,
    save_package_versions,
)


class RunRecordWriter:
    """Writes a run's job records to a file in each of its outputs folders.  Not thread-safe."""

    def __init__(self, store: Path, start: StartRecord) -> None:
        """Prepare to write job records for the run that `start` describes.

        `store` is the run's state file.  `start.project` must be an absolute path.
        """
        self._store = store
        self.start = start
        self.homes: dict[str, str] = {}
        """The home of each group that the run has had."""
        self._waiting = f"{store}.records"
        """The home of the records that cannot be written to their own home yet."""
        self._files: dict[str, RecordFile] = {}
        self._jobs: dict[str, tuple[JobRecord, str]] = {}
        self._noted: StartRecord | None = None
        self._ended: set[str] = set()
        """The ids of the jobs whose logs have yet to be kept."""
        self._software: dict[str, Software] = {}
        self._due_software: set[tuple[str, str]] = set()
        """The home and the digest of each list of software that may not be on disk yet."""
        self.update_start_record(start)

    def load(self) -> tuple[list[JobRecord], list[str]]:
        """Read the run's existing job records, and return them with warnings about damaged files.

        Records that `--resume` has carried over from earlier runs are included, and the next
        `write` saves them.
        """
        # Also read the folders that the previous reconciler used, because the user might have
        # changed `outputs_to` before this takeover.
        before = read_start_record(self._store) or self.start
        records = records_written_by(before, self.start)
        jobs = [job for start in records.starts for job in start.jobs.values()]
        for job in jobs:
            self._record_file_in(records.outputs_root_of(job)).add(job, is_written=True)
            self._jobs[job.id] = job, records.outputs_root_of(job)
        tasks = {job.task for job in jobs}
        waiting = read_records_file(RecordFile(self._waiting, self.start.id).path)
        for job in (job for job in waiting.jobs.values() if job.task not in tasks):
            self.add(job)
            jobs.append(job)
        tasks = {job.task for job in jobs}
        for kept in read_records_file(f"{self._store}{KEPT}").jobs.values():
            if kept.task not in tasks:
                job = kept
                # Add this `up` command's id to the records of `--rerun` requests.  Those records
                # were written before the id existed.
                if kept.replaces and not kept.start:
                    job = replace(kept, start=self.start.id)
                self.add(job)
                jobs.append(job)
        self._copy_records_to_new_folders()
        return jobs, records.faults

    def jobs(self) -> list[tuple[JobRecord, str]]:
        """Return a (job record, outputs folder) pair for each job, including records not yet
        written.
        """
        return [*self._jobs.values()]

    def results_folder(self, home: str) -> str:
        """Return the `.results/` folder in which records for the outputs folder `home` go now.

        It lies beside the state file for as long as creating `home` could disturb a job.
        """
        return f"{home if home in self._files else self._waiting}/{RESULTS}"

    def update_start_record(self, start: StartRecord) -> None:
        """Replace the run's saved settings with `start`, for example after the user has edited a
        group.

        The change reaches the disk through `write`.
        """
        self.homes |= record_folders_by_group(start.outputs_to, start.project)
        # Fetched files stay where they are if `outputs_to` is edited, so note their folders.
        used = {home for job, home in self._jobs.values() if job.outputs or job.checkpoint}
        if former := sorted(used.difference(self.homes.values())):
            paths = tuple(relative_if_inside(home, start.project) for home in former)
            start = replace(start, former_outputs_to=paths)
        self.start = start
        for home in {*self.homes.values(), *self._files}:
            if home in self._files or not _would_add_folder_to_workdir(home, start):
                self._record_file_in(home).add(start)
        for group, home in self.homes.items():
            if start.ended_at and home not in self._files:
                self.homes[group] = record_folder_in_state_dir(start.project)
                self._record_file_in(self.homes[group])
        self._copy_records_to_new_folders()

    def _copy_records_to_new_folders(self) -> None:
        """Queue job records for the new outputs folder, after the user has edited `outputs_to`.

        A job that has downloaded files is skipped, because its record stays beside those files.
        """
        for job, home in [*self._jobs.values()]:
            if self.homes.get(job.group, home) != home and not (job.outputs or job.checkpoint):
                self.add(job)

    def add(self, job: JobRecord, home: str = "") -> None:
        """Queue a job's record for the outputs folder `home`, by default that of its group."""
        if not home and (job.outputs or job.checkpoint) and job.id in self._jobs:
            # Keep the record beside its fetched files, which do not move when `outputs_to` changes.
            home = self._jobs[job.id][1]
        if home := home or self.homes.get(job.group, ""):
            is_open = home in self._files or job.outputs or job.checkpoint
            self._record_file_in(home if is_open else self._waiting).add(job)
            # Move the job to the end, because the order says which record of a task is the latest.
            self._jobs.pop(job.id, None)
            self._jobs[job.id] = job, home
            if job.outcome != "started":
                self._ended.add(job.id)
            if job.software:
                self._due_software.add((home, job.software))

    def queue_package_versions(self, group: str, software: Software) -> None:
        """Queue for writing the package versions that a job of this group ran with."""
        self._software[software.digest] = software
        if home := self.homes.get(group):
            self._due_software.add((home, software.digest))

    def write(self, *, syncs: bool) -> None:
        """Write the pending run and job records to their files.  With `syncs`, flush them to disk.

        If one file fails, write the others and then raise OSError.
        """
        steps: list[Callable[[], None]] = []
        if not self.start.ended_at:
            steps.append(self._save_run_description)
        if self._due_software and syncs:
            steps.append(self._write_package_versions)
        if self._jobs or self.start.ended_at:
            steps += (file.sync if syncs else file.write for file in self._files.values())
        errors = []
        for step in steps:
            try:
                step()
            except OSError as error:
                errors.append(error)
        if errors:
            raise errors[0]
        if syncs:
            if self._files.keys() >= {*self.homes.values()} and os.path.isdir(self._waiting):
                self._files.pop(self._waiting, None)
                for home in self._files:
                    copy_listings_and_patches(self._waiting, home)
                shutil.rmtree(self._waiting)
            # Save this file last.  It can say that the run has ended, which must not happen before
            # all job records are on disk.
            self._save_run_description()

    def save_logs(self, *, of_all: bool = False) -> str:
        """Save the logs of newly ended jobs beside their records, or of all jobs with `of_all`.

        Then update the project's `.cluster-results` folder, and return any warning about that.
        If one log fails, save the others and then raise OSError.
        """
        ids = [*self._jobs] if of_all else [*self._ended]
        self._ended = set()
        in_state = record_folder_in_state_dir(self.start.project)
        own, errors = [], []
        for job, home in map(self._jobs.__getitem__, ids):
            if job.start == self.start.id and home in self._files:
                # If the records are in the state directory, skip long logs (`is_sparing`).  They
                # would fill that directory without the user noticing.
                try:
                    save_job_log(self._store.parent, home, job, is_sparing=home == in_state)
                except OSError as error:
                    errors.append(error)
                own.append(job)
        warning = copy_records_to_project(self.start, self.start.project, None if of_all else own)
        if errors:
            raise errors[0]
        return warning

    def _write_package_versions(self) -> None:
        """Write the queued lists of jobs' package versions beside the job records."""
        homes = [*self._files, self._waiting]
        for home, digest in self._due_software:
            if found := self._software.get(digest) or read_package_versions(homes, digest):
                save_package_versions(home if home in self._files else self._waiting, found)
        self._due_software.clear()

    def _save_run_description(self) -> None:
        """Save the run's description beside the state file, if it has changed."""
        if self._noted is not self.start and self.homes:
            if self.start.ended_at:
                Path(f"{self._store}{KEPT}").unlink(missing_ok=True)
            save_start_record(self._store, self.start)
            self._noted = self.start

    def _record_file_in(self, home: str) -> RecordFile:
        """Return the run's record file in the folder `home`, and set that file up on first use."""
        if home not in self._files:
            file = self._files[home] = RecordFile(home, self.start.id)
            file.add(self.start)
            for job in (job for job, own in self._jobs.values() if own == home):
                file.add(job)
            # Ignore a failed copy, because `write` retries it before deleting the originals.
            with suppress(OSError):
                copy_listings_and_patches(self._waiting, home)
        return self._files[home]


def _would_add_folder_to_workdir(home: str, start: StartRecord) -> bool:
    """Return whether writing records to `home` now would add a folder to a job's `workdir`."""
    if (start.ended_at and names_in(home)) or os.path.lexists(f"{home}/{RESULTS}"):
        return False
    workdirs = [
        absolute_path(group.workdir, start.project) for group in start.groups if group.workdir
    ]
    return any(
        Path(form(home)).is_relative_to(form(workdir))
        for workdir in workdirs
        for form in (os.path.abspath, os.path.realpath)
    )


def copy_listings_and_patches(source: str, home: str) -> None:
    """Copy the file listings and patches of job records to the folder `home`.  Raises OSError."""
    for file in Path(source, RESULTS).glob("*/*"):
        target = Path(home, file.relative_to(source))
        if file.is_file() and not (file.is_symlink() or target.exists()):
            write_atomically(target, file.read_bytes())
