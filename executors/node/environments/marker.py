"""Tells a finished environment from one whose build has failed, or that has changed since."""

from __future__ import annotations

import os
from contextlib import suppress

BUILT_FILE = "packages.list"
"""The file in an environment that names the packages which it had at the end of its build."""
USED_FILE = "last-use"
"""The file in an environment that is touched for each node that gets it.  Older releases do not."""
LAYER_HOOK = "_cluster_reconciler_layer"
"""The module with which an environment of `install` finds each node's layer."""


class BuildFailed(Exception):
    """Raised with the installer's error, in one line."""


def is_environment(folder: str) -> bool:
    """Return whether the folder has a Python, or is a conda environment, which needs none."""
    return os.path.exists(f"{folder}/bin/python") or os.path.isdir(f"{folder}/conda-meta")


def is_complete(link: str) -> bool:
    """Return whether the environment was finished, and still has exactly those packages."""
    with suppress(OSError), open(f"{link}/{BUILT_FILE}", "rb") as built:
        return is_environment(link) and built.read() == packages_in(link)
    return False


def note_use(folder: str) -> None:
    """Record that the environment is used now, unless the disk is too full for that."""
    with suppress(OSError), open(f"{folder}/{USED_FILE}", "ab") as used:
        os.utime(used.fileno())


def packages_in(folder: str) -> bytes:
    """Return the names and versions of an environment's packages."""
    names = (name for path in sites_of(folder) for name in os.listdir(path))
    endings = ".dist-info", ".egg-info", ".egg-link", ".egg"
    packages = [name for name in names if name.endswith(endings)]
    packages += (name for name in _names_in(f"{folder}/conda-meta") if name.endswith(".json"))
    return os.fsencode("\n".join(sorted(packages)))


def sites_of(folder: str) -> list[str]:
    """Return the folders with an environment's Python packages."""
    pythons = (name for name in _names_in(f"{folder}/lib") if not name.startswith("lib"))
    sites = (f"{folder}/lib/{python}/site-packages" for python in pythons)
    return [*filter(os.path.isdir, sites)]


def _names_in(folder: str) -> list[str]:
    return os.listdir(folder) if os.path.isdir(folder) else []
