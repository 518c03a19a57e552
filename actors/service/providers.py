"""Makes the providers of a shape file, and tells where their machines are."""

# ruff: noqa: PLC0415  # a file pays only for the imports of its own kinds

import os
from datetime import timedelta
from typing import Any

from cluster_reconciler.actors.shapes.kinds import ProviderEntry
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.extras import require
from cluster_reconciler.executors.providers.process import Containment, ProcessProvider
from cluster_reconciler.executors.providers.state_dir import default_state_dir

ENGINE_VARIABLES = (
    "DOCKER_HOST", "DOCKER_CONTEXT", "DOCKER_CONFIG", "DOCKER_CERT_PATH", "DOCKER_TLS_VERIFY",
)  # fmt: skip


def state_dir_of(name: str, entry: ProviderEntry) -> str:
    """Of a process provider.  Two in one directory would both manage all machines in it."""
    own = () if name == "process" else ("providers", name)
    return entry.state_dir or str(default_state_dir().joinpath(*own))


def place_of(name: str, entry: ProviderEntry) -> str:
    """Providers of the same place see the same machines as theirs."""
    return os.path.realpath(state_dir_of(name, entry)) if entry.kind == "process" else name


def places_of(loaded: LoadedShape) -> tuple[str, ...]:
    """See `Record.places`."""
    return tuple(sorted(place_of(*each) for each in loaded.providers.items()))


def engine_variables() -> dict[str, str]:
    """See `Record.environment`."""
    return {name: os.environ[name] for name in ENGINE_VARIABLES if name in os.environ}


def use_engine(variables: dict[str, str]) -> None:
    """Another terminal may name another engine, where none of the run's containers is."""
    for name in ENGINE_VARIABLES:
        os.environ.pop(name, None)
    os.environ.update(variables)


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
