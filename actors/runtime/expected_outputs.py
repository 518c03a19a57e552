"""Works out which outputs a job must have written, and which it wrote on earlier machines."""

from collections.abc import Callable
from contextlib import suppress
from glob import escape

from msgspec import UNSET

from cluster_reconciler.decider import Life
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.node.globs import glob_covers
from cluster_reconciler.executors.redaction.secret_references import PLAIN_ENV
from cluster_reconciler.executors.sources.code import restorable_paths
from cluster_reconciler.executors.sources.named_inputs import walk_folder
from cluster_reconciler.messages import Lifecycle
from cluster_reconciler.messages.addresses import natural_sort_key
from cluster_reconciler.messages.lifecycle import WRITTEN


def expected_outputs_of(
    node: str, job: Lifecycle, life: Life, describe: Callable[[], origins.Origin]
) -> origins.RequiredOutputs:
    """Return which output files must be present when this try's outputs are downloaded.

    `describe` returns the metadata of this try, such as its command and code.
    """
    files, origin = _resumed_files_and_origin(life)
    if not job.is_job:
        return origins.RequiredOutputs((), files)
    required = job.checked_outputs
    written: tuple[str, ...]
    if origin and _was_job_edited(origin, describe()):
        written = ()
    elif origin and origin.written is not UNSET:
        written = origin.written
    else:
        # We do not know which files the earlier tries wrote, so assume only the checkpoints.  This
        # happens if the files come from a checkpoint download, or from an older release.
        written = job.checkpoints
    proofs = [path for path in files if any(glob_covers(glob, path) for glob in written)]
    checkpoints = tuple(glob for glob in job.checkpoints if glob not in required)
    summaries = (escape(job.summary),) if job.summary and job.main_outputs else ()
    if job.require_outputs is None:
        # By default, a summary counts for the folder around it, as a checkpoint does.  An
        # evaluation may write nothing else.
        checkpoints, summaries = checkpoints + summaries, ()
    return origins.RequiredOutputs(
        required,
        files,
        job.require_outputs == WRITTEN,
        carried=tuple(glob for glob in required if any(glob_covers(glob, path) for path in proofs)),
        summaries=summaries,
        checkpoints=checkpoints,
        is_follower=job.together and natural_sort_key(node)[1] > 0,
    )


def _resumed_files_and_origin(life: Life) -> tuple[frozenset[str], origins.Origin | None]:
    """Return the files in the folder that the job resumed from, and that folder's metadata."""
    with suppress(OSError):
        folder: str | None = life.resumes
        if life.resumes and life.origin:
            folder = origins.find(life.resumes, life.origin)
        if folder:
            files = frozenset(path for path, entry in walk_folder(folder) if not entry.is_dir())
            return files.intersection(restorable_paths(folder)), origins.read(folder)
    return frozenset(), None


def _was_job_edited(old: origins.Origin, new: origins.Origin) -> bool:
    """Return whether the command, its variables or its code differ between two tries."""
    if (old.command, old.args, old.code) != (new.command, new.args, new.code):
        return True
    if old.provider != new.provider:
        # Do not compare the variables, since each provider of a list may have its own.
        return False
    pairs = ((old.env.get(name, ""), new.env.get(name, "")) for name in {*old.env, *new.env})
    # Skip the placeholder "plain-env:NAME", which stands for an environment variable of the
    # reconciler that started the try.  We do not know the value that the variable had.
    known = (pair for pair in pairs if not any(value.startswith(PLAIN_ENV) for value in pair))
    return any(was != now for was, now in known)
