"""Matches the entries of `install` with the local packages of a `uv.lock`."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.node.environments.declared import InstallEntry

_LOCAL = (
    r'(?m)^name = "(.+)"\n(?:version = .*\n)?source = \{ (editable|directory|virtual) = "(.+)" \}'
)


class UvSyncPlan(NamedTuple):
    """Says which of the user's packages (the `install` setting) get their dependencies from
    `uv.lock`, and which `uv sync` commands install those.
    """

    locked: list[InstallEntry]
    """The entries whose dependencies come from the lock."""
    unpackaged: list[InstallEntry]
    """The entries that only list dependencies.  Setuptools refuses most such folders."""
    names: frozenset[str]
    """The names of the locked entries that are packages."""
    syncs: list[list[str]]
    """The options of each `uv sync` that is needed."""


NO_WORKSPACE = UvSyncPlan([], [], frozenset(), [[]])


def read_workspace(lock: str, entries: list[InstallEntry]) -> UvSyncPlan:
    """Work out which of the user's own packages (`entries`) get their dependencies from `uv.lock`,
    and with which `uv sync` options.

    `lock` is that file's text.  The current folder must be the node's.
    """
    top = entries[0].folder if entries[0].is_locked_project else "."
    local = _local_packages(lock, top)
    listed = "".join(re.findall(r"(?m)^members = \[[^\]]*", lock))
    members = re.findall(r'"([^"]+)"', listed)
    skipped = [f"--no-install-package={name}" for name, _ in local.values()]
    of_project = [*skipped]
    of_members = []
    locked = []
    unpackaged = []
    names = set()
    for entry in entries:
        # `name` is "" if the folder is not a package in `uv.lock`.  For example, the root folder of
        # a uv workspace does not have to be a package.
        name, kind = local.get(os.path.normpath(entry.folder), ("", ""))
        extras = [f"--extra={extra}" for extra in entry.extras]
        is_dependency = name and entry.folder != top
        if entry.is_locked_project:
            of_project += extras
        elif name in members:
            of_members.append([*skipped, *extras, "--inexact", "--no-dev", f"--package={name}"])
        elif extras or not is_dependency:
            # Do not add this entry to `locked`.  It asks for extras, or it is not a dependency in
            # `uv.lock`, so the lock file might not list all the packages that it needs.
            continue
        locked.append(entry)
        if name and _needs_installing(kind, Path(entry.folder)):
            names.add(name)
        else:
            unpackaged.append(entry)
    return UvSyncPlan(locked, unpackaged, frozenset(names), [of_project, *of_members])


def _local_packages(lock: str, top: str) -> dict[str, tuple[str, str]]:
    """Find the packages in a `uv.lock` that come from the user's own folders.  Map each folder to
    the package's name and source type, such as "editable".
    """
    return {
        os.path.normpath(os.path.join(top, path)): (name, kind)
        for name, kind, path in re.findall(_LOCAL, lock)
        if not os.path.isabs(path)
    }


def _needs_installing(kind: str, folder: Path) -> bool:
    """Return whether a local project in `uv.lock` must be installed as a package.  Otherwise,
    adding its folder to the import path is enough.
    """
    if kind != "virtual":
        return True
    project = (folder / "pyproject.toml").read_text("utf-8", "replace")
    if re.search(r"(?m)^package *= *false", project):
        return False
    if re.search(r"(?m)^\[(project\.scripts|tool\.setuptools)", project):
        return True
    return (folder / "src").is_dir() or (folder / "setup.py").exists()
