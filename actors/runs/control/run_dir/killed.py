"""Brings the last status of a run without a reconciler up to date with its state file.

The records cannot do that: they may be unwritable, and runs of version 0.4.0 have none.  This
module is slow to import.
"""

from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.reports.accounts import job_accounts_at_shutdown
from cluster_reconciler.actors.reports.versions import CodeVersionComparer
from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.actors.runs.control.run_dir.results import with_job_outcome
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.state import has_unfetched_outputs
from cluster_reconciler.messages import LogicalNodeId
from cluster_reconciler.messages.accounts import JobAccount


def _read_if_usable(store: Path) -> Stored | None:
    try:
        return RunStore(store).read()
    except StoreRefused:
        return None


def with_remaining_nodes_unknown(views: tuple[NodeView, ...], store: Path) -> tuple[NodeView, ...]:
    """Change "stopped" to "unknown" for the nodes whose commands may run, by the state file.

    A run saves its unfinished nodes as "stopped" when its shutdown begins.  If the shutdown does
    not finish, their commands may still be running.  Without a state file, that holds for all.
    """
    if stored := _read_if_usable(store):
        remaining = {one.node for one in stored.attempts if one.life is None or one.life.may_run}
    else:
        remaining = {LogicalNodeId(view.node) for view in views}
    return tuple(
        replace(view, state="unknown")
        if view.state == "stopped" and view.node in remaining
        else view
        for view in views
    )


def machines_left(views: tuple[NodeView, ...], store: Path) -> tuple[str, ...]:
    """Name each machine whose removal is not recorded, given the last status of a run's nodes."""
    stored = _read_if_usable(store)
    left = {
        view.node: (view.provider, view.machine)
        for view in views
        if view.state == "unknown" or (stored is None and view.state != "stopped")
    }
    if stored is not None:
        for one in stored.attempts:
            machine_id = one.lease.lease_id if one.lease else None
            left[one.node] = stored.specs[one.spec].provider, machine_id
    return tuple(
        f"{node} at provider {provider}: {machine or 'unknown'}"
        for node, (provider, machine) in left.items()
    )


def with_stored_results(views: tuple[NodeView, ...], store: Path) -> tuple[NodeView, ...]:
    """Update the node statuses `views` with the job results in the state file `store`."""
    stored = _read_if_usable(store)
    if stored is None or not stored.shape.groups:
        return views
    now = datetime.now(UTC)
    nodes = stored.nodes_with_lives(now)
    desired = expand_shape(stored.shape)
    accounts = job_accounts_at_shutdown(nodes.values(), desired, now)
    versions = CodeVersionComparer(desired)
    resting = {attempt.node for attempt in stored.resting}

    def with_stored_result(view: NodeView) -> NodeView:
        """Return a node's status, with its result replaced by the one in the state file."""
        name = LogicalNodeId(view.node)
        node = nodes.get(name)
        if node is None:
            if desired.is_cancelled(name):
                pruned = desired.shape.pruned.get(name)
                cause = pruned.text if pruned else ""
                return with_job_outcome(
                    view, JobAccount(outcome="cancelled", cause=cause, pruned=pruned)
                )
            return _with_unknown_state(view) if view.result == "cancelled" else view
        if accounts[name].result and not has_unfetched_outputs(node):
            machine = None if name in resting else view.machine
            view = with_job_outcome(view, accounts[name])
            return replace(view, machine=machine, **versions.version_fields(node))
        if view.group in desired.provider_lists:
            view = replace(view, provider="" if name in resting else node.record.desired.provider)
        # The state file has no final result for this job.  Distrust a result in `view`, because the
        # job might have been restarted or changed since that status was saved.
        return view if view.result in {None, "skipped"} else _with_unknown_state(view)

    return tuple(map(with_stored_result, views))


def _with_unknown_state(view: NodeView) -> NodeView:
    """Return a node's status with the state "unknown", dropping its result, error and cost."""
    return replace(view, state="unknown", result=None, error=None, cost=None, pruned=None)
