"""Starts the cluster of a loaded shape file, with its providers and its swarm listener."""

from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path

from cluster_reconciler.actors.runtime.cluster import Cluster
from cluster_reconciler.actors.service.providers import make_provider
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.executors.providers.process.open_files import OPEN_FILES


def start_cluster(
    loaded: LoadedShape, trace: Path | None, drain_timeout: timedelta, store: Path | None = None
) -> Cluster:
    """Start what the file describes.  Raises what `Cluster.start` does, and SwarmListenError."""
    OPEN_FILES.raise_limit()
    swarm = loaded.swarm
    with ExitStack() as opened:  # If the start fails, the providers are still open.
        providers = [
            opened.enter_context(closing(make_provider(name, given, loaded)))
            for name, given in loaded.providers.items()
        ]
        cluster = Cluster.start(
            loaded.shape,
            providers=providers,
            retry=loaded.retry,
            # Loading the file has already warned about a remote address.
            swarm=SwarmListener(
                swarm.listen, swarm.heartbeat, swarm.grace,
                allow_remote=True, advertise=swarm.advertise,
            ),
            trace=trace,
            drain_timeout=drain_timeout,
            store=store,
        )  # fmt: skip
        opened.pop_all()
    return cluster
