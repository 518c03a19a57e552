"""Records the jobs submitted from this machine, so that they can be recognised later.

The user or a site's submit filter may change a job's comment and name, and Slurm reuses job ids.
Only the id together with the submission time identifies a job reliably.
"""

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from cluster_reconciler.executors.node.trust import make_private_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.ownership import OWNER, RUN
from cluster_reconciler.executors.providers.slurm.jobs import Job

SKEW_S = 2.0
"""The seconds by which our clock may differ from Slurm's when a job's submission time is estimated.
A wrong estimate is corrected once `squeue` shows the job.
"""
UNANSWERED_S = 300.0
"""The seconds after which a submission without an answer can no longer become a job."""
UNLISTED_S = 86_400.0
"""The seconds after a job's submission at which our record of it is deleted, provided that `squeue`
no longer shows the job.
"""
SOLE_S, ENDED_S = 60 * 86_400.0, 3600.0
"""The seconds for which a record that alone identifies its job is kept: from the submission, or
from when the job is seen to have ended.  A listing without the job may be that of another cluster
with the same home folder, and the process that sees the end may not be the job's reconciler.
"""


class Submission(msgspec.Struct):
    """The stored record of one call of `sbatch`."""

    name: str
    tags: dict[str, str]
    earliest: float
    latest: float = 0.0
    """The upper bound of the job's submission time by Slurm's clock.  `earliest` is the lower
    bound.
    """
    job: str = ""
    """The job's id.  Empty until `sbatch` has answered."""
    kept_until: float = 0.0
    """The time before which no listing deletes the record, or 0 if the comment has the tags."""
    suspects: frozenset[str] = frozenset()
    """The hosts that the job excludes only because they are suspected of a fault."""

    def matches_submit_time(self, job: Job) -> bool:
        """Return whether `job` was submitted at the right time to be the result of this `sbatch`
        call.
        """
        return job.submitted.isdecimal() and self.earliest <= int(job.submitted) <= self.latest


class Submissions:
    """Saves the name, tags and id of each Slurm job that we submit, to recognise the job later.

    Processes share the files, one per job.  This class is not thread-safe.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._may_remove = True
        self._known: dict[str, Submission] = {}
        """The records of submitted jobs, by file name.  Each is kept at least as long as Slurm
        lists its job.
        """
        self._own: set[str] = set()
        """The names of the job record files that this process has written, and so never needs to
        read.
        """

    def keep_records_of_ended_jobs(self) -> None:
        """Stop deleting the files that identify our ended Slurm jobs, because a reconciler has yet
        to see those jobs.
        """
        self._may_remove = False

    def begin(
        self, name: str, tags: Mapping[str, str], suspects: frozenset[str], *, must_save: bool
    ) -> Submission:
        """Record a submission before `sbatch` runs, since its answer may get lost.

        `must_save` means that nothing else identifies the job.  A record that cannot be saved then
        raises ProviderError.
        """
        record = Submission(name, dict(tags), time.time() - SKEW_S, suspects=suspects)
        record.kept_until = time.time() + SOLE_S if must_save else 0.0
        self._save(record)
        if must_save and not os.path.exists(self._folder / _record_file_name(record)):
            self.discard(record)
            raise ProviderError(
                f"cannot write to {self._folder} to track a job with a custom --comment; check "
                "the folder's permissions and free space",
                needs_user=True,
            )
        self._own.add(_record_file_name(record))
        return record

    def record_job_id(self, record: Submission, job: str) -> None:
        """Save the job id that `sbatch` has returned for this submission."""
        record.job, record.latest = job, time.time() + SKEW_S
        self._save(record)

    def clear_suspects(self, job: Job) -> None:
        """Save that the job no longer excludes its suspected hosts."""
        for record in [record for record in self._known.values() if record.job == job.id]:
            self._save(msgspec.structs.replace(record, suspects=frozenset()))

    def discard(self, record: Submission) -> None:
        """Forget a submission that Slurm has refused."""
        self._delete_record_file(_record_file_name(record))
        self._known.pop(_record_file_name(record), None)

    def has_unanswered_sbatch(self, run_id: int) -> bool:
        """Return whether a recent `sbatch` has not answered, and so may yet create a job."""
        if not self._known:
            self._load_record_files()
        of_run = (record for record in self._known.values() if record.tags.get(RUN) == str(run_id))
        return any(not r.job and time.time() < r.earliest + UNANSWERED_S for r in of_run)

    def recognise_our_jobs(self, listed: Sequence[Job]) -> dict[str, Job]:
        """Pick out the Slurm jobs in `listed` that this program submitted, and return them by job
        id.

        A job is normally recognised by the tags in its comment field.  If the comment was
        overwritten, the tags are restored from our record of the submission.
        """
        files = self._load_record_files()
        by_name = {record.name: record for record in self._known.values()}
        by_id = {
            record.job: record
            for record in sorted(by_name.values(), key=lambda record: record.latest)
        }
        ours = {}
        seen = set()
        for job in listed:
            record = by_id.get(job.id)
            if record is None or not record.matches_submit_time(job):
                record = by_name.get(job.name)
            tags = job.tags if record is None or OWNER in job.tags else record.tags
            if tags:
                ours[job.id] = job._replace(tags=tags)
            record = by_id.get(job.id, record)
            if record is not None and record.tags == tags:
                seen.add(record.name)
                ours[job.id] = job._replace(tags=tags, suspects=record.suspects)
                self._update_record(record, job, files)
        for file, record in [*self._known.items()]:
            expiry = record.kept_until or record.earliest + UNLISTED_S
            if record.name not in seen and time.time() > expiry:
                self._delete_record_file(file)
                del self._known[file]
                self._own.discard(file)
        return ours

    def _update_record(self, record: Submission, job: Job, files: set[str]) -> None:
        """Update our record of an `sbatch` call from `job`, which `squeue` has just reported.

        While the job is queued or running, save its id and submission time.  Once it has ended,
        delete the record's file or shorten its `kept_until`, if it is among the existing `files`.

        Do nothing if the record names a different job id: `job` may be an older job with the same
        tags.
        """
        if job.is_over:
            if job.id == record.job and _record_file_name(record) in files:
                if not record.kept_until:
                    self._delete_record_file(_record_file_name(record))
                elif record.kept_until > time.time() + ENDED_S:
                    record.kept_until = time.time() + ENDED_S
                    self._save(record)
        elif record.job in {job.id, ""} and not record.matches_submit_time(job):
            with suppress(ValueError):
                record.earliest = record.latest = int(job.submitted)
                record.job = job.id
                self._save(record)

    def _load_record_files(self) -> set[str]:
        """Load the files in which other processes recorded their `sbatch` calls.  Return the names
        of all such files, including our own.
        """
        files = set()
        with suppress(OSError):
            files = {file for file in os.listdir(self._folder) if file.endswith(".json")}
        for file in files - self._own:
            with suppress(OSError, msgspec.DecodeError):
                data = (self._folder / file).read_bytes()
                self._known[file] = msgspec.json.decode(data, type=Submission)
        return files

    def _save(self, record: Submission) -> None:
        """Save a submission record to its file.  Write errors are ignored, because the tags in the
        job's Slurm comment normally identify the job anyway.
        """
        file = _record_file_name(record)
        self._known[file] = record
        with suppress(OSError):
            make_private_folder(self._folder)
            new = self._folder / f"{file}.{os.getpid()}"
            new.write_bytes(msgspec.json.encode(record))
            new.replace(self._folder / file)

    def _delete_record_file(self, file: str) -> None:
        """Delete the file that records an `sbatch` call, unless such files must be kept."""
        with suppress(OSError):
            if self._may_remove:
                (self._folder / file).unlink()


def _record_file_name(record: Submission) -> str:
    return f"{sha256(record.name.encode()).hexdigest()[:24]}.json"
