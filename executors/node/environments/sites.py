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


def uv_search_folders() -> list[str]:
    """Return the folders in which to look for uv: the PATH, and uv's usual install locations, which
    the PATH of an SSH session lacks.
    """
    return [*os.get_exec_path(), *map(os.path.expanduser, ("~/.local/bin", "~/.cargo/bin"))]


def tool_path(name: str) -> str:
    """Return the path at which a tool that the host lacks, such as uv, is automatically installed.
    The file need not exist.
    """
    system = f"{os.uname().machine}-{libc_version() or sys.platform}".replace(" ", "")
    return os.path.join(os.environ[TOOLS_VARIABLE], system, name)


def has_cuda_driver() -> bool:
    """Return whether the host has NVIDIA's driver, for which conda chooses other packages."""
    return os.path.exists("/proc/driver/nvidia/version")


def installed_versions() -> dict[str, str]:
    """Return the version of each package installed for the running Python, by normalised name.

    A package with only `.egg-info` metadata counts only if it is in `FRAMEWORKS`, such as conda's
    torch.  Counting the others would change the cache keys of existing environments.
    """
    return package_versions_in(site.getsitepackages())


def package_versions_in(folders: list[str]) -> dict[str, str]:
    """Return the version of each package in these `site-packages` folders, by normalised name.

    A package with only `.egg-info` metadata counts only if it is in `FRAMEWORKS`.
    """
    versions = {}
    for folder in filter(os.path.isdir, reversed(folders)):
        for entry in os.listdir(folder):
            stem, _, ending = entry.rpartition(".")
            if ending == "dist-info":
                name, _, version = stem.rpartition("-")
                versions[name.lower().replace("_", "-").replace(".", "-")] = version
            elif ending == "egg-info":
                # Split off the package's name, as in `torch-2.5.1-py3.11.egg-info`.
                name, _, rest = stem.partition("-")
                if name in FRAMEWORKS:
                    versions.setdefault(name, rest.partition("-")[0])
    return versions


def libc_version() -> str | None:
    """Return the name and version of the C library, if it is GNU's."""
    try:
        return os.confstr("CS_GNU_LIBC_VERSION")
    except (OSError, ValueError):
        return None
