"""Distinguishes a finished environment from one that failed to build or has changed since."""

from __future__ import annotations

import os
from contextlib import suppress

BUILT_FILE = "packages.list"
"""The file in an environment that names the packages which it had at the end of its build."""
USED_FILE = "last-use"
"""The file in an environment that is touched for each node that gets it.  Older releases do not."""
HIDDEN_FILE = "hidden-packages.json"
"""The file in a node's folder that `hidden.record_shadowed_modules` writes."""
LAYER_HOOK = "_cluster_reconciler_layer"
"""The module with which an environment of `install` finds each node's layer."""


class BuildFailed(Exception):
    """Raised when a Python environment cannot be built.  The message gives the cause in one
    line.
    """


def is_environment(folder: str) -> bool:
    """Return whether the folder has a Python, or is a conda environment, which needs none."""
    return os.path.exists(f"{folder}/bin/python") or os.path.isdir(f"{folder}/conda-meta")


def is_environment_intact(link: str) -> bool:
    """Return whether the Python environment at the path `link` was fully built, and its list of
    packages has not changed since.
    """
    with suppress(OSError), open(f"{link}/{BUILT_FILE}", "rb") as built:
        return is_environment(link) and built.read() == package_listing(link)
    return False


def record_environment_use(folder: str) -> None:
    """Record that the environment is used now, unless the disk is too full for that."""
    with suppress(OSError), open(f"{folder}/{USED_FILE}", "ab") as used:
        os.utime(used.fileno())


def package_listing(folder: str) -> bytes:
    """Return a sorted listing of the packages in the Python environment `folder`, to detect
    changes.  Each line is a name such as `numpy-2.1.0.dist-info`.
    """
    names = (name for path in site_folders(folder) for name in os.listdir(path))
    endings = ".dist-info", ".egg-info", ".egg-link", ".egg"
    packages = [name for name in names if name.endswith(endings)]
    packages += (name for name in _names_in(f"{folder}/conda-meta") if name.endswith(".json"))
    return os.fsencode("\n".join(sorted(packages)))


def site_folders(folder: str) -> list[str]:
    """Return the folders with an environment's Python packages."""
    pythons = (name for name in _names_in(f"{folder}/lib") if not name.startswith("lib"))
    sites = (f"{folder}/lib/{python}/site-packages" for python in pythons)
    return [*filter(os.path.isdir, sites)]


def _names_in(folder: str) -> list[str]:
    return os.listdir(folder) if os.path.isdir(folder) else []
