"""Captures the results of a run's jobs before the drain, which makes the cluster forget them."""

import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.costs import view_of
from cluster_reconciler.actors.control.api.jobs import jobs_of
from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.control.run_dir.moved_outputs import with_moves
from cluster_reconciler.actors.control.run_dir.results import with_result
from cluster_reconciler.actors.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.driver.interfaces import BeforeDrain
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.life_events import lost_outputs
from cluster_reconciler.actors.reports.versions import Versions
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.decider import ExpandedShape, JobResult, ManagedNode, expand_shape
from cluster_reconciler.decider.lives.results import Result, is_current, result_of, results_of
from cluster_reconciler.decider.state import lifecycle_of, owes_outputs
from cluster_reconciler.executors import origins
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NotFetched
from cluster_reconciler.messages.lifecycle import folder_name

Nodes = Mapping[LogicalNodeId, ManagedNode]


def has_jobs(shape: ClusterShape) -> bool:
    """Return whether the shape has at least one node that is a job, or waits for rows."""
    if shape.open_groups():
        return True
    return any(g.count and g.boot.lifecycle and g.boot.lifecycle.is_job for g in shape.groups)


def has_nothing_to_run(shape: ClusterShape) -> bool:
    """Return whether the shape has job groups, but every group's count is 0."""
    lifecycles = (group.boot.lifecycle for group in shape.groups)
    is_empty = not (shape.open_groups() or any(group.count for group in shape.groups))
    return is_empty and any(lifecycle.is_job for lifecycle in lifecycles if lifecycle)


def has_results(shape: ClusterShape) -> bool:
    """Return whether the shape has jobs or outputs to report when the run ends."""
    lifecycles = (group.boot.lifecycle for group in shape.groups)
    return any(lifecycle.is_job or lifecycle.outputs for lifecycle in lifecycles if lifecycle)


def at_the_end(status: RunStatus, before: BeforeDrain | None) -> RunStatus:
    """Turn the live status of a run that is about to shut down into a first version of its results.

    Unfinished nodes are shown as `stopped`.  Jobs that have ended, but whose outputs may not have
    been fetched yet, are shown as `finishing`.  `before` is a snapshot of the nodes from before the
    shutdown, if one was taken.
    """
    views = tuple(view if view.result else view.at_rest("stopped") for view in status.nodes)
    status = replace(status, nodes=views, converged=False)
    if before is None:
        return status
    status = _with_lives(status, before.nodes, before)
    nodes = (before.nodes.get(LogicalNodeId(job.node)) for job in jobs_of(status) if not job.result)
    outdated = (node for node in nodes if node and not is_current(node, before.desired))
    return replace(
        status,
        outdated=tuple(node.record.logical_node_id for node in outdated),
        removed=tuple(_removed(before.desired, before.nodes)),
    )


def _removed(desired: ExpandedShape, nodes: Nodes) -> Iterator[NodeView]:
    """Yield the status of each task whose `matrix` row was deleted after the task had started."""
    versions = Versions(desired)
    for name in sorted(desired.removed & nodes.keys()):
        node = nodes[name]
        spec, life = node.record.desired, node.life
        if life is None or not spec.values:
            continue
        view = NodeView(
            name, spec.group_id, spec.provider, "stopped", is_job=True, values=spec.values
        )
        view = with_result(view, node, result_of(life), versions)
        is_done = life.is_done and view.result == "succeeded" and not owes_outputs(node)
        yield replace(view, state="succeeded") if is_done else replace(view, result=None)


def _with_lives(status: RunStatus, nodes: Nodes, before: BeforeDrain) -> RunStatus:
    """Bring a status that was taken before a shutdown up to date with what the jobs did during it.

    Return a copy of `status` with the results, outputs and checkpoints now found in `nodes`.  Jobs
    that `status` already shows as succeeded or failed are unchanged.
    """
    results = results_of(nodes.values(), before.desired, before.at)
    versions = Versions(before.desired)
    # After a killed drain the stored shape is empty, so take the outdated jobs from the status.
    outdated = set() if before.desired.shape.groups else set(status.outdated)

    def updated(view: NodeView) -> NodeView:
        name = LogicalNodeId(view.node)
        node = nodes.get(name)
        if view.state == view.result or node is None or (life := node.life) is None:
            return view
        result = results.get(name)
        if view.result == "cancelled":  # The shape of a killed drain no longer says so.
            result = Result(JobResult.CANCELLED, result_of(life).cause)
        if result and name not in outdated:
            return replace(with_result(view, node, result, versions), state="finishing")
        view = replace(view, checkpoint=life.saved_to or None, checkpoint_at=life.saved_at)
        view = replace(view, is_torn=life.is_torn)
        was_done = life.has_succeeded and (life.result or not lifecycle_of(node).together)
        if was_done and view.result is None:
            # It was to run again, and `up --resume` must not go on from its old results.
            return replace(view, outputs=None, origin=None, checkpoint=None, checkpoint_at=None)
        if life.fetched_to:
            return replace(view, outputs=life.fetched_to, origin=life.origin or None)
        return view

    return replace(status, nodes=tuple(map(updated, status.nodes)))


def _with_fetched_folders(status: RunStatus) -> RunStatus:
    """Look on disk for outputs that a killed reconciler fetched but did not get to record, and
    return `status` with them added.

    A folder is ignored if it is older than the node's start, or is labelled as coming from another
    run or node.
    """
    destinations = {group.group: group.outputs_to for group in status.groups}
    outdated = set(status.outdated)

    def fetched(view: NodeView) -> NodeView:
        if view.node in outdated:
            return view
        if (
            (destination := destinations.get(view.group))
            and view.started_at
            and view.state != view.result
        ):
            folder = f"{destination}/{folder_name(view.node)}"
            for origin in filter(None, map(origins.read, origins.versions_of(folder))):
                is_own = (origin.run_id, origin.node) == (status.run.run_id, view.node)
                if is_own and origin.fetched_at > view.started_at:
                    return replace(view, outputs=folder, origin=origin.ids[0])
            with suppress(OSError):
                is_new = os.stat(folder).st_ctime > view.started_at.timestamp()
                if is_new and origins.read(folder) is None:
                    return replace(view, outputs=folder, origin=None)
        return view

    return replace(status, nodes=tuple(map(fetched, status.nodes)))


def _losses(before: Nodes, last: Nodes) -> Iterator[tuple[LogicalNodeId, str]]:
    """Yield each node whose outputs could not be fetched during the run's shutdown, with the
    reason.
    """
    for name, node in last.items():
        if node.life is not None and type(fetch := node.life.fetch) is NotFetched:
            earlier = before.get(name)
            if earlier is None or earlier.life is None or earlier.life.fetch != fetch:
                yield name, fetch.reason


def _with_losses(status: RunStatus, reasons: Mapping[LogicalNodeId, str]) -> RunStatus:
    """Return `status` updated to show that the outputs of some nodes could not be fetched.
    `reasons` says why, for each node.

    Any of those nodes that had succeeded is now shown as failed.
    """
    texts: dict[str, str] = {name: lost_outputs(reason) for name, reason in reasons.items()}
    views = (
        replace(view, result="failed", error=texts[view.node])
        if view.result == "succeeded" and view.node in texts
        else view
        for view in status.nodes
    )
    unfetched = (*status.unfetched, *(f"{name}: {text}" for name, text in texts.items()))
    return replace(status, nodes=tuple(views), unfetched=tuple(dict.fromkeys(unfetched)))


class RunResults:
    """Holds a run's job results while it shuts down, because the cluster forgets the nodes that it
    removes.
    """

    def __init__(self) -> None:
        self.status: RunStatus | None = None
        """The run's results as known so far.  It is None until the shutdown begins, and for a run
        that has nothing to report.
        """
        self._stored: BeforeDrain | None = None
        """The shape and node states from the run's state file.  It is set only if this reconciler
        was started just to shut the run down.
        """
        self._resting: set[str] = set()

    def recover(self, folder: RunFolder) -> RunStatus | None:
        """Rebuild the results of a run whose reconciler was killed, from the run's folder."""
        saved_results = StoredSource(folder).results()
        status = StoredSource(folder).last_status()
        stored = stored_in(folder)
        now = datetime.now(UTC)
        spend = view_of(stored.spend(now)) if stored else None
        if not (jobs_of(status) or any(group.outputs_to for group in status.groups) or spend):
            return None
        status = replace(status, run=replace(status.run, spend=spend))
        if stored is not None:
            began = status.at if stored.draining else now
            nodes = stored.nodes_with_lives(now)
            self._stored = BeforeDrain(expand_shape(stored.shape), nodes, began)
        if stored is None or stored.draining or not stored.shape.groups:
            status = _with_fetched_folders(status if saved_results else at_the_end(status, None))
            return _with_losses(status, stored.lost_outputs if stored else {})
        resting = {attempt.node for attempt in stored.resting}
        views = (
            view
            if view.result in {"skipped", "cancelled"} or view.node in resting
            else replace(view, result=None)
            for view in status.nodes
        )
        return at_the_end(replace(status, nodes=tuple(views)), self._stored)

    def begin(self, status: RunStatus | None) -> None:
        """Save the run's status at the start of its shutdown, as the basis of the final results.

        Also remember which jobs already have their final result at this point.
        """
        self.status = status
        self._resting = {n.node for n in status.nodes if n.state == n.result} if status else set()

    def is_noise(self, event: ClusterEvent) -> bool:
        """Return whether to hide this event because it only reports the cleanup of a finished job.

        The user could mistake that event for the job being interrupted.
        """
        return event.kind is EventKind.REAPED and event.node in self._resting

    def settle(self, left: Collection[str], last: Nodes, before: BeforeDrain | None) -> None:
        """Finalize the job results after the run has shut down.

        `left` names the nodes whose machines remain, and `last` has the final state of all nodes.
        `before` is the cluster's state when the shutdown began, or None if it had crashed by then.
        """
        if (status := self.status) is None:
            return
        if before := self._stored or before:
            status = _with_lives(status, last, before)
            status = _with_losses(status, dict(_losses(before.nodes, last)))
            if removed := tuple(_removed(before.desired, {**before.nodes, **last})):
                # The drain may have fetched the outputs of removed nodes.
                status = replace(status, removed=removed)
        gangs = {group.group for group in status.groups if group.together}
        fetching = {group.group for group in status.groups if group.outputs_to}

        def settled(view: NodeView) -> NodeView:
            if node := last.get(LogicalNodeId(view.node)):
                is_owed = owes_outputs(node)
            else:
                is_owed = view.node in left and view.group in fetching and not view.outputs
            return replace(view, state=view.result) if view.result and not is_owed else view

        status = with_moves(replace(status, nodes=tuple(map(settled, status.nodes))))
        jobs = jobs_of(status)
        causes = (
            job.error if job.group in gangs else f"{job.node}: {job.error}"
            for job in jobs
            if job.result == "failed"
        )
        self.status = replace(
            status,
            finished=status.finished or (bool(jobs) and all(j.state == j.result for j in jobs)),
            failure=status.failure or next(causes, None),
        )
