"""Captures the results of a run's jobs before the drain, which makes the cluster forget them."""

import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime

from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import BeforeDrain
from cluster_reconciler.actors.reports.accounts import (
    job_accounts_at_shutdown,
    summarize_job_outcome,
    without_earlier_success,
)
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.life_events import lost_outputs_text
from cluster_reconciler.actors.reports.versions import CodeVersionComparer
from cluster_reconciler.actors.runs.control.api.costs import spend_view
from cluster_reconciler.actors.runs.control.api.jobs import job_nodes
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.killed import with_stored_results
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import with_moved_outputs
from cluster_reconciler.actors.runs.control.run_dir.results import (
    Accounts,
    task_key_of,
    with_job_outcome,
    with_job_outcomes,
)
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.decider import ManagedNode, expand_shape
from cluster_reconciler.decider.lives.results import are_results_still_valid
from cluster_reconciler.decider.state import has_unfetched_outputs
from cluster_reconciler.executors import origins
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NotFetched
from cluster_reconciler.messages.lifecycle import output_folder_name

Nodes = Mapping[LogicalNodeId, ManagedNode]


def has_jobs(shape: ClusterShape) -> bool:
    """Return whether the shape has a task, or an open matrix that may get tasks later."""
    return bool(shape.open_groups()) or any(group.count for group in shape.job_groups())


def has_nothing_to_run(shape: ClusterShape) -> bool:
    """Return whether the shape has job groups, but every group's count is 0."""
    is_empty = not (shape.open_groups() or any(group.count for group in shape.groups))
    return is_empty and any(shape.job_groups())


def has_jobs_or_outputs(shape: ClusterShape) -> bool:
    """Return whether the shape has jobs or outputs to report when the run ends."""
    lifecycles = (group.boot.lifecycle for group in shape.groups)
    return any(lifecycle.is_job or lifecycle.outputs for lifecycle in lifecycles if lifecycle)


def preliminary_results(status: RunStatus, before: BeforeDrain | None) -> RunStatus:
    """Turn the live status of a run that is about to shut down into a first version of its results.

    Unfinished nodes are shown as `stopped`.  Jobs that have ended, but whose outputs may not have
    been fetched yet, are shown as `finishing`.  `before` is a snapshot of the nodes from before the
    shutdown, if one was taken.
    """
    views = tuple(
        view if view.result else view.without_live_state("stopped") for view in status.nodes
    )
    groups = tuple(group.without_live_state() for group in status.groups)
    status = replace(status, nodes=views, groups=groups, converged=False)
    if before is None:
        return status
    unfinished = (LogicalNodeId(job.node) for job in job_nodes(status) if not job.result)
    begun = filter(before.nodes.__contains__, unfinished)
    outdated = tuple(
        name for name in begun if not are_results_still_valid(before.nodes[name], before.desired)
    )
    status = replace(status, outdated=outdated, removed=tuple(_removed_tasks(before)))
    return _with_latest_outcomes(status, before.nodes, before)


def final_results(
    status: RunStatus,
    before: BeforeDrain | None,
    last: Nodes,
    left: Collection[str],
    recorded: Accounts,
) -> RunStatus:
    """Complete the results from `preliminary_results` after the cluster's shutdown.

    Args:
        before: the cluster when its shutdown began, or None if it had crashed by then.
        last: the final state of all nodes.
        left: the nodes whose machines remain.
        recorded: the accounts in the jobs' records, which have the last word.
    """
    if before:
        status = _with_latest_outcomes(status, last, before)
        status = _with_failed_fetches(status, dict(_failed_fetches(before.nodes, last)))
    fetching = {group.group for group in status.groups if group.outputs_to}

    def with_final_state(view: NodeView) -> NodeView:
        """Show an ended job's result as its state, unless its outputs are still to be fetched."""
        if view.result is None or task_key_of(view) in recorded:
            return view
        if node := last.get(LogicalNodeId(view.node)):
            is_owed = has_unfetched_outputs(node)
        else:
            is_owed = view.node in left and view.group in fetching and not view.outputs
        return view if is_owed else replace(view, state=view.result)

    status = replace(
        status,
        nodes=tuple(map(with_final_state, status.nodes)),
        removed=tuple(map(with_final_state, status.removed)),
    )
    return with_moved_outputs(with_job_outcomes(status, recorded))


def _removed_tasks(before: BeforeDrain) -> Iterator[NodeView]:
    """Yield each task whose `matrix` row was deleted after the task had started."""
    for name in sorted(before.desired.removed & before.nodes.keys()):
        spec = before.nodes[name].record.desired
        if before.nodes[name].life and spec.values:
            yield NodeView(
                name, spec.group_id, spec.provider, "stopped", is_job=True, values=spec.values
            )


def _with_latest_outcomes(status: RunStatus, nodes: Nodes, before: BeforeDrain) -> RunStatus:
    """Update the unfinished nodes in `status` with their latest outcome from `nodes`.

    Services have no records, and a job's record gets its result only once its outputs are fetched.
    """
    accounts = job_accounts_at_shutdown(nodes.values(), before.desired, before.at)
    versions = CodeVersionComparer(before.desired)
    outdated = set(status.outdated)

    def update_view(view: NodeView) -> NodeView:
        """Return an unfinished node's status, updated with the outcome known at shutdown."""
        name = LogicalNodeId(view.node)
        if name not in nodes or view.state == view.result:
            return view
        # `outdated` lists the jobs whose settings were edited after they started.  We use this
        # saved list because the shape to compare with is lost after an interrupted shutdown.
        if name in outdated:
            # A try with outdated settings does not count, so show the job as having no result.
            view = replace(view, has_old_code=False, has_old_command=False)
            return with_job_outcome(
                view, summarize_job_outcome(without_earlier_success(nodes[name]), None)
            )
        if accounts[name].result is None or view.result == "cancelled":
            return with_job_outcome(view, replace(accounts[name], outcome="started"))
        view = with_job_outcome(view, accounts[name])
        return replace(view, state="finishing", **versions.version_fields(nodes[name]))

    return replace(
        status,
        nodes=tuple(map(update_view, status.nodes)),
        removed=tuple(map(update_view, status.removed)),
    )


def _with_fetched_folders(status: RunStatus) -> RunStatus:
    """Look on disk for outputs that a killed reconciler fetched but did not get to record, and
    return `status` with them added.

    A folder is ignored if it is older than the node's start, or is labelled as coming from another
    run or node.
    """
    destinations = {group.group: group.outputs_to for group in status.groups}
    outdated = set(status.outdated)

    def with_found_outputs(view: NodeView) -> NodeView:
        """Return the node's status with the folder of its fetched outputs, if one is on disk."""
        if view.node in outdated:
            return view
        if (
            (destination := destinations.get(view.group))
            and view.started_at
            and view.state != view.result
        ):
            folder = f"{destination}/{output_folder_name(view.node)}"
            for origin in filter(None, map(origins.read, origins.output_folder_versions(folder))):
                is_own = (origin.run_id, origin.node) == (status.run.run_id, view.node)
                if is_own and origin.fetched_at > view.started_at:
                    return replace(view, outputs=folder, origin=origin.ids[0])
            with suppress(OSError):
                is_new = os.stat(folder).st_ctime > view.started_at.timestamp()
                if is_new and origins.read(folder) is None:
                    return replace(view, outputs=folder, origin=None)
        return view

    return replace(status, nodes=tuple(map(with_found_outputs, status.nodes)))


def _failed_fetches(before: Nodes, last: Nodes) -> Iterator[tuple[LogicalNodeId, str]]:
    """Yield each node whose outputs could not be fetched during the run's shutdown, with the
    reason.
    """
    for name, node in last.items():
        if node.life is not None and type(fetch := node.life.fetch) is NotFetched:
            earlier = before.get(name)
            if earlier is None or earlier.life is None or earlier.life.fetch != fetch:
                yield name, fetch.reason


def _with_failed_fetches(status: RunStatus, reasons: Mapping[LogicalNodeId, str]) -> RunStatus:
    """Return `status` updated to show that the outputs of some nodes could not be fetched.
    `reasons` says why, for each node.

    Any of those nodes that had succeeded is now shown as failed.
    """
    texts: dict[str, str] = {name: lost_outputs_text(reason) for name, reason in reasons.items()}
    views = (
        replace(view, result="failed", error=texts[view.node])
        if view.result == "succeeded" and view.node in texts
        else view
        for view in status.nodes
    )
    unfetched = (*status.unfetched, *(f"{name}: {text}" for name, text in texts.items()))
    return replace(status, nodes=tuple(views), unfetched=tuple(dict.fromkeys(unfetched)))


def recover_results(folder: RunFolder) -> RunStatus | None:
    """Rebuild the job results of a run whose reconciler was killed, from its saved files.

    The results are preliminary until the run has shut down.  Return None if the run has no jobs,
    outputs or spend.
    """
    status = StoredSource(folder).last_status()
    stored = read_stored_state(folder)
    now = datetime.now(UTC)
    spend = spend_view(stored.spend(now)) if stored else None
    if not (job_nodes(status) or any(group.outputs_to for group in status.groups) or spend):
        return None
    status = replace(status, run=replace(status.run, spend=spend))
    if stored is None or stored.draining or not stored.shape.groups:
        status = _with_fetched_folders(preliminary_results(status, None))
        return _with_failed_fetches(status, stored.lost_outputs if stored else {})
    status = replace(status, nodes=with_stored_results(status.nodes, folder.state_file))
    before = BeforeDrain(expand_shape(stored.shape), stored.nodes_with_lives(now), now)
    return preliminary_results(status, before)


class RunResults:
    """Holds a run's job results while it shuts down, because the cluster forgets the nodes that it
    removes.
    """

    def __init__(self) -> None:
        self.status: RunStatus | None = None
        """The run's results as known so far.  It is None until the shutdown begins, and for a run
        that has nothing to report.
        """
        self._resting: set[str] = set()

    def remember_status(self, status: RunStatus | None) -> None:
        """Save the run's status at the start of its shutdown, as the basis of the final results.

        Also remember which jobs already have their final result, or were removed from a `matrix`.
        """
        self.status = status
        self._resting = {n.node for n in status.nodes if n.state == n.result} if status else set()
        self._resting.update(task.node for task in (status.removed if status else ()))

    def is_finished_job_cleanup(self, event: ClusterEvent) -> bool:
        """Return whether to hide this event because it only reports the cleanup of a finished job.

        The user could mistake that event for the job being interrupted.
        """
        return event.kind is EventKind.REAPED and event.node in self._resting
