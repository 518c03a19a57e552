"""Finds the successes that `up --failed` can reuse from runs before the last one.

A plain `up` starts all jobs again, even if the previous run did some of them.  If the user ends
that start as a mistake, each earlier success stays valid unless the job has produced something new.

A plain `up` after a fully successful run counts as intended, because the data may have changed.  So
does any `up` of a shape without a `matrix`, for which released versions continue only the last run.
"""

from collections.abc import Iterable, Sequence
from graphlib import TopologicalSorter
from itertools import pairwise

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.jobs import jobs_of
from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.moved_outputs import (
    current_outputs_folder,
    original_outputs_folder,
)
from cluster_reconciler.actors.reports.versions import command_digest
from cluster_reconciler.actors.runtime.snapshots import has_snapshots, left_out_of
from cluster_reconciler.executors import code
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers import started_files
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.matrix import Row, identity_of
from cluster_reconciler.messages.spec_changes import COPY

_Task = str | tuple[str, frozenset[tuple[str, str]]]
"""A key that identifies a job across runs.  It is the node name or, for a `matrix` task, the group
and parameter values, because such a task's name can change.
"""


def with_spared(
    runs: Sequence[RunFolder], results: RunStatus, shape: ClusterShape
) -> tuple[RunStatus, dict[str, RunFolder]]:
    """Extend the latest run's `results` with jobs that succeeded in older runs, so that `up
    --failed` does not repeat them.

    `runs` has the folders of all these runs, latest first.  Return the extended results, and a dict
    that says which run each added job came from.

    An added job replaces any entry in `results` that has the same node name or the same `matrix`
    values.
    """
    taken: set[_Task] = set()
    sources: dict[str, RunFolder] = {}
    later = results
    is_sweep = any(group.matrix for group in shape.groups)
    for run, before in pairwise(runs if is_sweep else ()):
        if run.is_continuation() or (earlier := before.results()) is None:
            break
        successes = [job for job in jobs_of(earlier) if job.state == "succeeded"]
        if {*map(_task, jobs_of(later))} <= {*map(_task, successes)}:
            break
        taken |= _claims(
            job
            for job in (*later.nodes, *later.removed)
            if job.result in {"succeeded", "failed"} or job.outputs or job.checkpoint
        )
        kept = _same_work(earlier, shape, taken)
        claimed = _claims(kept)
        nodes, removed = (
            tuple(job for job in some if claimed.isdisjoint(_claims([job])))
            for some in (results.nodes, results.removed)
        )
        results, later = replace(results, nodes=(*nodes, *kept), removed=removed), earlier
        sources |= {job.node: before for job in kept}
    return results, sources


def _same_work(earlier: RunStatus, shape: ClusterShape, taken: set[_Task]) -> list[NodeView]:
    """Return the jobs that succeeded in the run `earlier` and need not be repeated for `shape`.

    A job qualifies if all of these hold:

    - Its code and command are unchanged, and its downloaded outputs have not moved.
    - The jobs that it waits for, or must run together with, qualify too.
    - Its group has a `matrix`, or the same `count` as before.
    - No more recent run has superseded it.  `taken` lists the superseded jobs.
    """
    groups = {group.group_id: group for group in shape.groups}
    reusable: list[NodeView] = []
    whole: set[str] = set()
    for name in TopologicalSorter(
        {name: group.after for name, group in groups.items()}
    ).static_order():
        group, jobs = groups[name], [job for job in jobs_of(earlier) if job.group == name]
        wanted = {_task_of(node, name, row) for node, row in shape.tasks_of(group).items()}
        is_alike = wanted == {*map(_task, jobs)}
        if not (whole.issuperset(group.after) and (is_alike or group.matrix)):
            continue
        version = _version(group, shape)
        same = [
            job
            for job in jobs
            if job.state == "succeeded" and (job.code, job.command_digest) == version
            if taken.isdisjoint(_claims([job]))
            and (current_outputs_folder(job) or "") == original_outputs_folder(job)
        ]
        if is_alike and same == jobs:
            whole.add(name)
        if name in whole or not (group.boot.lifecycle and group.boot.lifecycle.together):
            reusable += (job for job in same if _task(job) in wanted)
    return reusable


def _version(group: RunNodeGroupSpec, shape: ClusterShape) -> tuple[str | None, str] | None:
    """Return hashes of the group's source code and of its command, or None if the code cannot be
    hashed.

    A group with a `workdir` gives None, because edits to that folder are not tracked.
    """
    if group.shape.options.get("workdir"):
        return None
    fingerprint = None
    if has_snapshots(group):
        started_files.recall()
        try:
            fingerprint = code.fingerprint(group.shape.options[COPY], left_out_of(group, shape))
        except ProviderError:  # The start reports that.
            return None
    return fingerprint, command_digest(group.boot, group.shape.image)


def _claims(jobs: Iterable[NodeView]) -> set[_Task]:
    return {key for job in jobs for key in (job.node, _task(job))}


def _task(job: NodeView) -> _Task:
    return _task_of(job.node, job.group, job.values)


def _task_of(node: str, group: str, values: Row) -> _Task:
    return (group, identity_of(values)) if values else node
