"""Tells a fetch which outputs a job must have written, and what its earlier machines have."""

from collections.abc import Callable
from contextlib import suppress
from glob import escape

from msgspec import UNSET

from cluster_reconciler.decider import Life
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.named_inputs import content_of
from cluster_reconciler.executors.node.globs import covers
from cluster_reconciler.executors.redaction.secret_references import PLAIN_ENV
from cluster_reconciler.messages import Lifecycle
from cluster_reconciler.messages.addresses import natural_order


def demand_of(
    node: str, job: Lifecycle, life: Life, describe: Callable[[], origins.Origin]
) -> origins.Demand:
    """Return what the fetch after this life must look for.  `describe` gives its origin."""
    # In a gang, it is normal that only the first member writes.
    is_follower = job.together and natural_order(node)[1] > 0
    if is_follower or not job.is_job:
        return origins.Demand(())
    required = job.required_outputs
    files, origin = _resumed_from(life)
    written: tuple[str, ...]
    if origin and _is_edited(origin, describe()):
        written = ()
    elif origin and origin.written is not UNSET:
        written = origin.written
    else:
        written = job.checkpoints  # It is a copy of those, or an older release's fetch.
    proofs = [path for path in files if any(covers(glob, path) for glob in written)]
    return origins.Demand(
        required,
        files,
        job.requires_written,
        carried=tuple(glob for glob in required if any(covers(glob, path) for path in proofs)),
        summaries=(escape(job.summary),) if job.summary and job.main_outputs else (),
        checkpoints=tuple(glob for glob in job.checkpoints if glob not in required),
    )


def _resumed_from(life: Life) -> tuple[frozenset[str], origins.Origin | None]:
    """Return the files from which the job has continued, and their origin."""
    with suppress(OSError):
        folder: str | None = life.resumes
        if life.resumes and life.origin:
            folder = origins.find(life.resumes, life.origin)
        if folder:
            files = frozenset(path for path, entry in content_of(folder) if not entry.is_dir())
            return files, origins.read(folder)
    return frozenset(), None


def _is_edited(old: origins.Origin, new: origins.Origin) -> bool:
    """Return whether the command, its variables or its code differ between two tries."""
    if (old.command, old.args, old.code) != (new.command, new.args, new.code):
        return True
    if old.provider != new.provider:
        return False  # Each provider of a list may have its own variables.
    pairs = ((old.env.get(name, ""), new.env.get(name, "")) for name in {*old.env, *new.env})
    # Only the reconciler that has started a try knows the value behind "plain-env:".
    known = (pair for pair in pairs if not any(value.startswith(PLAIN_ENV) for value in pair))
    return any(was != now for was, now in known)
