"""Starts the cluster of a loaded shape file, with its providers and its swarm listener."""

# ruff: noqa: PLC0415  # a file pays only for the imports of its own kinds

from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path

from cluster_reconciler.actors.cli.files.kinds import ProviderEntry
from cluster_reconciler.actors.cli.files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.cluster import Cluster
from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.extras import require
from cluster_reconciler.executors.providers.process import Containment, ProcessProvider
from cluster_reconciler.executors.providers.process.open_files import OPEN_FILES
from cluster_reconciler.executors.providers.state_dir import default_state_dir


def start_cluster(loaded: LoadedShape, trace: Path | None, drain_timeout: timedelta) -> Cluster:
    """Start what the file describes.  Raises what `Cluster.start` does, and SwarmListenError."""
    OPEN_FILES.raise_limit()
    swarm = loaded.swarm
    with ExitStack() as opened:  # If the start fails, the providers are still open.
        providers = [
            opened.enter_context(closing(_provider(name, given, loaded)))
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
        )  # fmt: skip
        opened.pop_all()
    return cluster


def _provider(name: str, entry: ProviderEntry, loaded: LoadedShape) -> Provider:
    if entry.kind == "process":
        return _process_provider(name, entry, loaded.name)
    try:
        if entry.kind == "ssh":
            require("ssh")
            from cluster_reconciler.executors.providers.remote import SshProvider

            return SshProvider(kind=name, run_name=loaded.name, **entry.given())
        if entry.kind == "docker":
            require("docker")
            from cluster_reconciler.executors.providers.docker import DockerProvider

            return DockerProvider(kind=name, run_name=loaded.name, **entry.given())
        from cluster_reconciler.actors.cli.up.plug_ins import plug_in

        return plug_in(name, entry, loaded)
    except (ProviderError, ValueError) as error:
        raise ProviderError(f"providers.{name}: {error}") from None


def _process_provider(name: str, given: ProviderEntry, run_name: str) -> ProcessProvider:
    folder = Path(given.state_dir) if given.state_dir else None
    if folder is None and name != "process":
        # Two providers in one directory would both manage all machines in it.
        folder = default_state_dir() / "providers" / name
    containment = Containment(given.containment) if given.containment else None
    return ProcessProvider(
        folder, kind=name, containment=containment, run_name=run_name, address=given.address
    )
