"""Starts the cluster of a loaded shape file, with its providers and its swarm listener."""

# ruff: noqa: PLC0415  # a file pays only for the imports of its own kinds

from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path
from typing import Any

from cluster_reconciler.actors.shapes.kinds import ProviderEntry
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.service.run_identity import state_dir_of
from cluster_reconciler.actors.runtime.cluster import Cluster
from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.extras import require
from cluster_reconciler.executors.providers.process import Containment, ProcessProvider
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


def make_provider(name: str, entry: ProviderEntry, loaded: LoadedShape) -> Provider:
    """Raises ProviderError."""
    unattended = loaded.unattended or timedelta(0)
    common: dict[str, Any] = {"kind": name, "run_name": loaded.name, "unattended": unattended}
    if entry.kind == "process":
        containment = Containment(entry.containment) if entry.containment else None
        folder = state_dir_of(name, entry)
        return ProcessProvider(folder, containment=containment, address=entry.address, **common)
    try:
        if entry.kind == "ssh":
            require("ssh")
            from cluster_reconciler.executors.providers.remote import SshProvider

            return SshProvider(**common, **entry.given())
        if entry.kind == "docker":
            require("docker")
            from cluster_reconciler.executors.providers.docker import DockerProvider

            return DockerProvider(**common, **entry.given())
        from cluster_reconciler.actors.service.plug_ins import plug_in

        return plug_in(name, entry, loaded)
    except (ProviderError, ValueError) as error:
        raise ProviderError(f"providers.{name}: {error}") from None
