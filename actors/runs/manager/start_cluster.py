"""Starts the cluster of a loaded shape file, with its providers and its swarm listener."""

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager

from msgspec import Struct

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager.id_conflicts import refusing_taken_id
from cluster_reconciler.actors.runs.shape_files.inherited_variables import inherited_digests
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.assembly import CLOSE_TIMEOUT
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import RunLocked
from cluster_reconciler.actors.runtime.launch import PreparedStart
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.state_dir import replaceable_state_dir_warning
from cluster_reconciler.executors.support.log import logger


def state_store_for_run(loaded: LoadedShape, folder: RunFolder | None) -> RunStore | None:
    """Return the accessor for the state file in the run's folder, or None if the run has
    no folder.
    """
    if folder is None:
        return None
    record = folder.record()
    project = os.path.dirname(os.path.abspath(loaded.file)) if loaded.file else ""
    if record and record.is_command:
        project = record.directory
    return RunStore(
        folder.store,
        run=loaded.name,
        file=loaded.file,
        project=project,
        default_provider=loaded.default_provider,
        # If the run uses passes (short-lived reconcilers in Slurm jobs), save the retry delays.
        # Otherwise each new pass would retry failed nodes too early.
        keeps_pauses=loaded.has_passes,
        inherited=inherited_digests(loaded) if loaded.inherits_env else None,
    )


def start_prepared_cluster(launch: PreparedStart, store: RunStore | None) -> RunningCluster:
    """Start the prepared cluster, unless another run already uses its run id.

    The caller's `RunService` must have prepared the state file, and writes the logs.
    """
    if advice := replaceable_state_dir_warning():
        logger.warning("{}", advice)
    path = store.path if store else None
    with refusing_taken_id(launch.shape.run_id, launch.providers, path):
        return launch.begin(store)


def never_used_providers(loaded: LoadedShape, folder: RunFolder | None) -> Collection[str]:
    """Return the declared providers that no group uses, and that the run has never used."""
    record = folder.record() if folder else None
    unused = loaded.unused_providers()
    return unused.intersection(record.unused) if record else unused


def open_providers(
    loaded: LoadedShape, standby: Collection[str], opened: ExitStack
) -> list[Provider]:
    """Create the shape file's providers, and register each with `opened` to be closed.

    Raises ProviderError if one cannot be created.  But if it is in `standby`, the providers that no
    group uses, it is left out instead.
    """
    providers = []
    for name in loaded.providers:
        try:
            providers.append(opened.enter_context(closing(loaded.make_provider(name))))
        except ProviderError as error:
            if name not in standby:
                raise
            logger.info("an unused provider is left out: {}", error)
    return providers


class ClusterParts(Struct, frozen=True):
    """The open providers of a shape file, from which its cluster can be started."""

    loaded: LoadedShape
    providers: Sequence[Provider]
    standby: Collection[str]
    """The providers that only stand by for an `apply`, and so cannot fail the start."""
    opened: ExitStack
    """What must be closed if the start fails."""

    def open_listener(self) -> SwarmListener:
        """Open the listener for node heartbeats.  Raises SwarmListenError."""
        swarm = self.loaded.swarm
        # Allow listening on a non-loopback address.  Validation has already warned the user about
        # it.
        listener = SwarmListener(
            swarm.listen, swarm.heartbeat, swarm.grace, allow_remote=True, advertise=swarm.advertise
        )
        self.opened.callback(listener.close, CLOSE_TIMEOUT)
        return listener


@contextmanager
def open_cluster_parts(
    loaded: LoadedShape, folder: RunFolder | None = None
) -> Iterator[ClusterParts]:
    """Create the shape file's providers for a block that starts its cluster.  Raises ProviderError.

    If the block fails, the providers and the listener are closed.  Otherwise the cluster owns them.
    """
    standby = never_used_providers(loaded, folder)
    with ExitStack() as opened:
        providers = open_providers(loaded, standby, opened)
        try:
            yield ClusterParts(loaded, providers, standby, opened)
        except RunLocked as locked:
            if not loaded.name:
                raise
            raise RunLocked(f"run {loaded.name} cannot start: {locked}") from locked
        opened.pop_all()
