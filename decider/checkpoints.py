"""Tracks the copies of a job's checkpoints, and chooses an older copy if the newest may be torn.

Only the job's program can tell whether a checkpoint is whole.  So an unclean end makes the files
suspect, and a try that then fails without saving rejects them.  The job leaves its machine, so the
rejected files are downloaded, and the next machine gets the next older copy.  Providers take no
part in this.
"""

from msgspec.structs import replace

from cluster_reconciler.decider.life import Life, Suspect
from cluster_reconciler.decider.state import ManagedNode, lifecycle_of
from cluster_reconciler.messages import EndCause, Fetched
from cluster_reconciler.messages.lives import Copy, Integrity

TRIED_MAX = 2
"""How many of the newest copies are tried.  If both fail, the cause lies elsewhere.  A third may be
days older, and a passing failure would then cost all the work since.
"""
_NEVER_SUSPECT = frozenset({Integrity.WHOLE, Integrity.DISPUTED_BEFORE_0_7})


def with_new_checkpoint_copy(life: Life, new: Copy) -> Life:
    """Record a copy of the running command's checkpoints, and forget those that it replaces."""
    if new.folder == life.saved_to:
        # This copy was already reported, so it replaces nothing.
        kept = life.copies
    else:
        # Keep only the previous copy (`saved_to`), and those that were restored onto a machine.
        kept = tuple(
            c
            for c in checkpoints_with_current_last(life)
            if c.was_put_back or c.folder == life.saved_to
        )
    return replace(
        life,
        saved_to=new.folder,
        saved_at=new.at,
        copies=_with_checkpoint_copy(kept, new),
        suspect="",
    )


def checkpoints_with_current_last(life: Life) -> tuple[Copy, ...]:
    """Return a job's non-empty checkpoint copies, with the one in use (`saved_to`) moved last.

    If the job's next checkpoint is half written, the job then falls back to that copy, and not to a
    copy that it has already failed to load.
    """
    copies = (copy for copy in life.copies if not copy.is_empty)
    return tuple(sorted(copies, key=lambda copy: copy.folder == life.saved_to))


def checkpoints_for_new_machine(node: ManagedNode, life: Life) -> tuple[Copy, ...]:
    """List the checkpoint copies of a job that moves to a new machine, and mark the copy that it
    will start from, so that this copy is kept.
    """
    folder = life.resume_folder
    if not (folder and _resumes_from_checkpoint_copies(node)):
        return ()
    is_empty = type(life.fetch) is Fetched and lacks_checkpoints(node, life.fetch)
    is_empty = is_empty and folder == life.fetched_to
    copies = _with_checkpoint_copy(life.copies, Copy(folder, life.saved_at, is_empty=is_empty))
    return tuple(replace(c, was_put_back=True) if c.folder == folder else c for c in copies)


def suspect_checkpoints_after_try(node: ManagedNode, life: Life) -> Suspect:
    """Return which of a job's checkpoints may be half written, after the try that `life` describes.

    "machine" means the files that a try has left on the machine, "copy" the copy that the machine
    started from, and "" none.
    """
    is_whole = type(life.fetch) is Fetched and life.fetch.integrity in _NEVER_SUSPECT
    if is_whole or life.has_succeeded or not lifecycle_of(node).checkpoints:
        return ""
    end = life.command_end
    has_ended = end is not None and end.cause is not EndCause.START
    # A kill can interrupt a save.  A kill can also look like an ordinary failure: torchrun exits
    # with 1 when a worker is killed.  So suspect any failure if this try has a checkpoint copy
    # (`has_progress`), because going back to that copy loses little work.
    return "machine" if has_ended and (life.was_killed or life.has_progress) else life.suspect


def lacks_checkpoints(node: ManagedNode, fetched: Fetched) -> bool:
    """Return whether the `fetched` outputs include none of the node's checkpoints."""
    return {*lifecycle_of(node).checkpoints} <= {*fetched.missing}


def is_unsafe_to_resume(node: ManagedNode, life: Life, fetched: Fetched) -> bool:
    """Return whether the job should avoid the `fetched` checkpoints, as possibly half written.

    Files known to be half written are always avoided.  Doubtful files are avoided only if an
    earlier copy exists.  Even then they are usually tried, if the job can fall back to that copy
    after a failure.
    """
    integrity = fetched.integrity
    if integrity in {Integrity.UNKNOWN, Integrity.WHOLE}:
        return False
    if integrity is Integrity.TORN:
        return True
    if integrity is Integrity.DISPUTED_BEFORE_0_7:
        return bool(life.saved_to)
    # DISPUTED means that the node suspects half-written checkpoints, but the file times look fine.
    # Trying these files is safe if the job can fall back to an earlier copy afterwards.
    if integrity is Integrity.DISPUTED:
        return bool(life.saved_to) and not may_use_older_checkpoint(node)
    can_go_back = may_use_older_checkpoint(node) and suspect_checkpoints_after_try(node, life)
    if integrity is Integrity.UNWATCHED:
        return bool(life.saved_to) and not can_go_back
    has_copy = bool(life.saved_to or life.resumes)
    has_copy_of_this_machine = life.saved_to not in {"", life.resumes}
    return has_copy_of_this_machine if can_go_back else has_copy


def why_work_is_lost(node: ManagedNode, life: Life) -> str:
    """Return why a job cannot resume the work from its previous machine, or "" if it can.

    The fetch from the last machine must have ended.  A job without `checkpoints` may keep its work
    elsewhere, so it is never known to have lost it.
    """
    if life.has_progress or not _resumes_from_checkpoint_copies(node):
        return ""
    if type(life.fetch) is not Fetched or not life.fetch.files:
        return "its outputs were not fetched"
    if lacks_checkpoints(node, life.fetch):
        return "it has written none of its `checkpoints`"
    return "its checkpoints are half written" if life.is_torn else ""


def has_rejected_checkpoints(life: Life) -> bool:
    """Return whether a command has exited with an error after starting from checkpoints that may be
    half written, and before any new save was copied.
    """
    if not life.suspect or life.command_end is None:
        return False
    return not (life.was_killed or life.has_succeeded or life.is_last_on_machine)


def may_use_older_checkpoint(node: ManagedNode) -> bool:
    """Return whether the node may be restarted from an older copy of its checkpoints.

    Nodes that run together may not, because their copies could be from different training steps.
    """
    return _resumes_from_checkpoint_copies(node) and not lifecycle_of(node).together


def should_try_older_copy(node: ManagedNode, life: Life) -> bool:
    """Return whether the job seems unable to load its checkpoints, and has another copy to try."""
    needed = 2 if life.suspect == "copy" else 1
    return (
        has_rejected_checkpoints(life)
        and len(life.copies) >= needed
        and may_use_older_checkpoint(node)
    )


def with_older_checkpoint(life: Life, fetched: Fetched) -> Life:
    """Choose the next older copy for a job that seems unable to load its checkpoints.

    `fetched` reports the fetch from the machine that the job is leaving.  If no copy is left to
    try, the newest is chosen again.
    """
    loaded, copies = (
        _path_after_archiving(life.saved_to or life.resumes, life, fetched),
        life.copies,
    )
    folders = [copy.folder for copy in copies]
    index = folders.index(loaded) if loaded in folders else len(copies) - 1
    if life.suspect == "copy" or loaded == life.fetched_to:
        index -= 1
    elif fetched.files and fetched.integrity not in {Integrity.TORN, Integrity.DOUBTED}:
        # The job might have failed for another reason, and the fetched checkpoints might be intact.
        # Keep them as the newest copy, but try the second newest first.
        copies = _with_checkpoint_copy(checkpoints_with_current_last(life), Copy(life.fetched_to))
        index = len(copies) - 2
    are_all_tried = index < max(0, len(copies) - TRIED_MAX)
    chosen = copies[-1 if are_all_tried else index]
    return replace(
        life,
        saved_to=chosen.folder,
        saved_at=chosen.at,
        copies=copies,
        suspect="" if are_all_tried else life.suspect,
    )


def with_archived_paths(life: Life, fetched: Fetched) -> Life:
    """Update a job's checkpoint paths after a fetch has moved its old outputs to `earlier/`."""
    copies = tuple(
        replace(c, folder=_path_after_archiving(c.folder, life, fetched)) for c in life.copies
    )
    return replace(
        life, copies=copies, saved_to=_path_after_archiving(life.saved_to, life, fetched)
    )


def _path_after_archiving(folder: str, life: Life, fetched: Fetched) -> str:
    """Return the new path of `folder` if the fetch moved it to `earlier/`, or else `folder`."""
    return fetched.earlier if fetched.earlier and folder == life.fetched_to else folder


def _with_checkpoint_copy(copies: tuple[Copy, ...], new: Copy) -> tuple[Copy, ...]:
    """Append `new` to a job's checkpoint copies, unless one of them has the same folder."""
    return copies if any(copy.folder == new.folder for copy in copies) else (*copies, new)


def _resumes_from_checkpoint_copies(node: ManagedNode) -> bool:
    """Return whether the job needs copies of its checkpoints, since no `workdir` preserves them."""
    lifecycle, options = lifecycle_of(node), node.record.desired.shape.options
    return lifecycle.is_job and bool(lifecycle.checkpoints) and not options.get("workdir")
