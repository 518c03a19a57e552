"""The kinds of providers that a shape file can name.

A built-in kind is a module with a `Kind` called `KIND`, and a line in `BUILT_IN`.  The module is
imported when a file needs it, and imports its provider only in `make`.

Read `kind.py` first, and then `process.py` as a short example.
"""

from importlib import import_module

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

VARIABLES = {
    "docker": (
        "DOCKER_HOST",
        "DOCKER_CONTEXT",
        "DOCKER_CONFIG",
        "DOCKER_CERT_PATH",
        "DOCKER_TLS_VERIFY",
    ),
    "slurm": ("SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_CLUSTERS"),
    "ec2": (
        "AWS_PROFILE",
        "AWS_DEFAULT_PROFILE",
        "AWS_CONFIG_FILE",
        "AWS_SHARED_CREDENTIALS_FILE",
        "AWS_ENDPOINT_URL",
        "AWS_ENDPOINT_URL_EC2",
    ),
}
"""The `Kind.variables` of the built-in kinds.  Every run stores the values of all of them, and
should not have to import the kinds for that.
"""

LATER_BUILT_IN = BUILT_IN.keys() - {"process", "ssh", "docker"}
"""The provider kinds, such as "ec2", that were not always built in.  A run that an older release
saved may use one of these names for a plug-in.
"""
PLUG_IN = "plug-in:"
"""The prefix that selects an installed plug-in over the built-in kind of the same name.

It appears only in stored runs, never in shape files, and lets `down` end such a run.
"""

DEFAULT = ProviderKind("process")
"""The provider that a group uses if it does not specify one."""
EXAMPLE = "ssh"
"""The kind of provider that error messages give as an example."""


def kind_of(name: str) -> Kind:
    """Return the description of the built-in provider kind with this name.  For any other name,
    return the generic description of plug-ins.
    """
    kind: Kind = import_module(BUILT_IN.get(name, f"{__name__}.plug_in")).KIND
    return kind


def built_in_kinds() -> dict[str, Kind]:
    """Return the built-in kinds of providers, such as "ssh", by name."""
    return {name: kind_of(name) for name in BUILT_IN}


def all_group_keys() -> dict[str, Key]:
    """Return the group settings of all built-in provider kinds, by name.  If several kinds declare
    a name, the first kind's declaration is used.
    """
    kinds = reversed(built_in_kinds().values())
    return {name: key for kind in kinds for name, key in kind.group_keys.items()}


def remote_group_keys() -> dict[str, Key]:
    """Return, by name, the group settings that make sense on any remote machine.

    They are collected from the built-in providers that run nodes on other machines.
    """
    remote = (kind for kind in reversed(built_in_kinds().values()) if not kind.local_address({}))
    keys = {name: key for kind in remote for name, key in kind.group_keys.items()}
    # Several kinds define `disk`.  Use Vast.ai's definition, because the Kubernetes one stores the
    # size in an option that other providers do not read.
    keys["disk"] = kind_of("vast").group_keys["disk"]
    return {name: key for name, key in keys.items() if name != "workdir"}


def wrong_kind_hint(key: str) -> str | None:
    """Return a hint that names the built-in provider kinds that accept the setting `key`, or None
    if none does.
    """
    names = [name for name, kind in built_in_kinds().items() if key in kind.provider_keys()]
    owners = " or ".join(filter(None, [", ".join(names[:-1]), *names[-1:]]))
    return f"this key is for kind {owners}" if owners else None


def alternative_setting_hint(key: str, kind: str) -> str | None:
    """Suggest an alternative to a setting that this kind of provider lacks, or return None."""
    if key == "image" and kind in {"slurm", "ssh"}:
        return (
            'to run in a container there, give the group shell = "apptainer exec --nv IMAGE bash"; '
            'see "Apptainer" in docs/reference/machines/slurm.md'
        )
    return None
