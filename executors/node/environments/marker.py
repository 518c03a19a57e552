"""Tells a finished environment from one whose build has failed, or that has changed since."""

from __future__ import annotations

import os
from contextlib import suppress

BUILT_FILE = "packages.list"
"""The file in an environment that names the packages which it had at the end of its build."""


class BuildFailed(Exception):
    """Raised with the installer's error, in one line."""


def is_complete(link: str) -> bool:
    """Return whether the environment was finished, and still has exactly those packages."""
    with suppress(OSError), open(f"{link}/{BUILT_FILE}", "rb") as built:
        return os.path.exists(f"{link}/bin/python") and built.read() == packages_in(link)
    return False


def packages_in(folder: str) -> bytes:
    """Return the names and versions of an environment's packages."""
    sites = (f"{folder}/lib/{python}/site-packages" for python in os.listdir(f"{folder}/lib"))
    names = (name for path in filter(os.path.isdir, sites) for name in os.listdir(path))
    endings = ".dist-info", ".egg-info", ".egg-link", ".egg"
    return os.fsencode("\n".join(sorted(name for name in names if name.endswith(endings))))
