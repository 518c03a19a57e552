"""Writes a first stored file in which some jobs have succeeded, so that only the others run."""

from collections.abc import Mapping
from datetime import datetime, timedelta

from cluster_reconciler.actors.store.file import Stored, StoredAttempt, spec_for
from cluster_reconciler.decider import Ending, JobResult, Life, expand_shape
from cluster_reconciler.messages import (
    ClusterShape,
    EndCause,
    Fetched,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeAttemptId,
)


def with_successes(
    shape: ClusterShape,
    durations: Mapping[str, timedelta | None],
    outputs: Mapping[str, str],
    at: datetime,
) -> Stored:
    """The keys of `durations` have succeeded.  Names that are no jobs of the shape are ignored.
    `outputs` are the folders that they have filled."""
    desired = expand_shape(shape)
    keys = {name: key for key, name in enumerate(desired.lives, 1)}
    specs: dict[int, LogicalNodeSpec] = {}
    resting: list[StoredAttempt] = []
    for node_id, spec in desired.nodes.items():
        lifecycle = spec.boot.lifecycle
        if node_id not in durations or lifecycle is None or not lifecycle.is_job:
            continue
        end = Ending(EndCause.EXIT, at, "", 0, durations[node_id], JobResult.SUCCEEDED)
        size = desired.lives[spec.group_id].count
        life = Life(
            1,
            end=end,
            size=size,
            result=JobResult.SUCCEEDED,
            fetch=Fetched(),
            fetched_to=outputs.get(node_id, ""),
        )
        key, attempt = keys[spec.group_id], NodeAttemptId(len(resting) + 1)
        specs[key] = spec_for(LogicalNodeId(""), spec)
        resting.append(StoredAttempt(node_id, attempt, key, ending=True, life=life))
    return Stored(desired.shape, len(resting) + 1, specs=specs, resting=tuple(resting))
