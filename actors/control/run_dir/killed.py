"""Brings the last status of a run without a reconciler up to date with its state file.

The records cannot do that: they may be unwritable, and runs of version 0.4.0 have none.  This
module is slow to import.
"""

from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView
from cluster_reconciler.actors.control.run_dir.results import with_account
from cluster_reconciler.actors.reports.accounts import accounts_of
from cluster_reconciler.actors.reports.versions import Versions
from cluster_reconciler.actors.store.file import RunStore, StoreRefused
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.state import owes_outputs
from cluster_reconciler.messages import LogicalNodeId
from cluster_reconciler.messages.accounts import JobAccount


def as_stored(views: tuple[NodeView, ...], store: Path) -> tuple[NodeView, ...]:
    """Return `views` with the results that the next reconciler would record from `store`."""
    try:
        stored = RunStore(store).read()
    except StoreRefused:
        return views
    if stored is None or not stored.shape.groups:
        return views
    now = datetime.now(UTC)
    nodes = stored.nodes_with_lives(now)
    desired = expand_shape(stored.shape)
    accounts = accounts_of(nodes.values(), desired, now)
    versions = Versions(desired)
    resting = {attempt.node for attempt in stored.resting}

    def updated(view: NodeView) -> NodeView:
        name = LogicalNodeId(view.node)
        node = nodes.get(name)
        if node is None:
            if desired.is_cancelled(name):
                pruned = desired.shape.pruned.get(name)
                cause = pruned.text if pruned else ""
                return with_account(
                    view, JobAccount(outcome="cancelled", cause=cause, pruned=pruned)
                )
            return _unknown(view) if view.result == "cancelled" else view
        if accounts[name].result and not owes_outputs(node):
            machine = None if name in resting else view.machine
            view = with_account(view, accounts[name])
            return replace(view, machine=machine, **versions.fields(node))
        if view.group in desired.provider_lists:
            view = replace(view, provider="" if name in resting else node.record.desired.provider)
        # It may have been restarted or changed since the last status.
        return view if view.result in {None, "skipped"} else _unknown(view)

    return tuple(map(updated, views))


def _unknown(view: NodeView) -> NodeView:
    return replace(view, state="unknown", result=None, error=None, cost=None, pruned=None)
