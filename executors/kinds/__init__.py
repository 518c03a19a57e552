"""The kinds of providers that a shape file can name.

A built-in kind is a module with a `Kind` called `KIND`, and a line in `BUILT_IN`.  The module is
imported when a file needs it, and imports its provider only in `make`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from cluster_reconciler.executors.kinds.key import Key
from cluster_reconciler.executors.kinds.kind import Kind
from cluster_reconciler.messages import ProviderKind

BUILT_IN = {
    "process": "cluster_reconciler.executors.kinds.process",
    "ssh": "cluster_reconciler.executors.kinds.ssh",
    "docker": "cluster_reconciler.executors.kinds.docker",
    "slurm": "cluster_reconciler.executors.kinds.slurm",
    "kubernetes": "cluster_reconciler.executors.kinds.kubernetes",
    "vast": "cluster_reconciler.executors.kinds.vast",
    "ec2": "cluster_reconciler.executors.kinds.ec2",
}

ONCE_FREE = BUILT_IN.keys() - {"process", "ssh", "docker"}
"""The built-in kinds whose names a plug-in could have in an earlier release."""
PLUG_IN = "plug-in:"
"""The prefix that selects an installed plug-in over the built-in kind of the same name.

It appears only in stored runs, never in shape files.
"""

DEFAULT = ProviderKind("process")
"""The provider of a group that names none."""
EXAMPLE = "ssh"
"""The kind of provider that error messages give as an example."""

if TYPE_CHECKING:
    from cluster_reconciler.executors.kinds import (
        docker,
        ec2,
        kubernetes,
        process,
        slurm,
        ssh,
        vast,
    )

    class KindKeys(
        docker.GroupKeys,
        process.GroupKeys,
        slurm.GroupKeys,
        ssh.GroupKeys,
        kubernetes.GroupKeys,
        vast.GroupKeys,
        ec2.GroupKeys,
    ):
        """The kinds' own group keys, for type checkers to accept in `Group(...)`."""


def kind_of(name: str) -> Kind:
    """Return the built-in kind of this name, or else the one that stands for all plug-ins."""
    kind: Kind = import_module(BUILT_IN.get(name, f"{__name__}.plug_in")).KIND
    return kind


def built_in() -> dict[str, Kind]:
    """Return all built-in kinds by name."""
    return {name: kind_of(name) for name in BUILT_IN}


def all_group_keys() -> dict[str, Key]:
    """Return the group keys of all built-in kinds.  For a shared name, the first kind's wins."""
    kinds = reversed(built_in().values())
    return {name: key for kind in kinds for name, key in kind.group_keys.items()}


def remote_group_keys() -> dict[str, Key]:
    """Return the group keys of the built-in kinds that make sense on any remote machine."""
    remote = (kind for kind in reversed(built_in().values()) if not kind.local_address({}))
    keys = {name: key for kind in remote for name, key in kind.group_keys.items()}
    keys["disk"] = kind_of("vast").group_keys["disk"]  # That of pods goes to an option of theirs.
    return {name: key for name, key in keys.items() if name != "workdir"}


def for_kind(key: str) -> str | None:
    """Say which built-in kinds have this key, if any."""
    names = [name for name, kind in built_in().items() if key in kind.provider_keys()]
    owners = " or ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))
    return f"this key is for kind {owners}" if owners else None
