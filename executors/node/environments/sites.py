"""Lists the packages in a Python's folders, by the names of their files alone."""

from __future__ import annotations

import os
import site
import sys

TOOLS_VARIABLE = "CLUSTER_RECONCILER_TOOLS"
"""Names the folder of the installers that we bring.  A keeper sets it for a private environment."""
LAYER_VARIABLE = "CLUSTER_RECONCILER_LAYER"
"""Names the node's layer, as in `machine.py`, which the builder does not have."""
CONDA_SUFFIXES = ".yml", ".yaml"
FRAMEWORKS = {"torch", "jax", "tensorflow"}
"""A remote machine's Python that has one of these lends the environment all its packages.  They
take gigabytes, and were chosen to fit the machine's GPUs.
"""


def uv_folders() -> list[str]:
    """Return where the host's uv may be.  ssh's PATH lacks the usual places."""
    return [*os.get_exec_path(), *map(os.path.expanduser, ("~/.local/bin", "~/.cargo/bin"))]


def tool_path(name: str) -> str:
    """Return where our program `name` for this host is, or would be."""
    system = f"{os.uname().machine}-{libc() or sys.platform}".replace(" ", "")
    return os.path.join(os.environ[TOOLS_VARIABLE], system, name)


def has_cuda_driver() -> bool:
    """Return whether the host has NVIDIA's driver, for which conda chooses other packages."""
    return os.path.exists("/proc/driver/nvidia/version")


def installed() -> dict[str, str]:
    """Return the version of each distribution of this Python, by its normalised name.

    An `.egg-info` counts only for a framework, such as conda's torch.  Nearly every Python has some
    others, which would change the keys of the environments that exist.
    """
    return versions_in(site.getsitepackages())


def versions_in(folders: list[str]) -> dict[str, str]:
    """Return the versions of the distributions in `folders`, as `installed` does."""
    versions = {}
    for folder in filter(os.path.isdir, reversed(folders)):
        for entry in os.listdir(folder):
            stem, _, ending = entry.rpartition(".")
            if ending == "dist-info":
                name, _, version = stem.rpartition("-")
                versions[name.lower().replace("_", "-").replace(".", "-")] = version
            elif ending == "egg-info":
                name, _, rest = stem.partition("-")  # As in torch-2.5.1-py3.11.egg-info.
                if name in FRAMEWORKS:
                    versions.setdefault(name, rest.partition("-")[0])
    return versions


def libc() -> str | None:
    """Return the name and version of the C library, if it is GNU's."""
    try:
        return os.confstr("CS_GNU_LIBC_VERSION")
    except (OSError, ValueError):
        return None
