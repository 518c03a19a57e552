"""Keeps a cluster from taking the machines of another run that has the same run id."""

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from cluster_reconciler.actors.runs.control.client.selection import id_taken_message
from cluster_reconciler.actors.runs.control.errors import ControlError
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, folders_with_id
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource
from cluster_reconciler.actors.runtime.errors import RunLocked, StartFailed
from cluster_reconciler.actors.runtime.takeover.leases import LISTING_TIMEOUT, start_call_in_thread
from cluster_reconciler.executors.operations.checked_provider import checked_listing
from cluster_reconciler.executors.provider import LeaseState, Provider
from cluster_reconciler.executors.providers.run_lock import RunHeld
from cluster_reconciler.messages import RunId

OWN_ID = "give this cluster a `run_id` or a name of its own"


@contextmanager
def refusing_taken_id(
    run_id: RunId,
    providers: Sequence[Provider],
    store: Path | None,
    own_folder: RunFolder | None = None,
) -> Iterator[None]:
    """Let the block start a cluster, unless that cluster would conflict with another run.

    Raise RunLocked if a saved run has the same `run_id` and still has machines at these providers.
    Runs at different providers may share an id, because they cannot see each other's machines.
    """
    try:
        own_folder = own_folder or _folder_of_store(store, run_id)
        # Check for conflicts only if the cluster has no run folder.  A cluster with one continues
        # that run, which was already checked for conflicts.
        if own_folder is None:
            _refuse_if_id_in_use(run_id, providers)
        try:
            yield
        except RunLocked as locked:
            raise_with_lock_holder(locked, run_id, own_folder)
            raise
    except ControlError as error:
        raise StartFailed(str(error)) from None


def raise_with_lock_holder(
    locked: RunLocked, run_id: RunId, own_folder: RunFolder | None = None
) -> None:
    """Raise a RunLocked that says which other run or process holds the run id, if one does."""
    cause = locked.__cause__
    if not isinstance(cause, RunHeld) or cause.pid is None:
        return
    for folder in folders_with_id(run_id):
        is_own = own_folder is not None and folder.path == own_folder.path
        if not is_own and folder.pid() == cause.pid:
            raise RunLocked(id_taken_message(folder, OWN_ID)) from cause
    if cause.pid != os.getpid():
        raise RunLocked(
            f"process {cause.pid} already manages this run (run id {run_id}); end that process, or "
            f"{OWN_ID}.  `ps` and `down` only see Python runs started with `serve=True`"
        ) from cause


def _folder_of_store(store: Path | None, run_id: RunId) -> RunFolder | None:
    """Return the folder of the run whose state file is `store`, if there is one."""
    if store is None:
        return None
    path = os.path.realpath(store)
    return next((f for f in folders_with_id(run_id) if os.path.realpath(f.store) == path), None)


def _refuse_if_id_in_use(run_id: RunId, providers: Sequence[Provider]) -> None:
    """Raise RunLocked if a saved run without a reconciler has this id and still has machines."""
    for folder in folders_with_id(run_id):
        if folder.pid() is None and _has_live_machines_of_run(folder, run_id, providers):
            raise RunLocked(id_taken_message(folder, OWN_ID))


def _has_live_machines_of_run(
    folder: RunFolder, run_id: RunId, providers: Sequence[Provider]
) -> bool:
    """Return whether any of the providers has a live machine of the run in this folder.

    Machines are matched by node name instead of machine id, because the saved ids may be out of
    date.
    """
    nodes = {(node.provider, node.node) for node in StoredSource(folder).last_status().nodes}
    for provider in providers:
        listing = partial(checked_listing, provider, run_id)
        who = f"provider {provider.kind}"
        if nodes and not any(kind == provider.kind for kind, _ in nodes):
            continue
        for lease in start_call_in_thread(LISTING_TIMEOUT, who, "list its machines", listing)():
            is_of_run = not nodes or (provider.kind, lease.identity.node) in nodes
            if is_of_run and lease.state is LeaseState.LIVE:
                return True
    return False
