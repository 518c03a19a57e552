"""Decides which job's outputs each fetched folder holds.

A folder's label only says which record to try first, because copying files into a folder leaves
its label as it was.  The files decide.
"""

import os
from collections.abc import Sequence

from msgspec import Struct

from cluster_reconciler.actors.records.contents import ContentChecker
from cluster_reconciler.messages.records import Condition, JobRecord

_BEST_FIRST = "intact", "unchecked", "partial", "edited", "gone"


class Holding(Struct, frozen=True, gc=False):
    """Says that `folder` holds the outputs of `job`, or what is left of them."""

    folder: str
    job: JobRecord
    condition: Condition
    labelled_as: JobRecord | None = None
    """The job that the folder's label names, if any."""

    @property
    def is_mislabelled(self) -> bool:
        """Return whether the folder's label names a job with other files."""
        return self.labelled_as is not None and self.labelled_as is not self.job


def holding_of(
    folder: str,
    presumed: JobRecord | None,
    jobs: Sequence[JobRecord],
    checker: ContentChecker,
    *,
    is_labelled: bool,
) -> Holding | None:
    """Return whose outputs the folder holds, or None if that is unknown.

    `jobs` has all records that were fetched under the folder's name, the likeliest last.
    `presumed` is the record that the folder's label or place suggests.
    """
    named = presumed if is_labelled else None
    own = None
    if presumed:
        own = Holding(folder, presumed, checker.condition(folder, presumed), named)
    if own and own.condition in {"intact", "unchecked"}:
        return own
    # Files that both jobs produced are no sign that the folder was overwritten.
    shared = {(file.path, file.hash) for file in presumed.listed} if presumed else set()
    edited = _present(folder, own.job) if own and own.condition == "edited" else set()
    for job in sorted(jobs, key=lambda job: len(job.listed))[::-1]:
        if all((file.path, file.hash) in shared for file in job.listed):
            continue
        present = _present(folder, job)
        # A part of a job's files counts only if it leaves no file to the presumed job.
        replaces_all = bool(edited) and edited <= present
        if len(present) < len(job.listed) and not replaces_all:
            continue
        condition = checker.condition(folder, job)
        if condition == "unchecked" and not (own or is_labelled):
            own = Holding(folder, job, condition)
        matches = condition == "intact" or (condition == "partial" and replaces_all)
        # The digest of a large folder is only a sample, which different results can share.
        if matches and not any(
            other.files == job.files and other.result_id != job.result_id for other in jobs
        ):
            return Holding(folder, job, condition, named)
    return own


def _present(folder: str, job: JobRecord) -> set[str]:
    """Return the paths of the job's files that exist in the folder, with whatever content."""
    return {file.path for file in job.listed if os.path.exists(f"{folder}/{file.path}")}


def best_for(job: JobRecord, holdings: Sequence[Holding]) -> Holding | None:
    """Return the job's labelled folder, or else the best-preserved copy of its outputs."""
    own = [held for held in holdings if held.job.id == job.id]
    for held in own:
        if held.labelled_as is held.job:  # A run passes this folder on to later steps.
            return held
    same = (held for held in holdings if job.files and held.job.files == job.files)
    alike = (held for held in same if held.job.result_id == job.result_id)
    return min([*own, *alike], key=lambda held: _BEST_FIRST.index(held.condition), default=None)
