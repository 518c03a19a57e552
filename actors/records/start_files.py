"""Keeps the files of one start of a run up to date, in all the homes of its groups."""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.actors.records.format import SUFFIX, StartRecord
from cluster_reconciler.actors.records.homes import absolute, homes_for, interim_home
from cluster_reconciler.actors.records.logs import keep_log
from cluster_reconciler.actors.records.reader import read, read_file
from cluster_reconciler.actors.records.writer import KEPT, RecordFile, note_start
from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.messages.records import JobRecord


class StartFiles:
    """Writes a run's job records to a file in each of its outputs folders.  Not thread-safe."""

    def __init__(self, store: Path, start: StartRecord) -> None:
        """Prepare to write job records for the run that `start` describes.

        `store` is the run's state file.  `start.project` must be an absolute path.
        """
        self._store, self.start = store, start
        self.homes: dict[str, str] = {}
        """The home of each group that the run has had."""
        self._files: dict[str, RecordFile] = {}
        self._jobs: dict[str, tuple[JobRecord, str]] = {}
        self._noted: StartRecord | None = None
        self._ended: set[str] = set()
        """The ids of the jobs whose logs have yet to be kept."""
        self.describe(start)

    def load(self) -> tuple[list[JobRecord], list[str]]:
        """Read the run's existing job records, and return them with warnings about damaged files.

        Records that `--resume` has carried over from earlier runs are included, and the next
        `write` saves them.
        """
        records = read(self.homes.values(), self.start.id)
        jobs = [job for start in records.starts for job in start.jobs.values()]
        for job in jobs:
            self._jobs[job.id] = job, records.home_of(job)
            self._file(records.home_of(job)).add(job, is_written=True)
        tasks = {job.task for job in jobs}
        for job in read_file(f"{self._store}{KEPT}").jobs.values():
            if job.task not in tasks:
                self.add(job)
                jobs.append(job)
        return jobs, records.faults

    def jobs(self) -> list[tuple[JobRecord, str]]:
        """Return a (job record, outputs folder) pair for each job, including records not yet
        written.
        """
        return [*self._jobs.values()]

    def results_folder(self, home: str) -> str:
        """Return the folder to which the records for the outputs folder `home` are written now."""
        return os.path.dirname(self._file(home).path)

    def describe(self, start: StartRecord) -> None:
        """Replace the run's saved settings with `start`, for example after the user has edited a
        group.

        The change reaches the disk through `write`.
        """
        self.start = start
        self.homes |= homes_for({g.name: g.outputs_to for g in start.groups}, start.project)
        for home in {*self.homes.values(), *self._files}:
            self._file(home).add(start)
            if start.ended_at and self._is_interim(home):
                self._files[home].redirect(f"{home}/{RESULTS}")
        for job, home in [*self._jobs.values()]:
            if self.homes.get(job.group, home) != home and not (job.outputs or job.checkpoint):
                self.add(job)

    def add(self, job: JobRecord, home: str = "") -> None:
        """Queue a job's record for the outputs folder `home`, by default that of its group."""
        if not home and (job.outputs or job.checkpoint) and job.id in self._jobs:
            home = self._jobs[job.id][1]  # Fetched files stay there when `outputs_to` changes.
        if home := home or self.homes.get(job.group, ""):
            self._jobs[job.id] = job, home
            self._file(home).add(job)
            if job.outcome != "started":
                self._ended.add(job.id)

    def write(self, *, syncs: bool) -> None:
        """Write the pending run and job records to their files.  With `syncs`, flush them to disk.

        If one file fails, write the others and then raise OSError.
        """
        steps: list[Callable[[], None]] = []
        if not self.start.ended_at:
            steps.append(self._note)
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
        if syncs:  # The note says that the start has ended only once the records are complete.
            for home in self._files if self.start.ended_at else ():
                _clear_interim(home, self.start.id)
            self._note()

    def keep_logs(self, *, of_all: bool = False) -> None:
        """Save beside the records the logs of the jobs that have ended since the last call.

        With `of_all`, save those of all jobs.  Raises OSError.
        """
        ids, self._ended = [*self._jobs] if of_all else [*self._ended], set()
        for job, home in map(self._jobs.__getitem__, ids):
            if self._is_interim(home):
                continue
            # In the state directory, logs would pile up unseen.
            if job.start == self.start.id and any(g.outputs_to for g in self.start.groups):
                keep_log(self._store.parent, home, job)

    def _is_interim(self, home: str) -> bool:
        return self.results_folder(home) != f"{home}/{RESULTS}"

    def _note(self) -> None:
        if self._noted is not self.start and self.homes:
            if self.start.ended_at:
                Path(f"{self._store}{KEPT}").unlink(missing_ok=True)
            note_start(self._store, self.start)
            self._noted = self.start

    def _file(self, home: str) -> RecordFile:
        if home not in self._files:
            self._files[home] = RecordFile(home, self.start.id)
            if _would_disturb_jobs(home, self.start):
                self._files[home].redirect(f"{interim_home(home)}/{RESULTS}")
            self._files[home].add(self.start)
        return self._files[home]


def _would_disturb_jobs(home: str, start: StartRecord) -> bool:
    """Return whether writing records to `home` now would add a folder to a job's `workdir`.

    Such a job may run `mkdir outputs`, or take each entry of that folder for a result.
    """
    if start.ended_at or os.path.lexists(f"{home}/{RESULTS}"):
        return False
    workdirs = [absolute(group.workdir, start.project) for group in start.groups if group.workdir]
    return any(
        Path(form(home)).is_relative_to(form(workdir))
        for workdir in workdirs
        for form in (os.path.abspath, os.path.realpath)
    )


def _clear_interim(home: str, start: str) -> None:
    """Move the waiting listings and patches to `home`, and delete the start's interim records.

    Raises OSError.
    """
    if (interim := interim_home(home)) == home:
        return
    for file in Path(interim, RESULTS).glob("*/*"):
        target = Path(home, file.relative_to(interim))
        target.parent.mkdir(exist_ok=True)
        with suppress(FileNotFoundError):  # Another run with this home has just ended too.
            shutil.move(file, target)
    Path(interim, RESULTS, start + SUFFIX).unlink(missing_ok=True)
