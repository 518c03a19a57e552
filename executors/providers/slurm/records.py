"""Remembers the jobs that were submitted from here, because a job cannot.

Its user and a site's submit filter may change its comment and its name, and Slurm uses its id
again.  Only the id and the time of the submission together stay its own.
"""

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from cluster_reconciler.executors.providers.common.ownership import OWNER
from cluster_reconciler.executors.providers.slurm.jobs import Job

SKEW_S = 2.0
"""Between our clock and the controller's.  A larger difference is learnt from the first listing."""
UNLISTED_S = 86_400.0
"""The record of a job that no listing has is removed at this age."""


class Record(msgspec.Struct):
    """One call of `sbatch`."""

    name: str
    tags: dict[str, str]
    earliest: float
    latest: float = 0.0
    """Slurm's time of the submission is between these two."""
    job: str = ""
    """Empty until `sbatch` has answered."""

    def has_time_of(self, job: Job) -> bool:
        """Whether it was submitted then."""
        return job.submitted.isdecimal() and self.earliest <= int(job.submitted) <= self.latest


class Records:
    """Of one cluster, a file for each.  Several processes share them.  Not for several threads."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._known: dict[str, Record] = {}
        """By the names of their files.  They stay for as long as Slurm remembers the job."""
        self._own: set[str] = set()
        """No other process knows more about these."""

    def begin(self, name: str, tags: Mapping[str, str]) -> Record:
        """Before `sbatch`, whose answer may get lost."""
        self._keep(record := Record(name, dict(tags), time.time() - SKEW_S))
        self._own.add(_file(record))
        return record

    def confirm(self, record: Record, job: str) -> None:
        """After `sbatch`."""
        record.job, record.latest = job, time.time() + SKEW_S
        self._keep(record)

    def recognise(self, listed: Sequence[Job]) -> dict[str, Job]:
        """Of all the user's jobs those that have tags, or should have, by their ids."""
        files = self._load()
        by_name = {one.name: one for one in self._known.values()}
        by_id = {one.job: one for one in sorted(by_name.values(), key=lambda one: one.latest)}
        found, seen = {}, set()
        for job in listed:
            record = by_id.get(job.id)
            if record is None or not record.has_time_of(job):
                record = by_name.get(job.name)
            tags = job.tags if record is None or OWNER in job.tags else record.tags
            if tags:
                found[job.id] = job._replace(tags=tags)
            if (record := by_id.get(job.id, record)) is not None and record.tags == tags:
                seen.add(record.name)
                self._follow(record, job, files)
        for file, record in [*self._known.items()]:
            if record.name not in seen and time.time() > record.earliest + UNLISTED_S:
                self._remove(file)
                del self._known[file]
                self._own.discard(file)
        return found

    def _follow(self, record: Record, job: Job, files: set[str]) -> None:
        """The job has the record's tags, but may be an earlier one of the same attempt."""
        if job.is_over:
            if job.id == record.job and _file(record) in files:
                self._remove(_file(record))
        elif record.job in {job.id, ""} and not record.has_time_of(job):
            with suppress(ValueError):
                record.earliest = record.latest = int(job.submitted)
                record.job = job.id
                self._keep(record)

    def _load(self) -> set[str]:
        files = set()
        with suppress(OSError):
            files = {file for file in os.listdir(self._folder) if file.endswith(".json")}
        for file in files - self._own:
            with suppress(OSError, msgspec.DecodeError):
                data = (self._folder / file).read_bytes()
                self._known[file] = msgspec.json.decode(data, type=Record)
        return files

    def _keep(self, record: Record) -> None:
        """On a full disk a job still starts: its comment identifies it, unless that is changed."""
        self._known[file := _file(record)] = record
        with suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            (new := self._folder / f"{file}.{os.getpid()}").write_bytes(msgspec.json.encode(record))
            new.replace(self._folder / file)

    def _remove(self, file: str) -> None:
        with suppress(OSError):
            (self._folder / file).unlink()


def _file(record: Record) -> str:
    return f"{sha256(record.name.encode()).hexdigest()[:24]}.json"
