"""Decides which job's outputs each fetched folder holds.

A folder's label only says which record to try first, because copying files into a folder leaves
its label as it was.  The files decide.
"""

import os
from collections.abc import Sequence

from msgspec import Struct

from cluster_reconciler.actors.results.records.contents import OutputFilesChecker
from cluster_reconciler.messages.records import Condition, JobRecord

_BEST_FIRST = "intact", "unchecked", "partial", "edited", "gone"


class FolderMatch(Struct, frozen=True, gc=False):
    """Says that `folder` holds the outputs of `job`, or what is left of them."""

    folder: str
    job: JobRecord
    condition: Condition
    labelled_as: JobRecord | None = None
    """The job that the folder's label names, if any."""

    @property
    def is_mislabelled(self) -> bool:
        """Return whether the folder's metadata names one job, but its files come from another."""
        return self.labelled_as is not None and self.labelled_as is not self.job


def match_folder_to_job(
    folder: str,
    presumed: JobRecord | None,
    jobs: Sequence[JobRecord],
    checker: OutputFilesChecker,
    *,
    is_labelled: bool,
) -> FolderMatch | None:
    """Return whose outputs the folder holds, or None if that is unknown.

    `jobs` has all records that were fetched under the folder's name, the likeliest last.
    `presumed` is the record that the folder's label or place suggests.
    """
    named = presumed if is_labelled else None
    own = None
    if presumed:
        own = FolderMatch(folder, presumed, checker.check_output_files(folder, presumed), named)
    if own and own.condition in {"intact", "unchecked"}:
        return own
    # Check whether the folder holds the outputs of a job other than `presumed`.
    shared = {(file.path, file.hash) for file in presumed.listed} if presumed else set()
    edited = _existing_paths(folder, own.job) if own and own.condition == "edited" else set()
    for job in sorted(jobs, key=lambda job: len(job.listed))[::-1]:
        # Skip `job` if `presumed` wrote the same files too, since finding them would prove nothing.
        if all((file.path, file.hash) in shared for file in job.listed):
            continue
        present = _existing_paths(folder, job)
        # Skip `job` if some of its files are missing from the folder.  The exception is
        # `replaces_all`: every file that remains of `presumed` has a name that `job` also uses, so
        # `job` might have overwritten them all.
        replaces_all = bool(edited) and edited <= present
        if len(present) < len(job.listed) and not replaces_all:
            continue
        condition = checker.check_output_files(folder, job)
        if condition == "unchecked" and not (own or is_labelled):
            own = FolderMatch(folder, job, condition)
        matches = condition == "intact" or (condition == "partial" and replaces_all)
        # Reject the match if a job with a different result has the same hash (`files`).  That can
        # happen because only a sample of a large result is hashed.
        if matches and not any(
            other.files == job.files and other.result_id != job.result_id for other in jobs
        ):
            return FolderMatch(folder, job, condition, named)
    return own


def _existing_paths(folder: str, job: JobRecord) -> set[str]:
    """Return the paths of the job's files that exist in the folder, with whatever content."""
    return {file.path for file in job.listed if os.path.exists(f"{folder}/{file.path}")}


def best_folder_match(job: JobRecord, holdings: Sequence[FolderMatch]) -> FolderMatch | None:
    """Return the folder downloaded from this job, or else the most intact copy of its outputs."""
    own = [held for held in holdings if held.job.id == job.id]
    for held in own:
        # Prefer the folder whose metadata names this job, because that is the folder which later
        # pipeline steps receive as their input.
        if held.labelled_as is held.job:
            return held
    same = (held for held in holdings if job.files and held.job.files == job.files)
    alike = (held for held in same if held.job.result_id == job.result_id)
    return min([*own, *alike], key=lambda held: _BEST_FIRST.index(held.condition), default=None)
