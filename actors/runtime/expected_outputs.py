"""Tells a fetch which outputs a job must have written, and what its earlier machines have."""

from contextlib import suppress

from msgspec import UNSET

from cluster_reconciler.decider import Life
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.named_inputs import content_of
from cluster_reconciler.executors.node.globs import covers
from cluster_reconciler.messages import Lifecycle
from cluster_reconciler.messages.addresses import natural_order


def demand_of(node: str, job: Lifecycle, life: Life) -> origins.Demand:
    """Return what the fetch after this life must look for."""
    # In a gang, it is normal that only the first member writes.
    is_follower = job.together and natural_order(node)[1] > 0
    if is_follower or not job.is_job:
        return origins.Demand(())
    return origins.Demand(job.required_outputs, _carried_files(job, life), job.requires_written)


def _carried_files(job: Lifecycle, life: Life) -> frozenset[str]:
    """Return the files from which the job has continued, as far as its tries have written them."""
    if not life.resumes:
        return frozenset()
    with suppress(OSError):
        folder = origins.find(life.resumes, life.origin) if life.origin else life.resumes
        if folder is None:
            return frozenset()
        origin = origins.read(folder)
        globs = {*job.outputs} - {*job.required_outputs}
        if origin is None or origin.written is UNSET:
            globs.update(job.checkpoints)  # It is a copy of those, or an older release's fetch.
        else:
            globs.update(origin.written)
        files = (path for path, entry in content_of(folder) if not entry.is_dir())
        return frozenset(path for path in files if any(covers(glob, path) for glob in globs))
    return frozenset()
