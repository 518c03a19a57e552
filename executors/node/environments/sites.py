"""Lists the packages in a Python's folders, by the names of their files alone."""

from __future__ import annotations

import os
import site

FRAMEWORKS = {"torch", "jax", "tensorflow"}
"""A remote machine's Python that has one of these lends the environment all its packages.  They
take gigabytes, and were chosen to fit the machine's GPUs.
"""


def has_cuda_driver() -> bool:
    """Return whether the host has NVIDIA's driver, for which conda chooses other packages."""
    return os.path.exists("/proc/driver/nvidia/version")


def installed() -> dict[str, str]:
    """Return the version of each distribution of this Python, by its normalised name."""
    versions = {}
    for folder in filter(os.path.isdir, reversed(site.getsitepackages())):
        for entry in os.listdir(folder):
            if entry.endswith(".dist-info"):
                name, _, version = entry[: -len(".dist-info")].rpartition("-")
                versions[name.lower().replace("_", "-").replace(".", "-")] = version
    return versions
