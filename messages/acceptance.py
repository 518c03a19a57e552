"""Decides which edits `accept` adds to a job's record, and which acceptance `--undo` withdraws.

An acceptance replaces only the hash of the code when a result is compared.  So it cannot hide any
other change, and `messages/freshness.py` alone says whether the result is then up to date.
"""

from collections.abc import Sequence
from datetime import datetime

from cluster_reconciler.messages.freshness import ChangedFilesLookup
from cluster_reconciler.messages.records import (
    Acceptance,
    Fingerprints,
    JobRecord,
    MadeFrom,
    Settings,
)
from cluster_reconciler.messages.verdicts import (
    CodeChanged,
    Done,
    FolderDiff,
    OldCheckpoint,
    Stale,
    Verdict,
)

FILES_MAX = 100
"""How many files an acceptance names.  Each job of a sweep repeats them in its record."""


def acceptance_for(verdict: Verdict, present: Fingerprints, at: datetime) -> Acceptance | None:
    """Return the acceptance of the `present` code for a stale result.

    Return None if no edit of the code is among the reasons in `verdict`.  Also return None if the
    present code has no hash, because no later edit could then be detected.
    """
    reasons = () if isinstance(verdict, Done) else verdict.reasons
    older = (change for each in reasons if type(each) is OldCheckpoint for change in each.changes)
    edits = [each.files for each in (*reasons, *older) if type(each) is CodeChanged]
    if not (edits and present.code_hash):
        return None
    removed = {path for files in edits for path in files.removed}
    changed = {path for files in edits for path in files.changed}
    added = {path for files in edits for path in files.added} - changed
    listed = {*[*sorted(changed), *sorted(removed), *sorted(added)][:FILES_MAX]}
    return Acceptance(
        at=at,
        code=present.code,
        workdir=present.workdir,
        copy_exclude=present.settings.copy_exclude if present.settings else (),
        files=FolderDiff(*(tuple(sorted(paths & listed)) for paths in (changed, added, removed))),
        unlisted_files=len((changed | added | removed) - listed),
    )


def is_stale_only_through_code(verdict: Verdict) -> bool:
    """Return whether a result is stale, and edits of its code are the only reason."""
    return isinstance(verdict, Stale) and {*map(type, verdict.reasons)} == {CodeChanged}


def has_unaccepted_mixed_code(made: MadeFrom, differences: ChangedFilesLookup) -> bool:
    """Return whether a job continued from the files of other code, and nobody has accepted that.

    The edit was then often the fix of a bug, and those files may be wrong.  As for a stale result,
    an added file is no edit, unless it is data, or `copy_exclude` may have hidden it before.
    """
    if made.accepted:
        return False
    excluded = (made.settings or Settings()).copy_exclude
    for old in (old for old in made.checkpoint if old.code_hash != made.code_hash):
        files = differences.get((old.code_hash or "", made.code_hash or ""))
        is_exclusion_edited = (old.settings or Settings()).copy_exclude != excluded
        files = files and old.relevant_changes(files)
        if not files or files.changed or files.removed or files.added_data or is_exclusion_edited:
            return True
    return False


def jobs_with_latest_acceptance(jobs: Sequence[JobRecord]) -> list[JobRecord]:
    """Return those of the jobs that were accepted last, by one and the same command."""
    accepted = [job for job in jobs if job.made_from.accepted]
    latest = max((job.made_from.accepted[-1].at for job in accepted), default=None)
    return [job for job in accepted if job.made_from.accepted[-1].at == latest]
