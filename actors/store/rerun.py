"""Writes the initial state file for `up --failed`, which continues the jobs of an ended run."""

from collections.abc import Mapping
from datetime import datetime, timedelta

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.store.file import Stored, StoredAttempt, shared_part
from cluster_reconciler.decider import Ending, ExpandedShape, JobResult, Life, expand_shape
from cluster_reconciler.decider.life import Version
from cluster_reconciler.messages import (
    ClusterShape,
    EndCause,
    Fetched,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeAttemptId,
)
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.pools import is_pool


class EarlierJob(Struct, frozen=True):
    """The result and files that a job left when its run ended."""

    attempt: int
    is_done: bool
    """Whether the job has succeeded and need not run again.  If not, it is rerun with its earlier
    output files restored.
    """
    duration: timedelta | None
    outputs: str
    origin: str = ""
    version: Version = Version()
    saved_to: str = ""
    """The folder with the job's downloaded checkpoints, or empty.  If it is set, a rerun resumes
    from this folder instead of from the job's outputs.
    """
    saved_at: datetime | None = None
    values: Row = {}
    cost: float | None = None


def continued(
    shape: ClusterShape, jobs: Mapping[str, EarlierJob], at: datetime, spent: float = 0.0
) -> Stored:
    """Build the initial state for a new run that picks up where an ended run left off.

    `jobs` says how each job of the old run ended, and `spent` is what that run cost.  A job is
    carried over only if `shape` has a job with the same name and `matrix` values.  Attempt numbers
    continue from the old run's, so that its logs are not overwritten.
    """
    desired = expand_shape(shape)
    keys = {name: key for key, name in enumerate(desired.lives, 1)}
    specs: dict[int, LogicalNodeSpec] = {}
    resting: list[StoredAttempt] = []
    for node_id, spec in (desired.nodes | _removed(desired)).items():
        job = None if is_pool(spec) else jobs.get(node_id)
        lifecycle = spec.boot.lifecycle
        if job is None or job.values != spec.values or lifecycle is None or not lifecycle.is_job:
            continue
        life = Life(1, fetch=Fetched(), fetched_to=job.outputs, origin=job.origin)
        if job.is_done:
            end = Ending(EndCause.EXIT, at, "", 0, job.duration, JobResult.SUCCEEDED)
            size = desired.lives[spec.group_id].count
            life = replace(
                life, end=end, size=size, result=JobResult.SUCCEEDED, version=job.version
            )
        elif job.saved_to:
            life = replace(life, saved_to=job.saved_to, saved_at=job.saved_at)
        elif not job.outputs:
            continue
        key, attempt = keys[spec.group_id], NodeAttemptId(job.attempt)
        specs[key] = shared_part(spec)
        entry = StoredAttempt(node_id, attempt, key, ending=True, life=life, values=spec.values)
        resting.append(replace(entry, cost=job.cost) if job.is_done else entry)
    following = max((job.attempt for job in jobs.values()), default=0) + 1
    return Stored(desired.shape, following, specs=specs, resting=tuple(resting), spent=spent)


def _removed(desired: ExpandedShape) -> dict[LogicalNodeId, LogicalNodeSpec]:
    """Return a node spec for each task whose row the user has removed from its group's `matrix`."""
    shape = desired.shape
    whole = (replace(desired.lives[name], matrix=rows) for name, rows in shape.rows.items())
    specs = (spec for group in whole for spec in shape.specs_of(group))
    return {spec.logical_node_id: spec for spec in specs if spec.logical_node_id in desired.removed}
