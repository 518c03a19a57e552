"""The kinds of providers, and the keys that each of them has.  Runs no code of a plug-in."""

import re
from datetime import timedelta
from typing import Any

from msgspec import Struct

from cluster_reconciler.messages import ProviderKind

ENTRY_POINTS = "cluster_reconciler.providers"
IMPORT_PATH = re.compile(r"\w+(\.\w+)*:\w+(\.\w+)*")

DOCKER_OPTIONS = ("gpus", "memory", "cpus", "network", "shm_size", "user", "ports")
OPTIONS = (*DOCKER_OPTIONS, "copy")
"""Short forms of a group that become entries of `shape.options`."""
MACHINE_KEYS = ("image", "mounts", *OPTIONS)
"""Keys of a group.  In a provider's table they are the defaults of its groups."""

LOGIN_KEYS = ("copy", "python", "ssh_config", "state_dir", "lost_after")
"""The keys of every kind whose machines are logged in to."""
KEYS = {
    "process": ("state_dir", "containment", "address"),
    "ssh": ("hosts", "slots", *LOGIN_KEYS),
    "docker": ("image", "mounts", *DOCKER_OPTIONS, "host", "address", "lost_after"),
}
"""The built-in kinds."""


class ProviderEntry(Struct, frozen=True):
    """`[providers.NAME]`: a provider of this name."""

    kind: ProviderKind | None = None
    """None: the name is the kind.  For all other keys, None is the provider's own default."""
    state_dir: str | None = None
    """A path on the machine of the nodes."""
    containment: str | None = None
    address: str | None = None
    hosts: tuple[str, ...] | None = None
    slots: int | None = None
    copy: str | None = None
    python: str | None = None
    ssh_config: str | None = None
    lost_after: timedelta | None = None
    image: str | None = None
    mounts: tuple[str, ...] | None = None
    gpus: str | None = None
    memory: str | None = None
    cpus: float | None = None
    network: str | None = None
    ports: tuple[str, ...] | None = None
    shm_size: str | None = None
    user: str | None = None
    host: str | None = None
    arguments: dict[str, Any] = {}
    """No key of a file: the other keys of a plug-in, with references in place of secrets."""

    def given(self) -> dict[str, Any]:
        """The keys of its kind that are set."""
        values = {key: getattr(self, key) for key in keys_of(self.kind)}
        return {key: value for key, value in values.items() if value not in (None, "")}


def keys_of(kind: str | None) -> tuple[str, ...]:
    """The keys that are checked for this kind."""
    return KEYS.get(kind or "", LOGIN_KEYS)


def for_kind(key: str) -> str | None:
    """Say which built-in kinds have this key, if any."""
    owners = " or ".join(kind for kind, keys in KEYS.items() if key in keys)
    return f"this key is for kind {owners}" if owners else None


def installed() -> dict[str, str]:
    """The kinds that installed packages offer, each with its `module:name`."""
    from importlib.metadata import entry_points  # noqa: PLC0415  # slow

    found = entry_points(group=ENTRY_POINTS)
    return {each.name: each.value.partition("[")[0].replace(" ", "") for each in found}
