"""Starts the cluster of a loaded shape file, with its providers and its swarm listener."""

import os
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, closing
from datetime import timedelta
from functools import partial
from pathlib import Path

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager.id_conflicts import start_unless_id_taken
from cluster_reconciler.actors.runs.shape_files.inherited_variables import inherited_digests
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.assembly import CLOSE_TIMEOUT, ClusterSettings
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import RunLocked
from cluster_reconciler.actors.runtime.launch import PreparedStart, prepare_start
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.state_dir import replaceable_state_dir_warning
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import ClusterShape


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


def start_standalone_cluster(
    shape: ClusterShape,
    *,
    providers: Sequence[Provider],
    retry: RetryPolicy,
    swarm: SwarmListener,
    standby: Collection[str],
    trace: Path | None,
    drain_timeout: timedelta,
    store: RunStore | None,
) -> RunningCluster:
    """Start a cluster for `up`, whose reconciler is not embedded in a user's program."""
    # It needs no gate, because the start and `apply` judge the hazards of a shape file.
    settings = ClusterSettings(retry, trace, drain_timeout, frozenset(standby))
    return start_prepared_cluster(
        prepare_start(RunningCluster, shape, providers, swarm, settings), store
    )


def start_prepared_cluster(launch: PreparedStart, store: RunStore | None) -> RunningCluster:
    """Start the prepared cluster, unless another run already uses its run id.

    The caller's `RunService` must have prepared the state file, and writes the logs.
    """
    if advice := replaceable_state_dir_warning():
        logger.warning("{}", advice)
    path = store.path if store else None
    return start_unless_id_taken(
        partial(launch.begin, store), launch.shape.run_id, launch.providers, path
    )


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


def start_cluster[Started](
    loaded: LoadedShape,
    start: Callable[..., Started],
    check: Callable[[Sequence[Provider]], None] = lambda _: None,
    folder: RunFolder | None = None,
) -> Started:
    """Create the shape file's providers and the listener for node heartbeats, and start the
    cluster.

    `start` takes the arguments of `Cluster.start`.  `check` is called with the providers
    beforehand, and may raise to cancel the start.  Raises ProviderError, SwarmListenError, and
    whatever `start` raises.

    A provider that the run in `folder` has never used only stands by for an `apply`, and cannot
    fail the start.
    """
    swarm = loaded.swarm
    unused = never_used_providers(loaded, folder)
    # Close the providers and the listener if the start fails.
    with ExitStack() as opened:
        providers = open_providers(loaded, unused, opened)
        check(providers)
        # Allow listening on a non-loopback address.  Validation has already warned the user about
        # it.
        listener = SwarmListener(
            swarm.listen, swarm.heartbeat, swarm.grace, allow_remote=True, advertise=swarm.advertise
        )
        opened.callback(listener.close, CLOSE_TIMEOUT)
        try:
            cluster = start(
                loaded.shape,
                providers=providers,
                retry=loaded.retry,
                swarm=listener,
                standby=unused,
            )
        except RunLocked as locked:
            if not loaded.name:
                raise
            raise RunLocked(f"run {loaded.name} cannot start: {locked}") from locked
        opened.pop_all()
    return cluster
