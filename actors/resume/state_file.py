"""Reads the state file of a run before its cluster does."""

from contextlib import suppress

from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused


def stored_in(folder: RunFolder) -> Stored | None:
    """Read the run's state file.  Return None if it is missing or damaged; the cluster reports the
    damage when it starts.
    """
    with suppress(StoreRefused):
        return RunStore(folder.state_file).read()
    return None
