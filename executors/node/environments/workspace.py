"""Matches the entries of `install` with the local packages of a `uv.lock`."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.node.environments.declared import Entry

_LOCAL = (
    r'(?m)^name = "(.+)"\n(?:version = .*\n)?source = \{ (editable|directory|virtual) = "(.+)" \}'
)


class Workspace(NamedTuple):
    """What a lock means for the entries."""

    locked: list[Entry]
    """The entries whose dependencies come from the lock."""
    unpackaged: list[Entry]
    """The entries that only list dependencies.  Setuptools refuses most such folders."""
    names: frozenset[str]
    """The names of the locked entries that are packages."""
    syncs: list[list[str]]
    """The options of each `uv sync` that is needed."""


NO_WORKSPACE = Workspace([], [], frozenset(), [[]])


def read(lock: str, entries: list[Entry]) -> Workspace:
    """Find the entries in the text of a lock.  The current folder must be the node's."""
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
        # The top of a workspace may be no project, and then has no name.
        name, kind = local.get(os.path.normpath(entry.folder), ("", ""))
        extras = [f"--extra={extra}" for extra in entry.extras]
        is_dependency = name and entry.folder != top
        if entry.is_locked_project:
            of_project += extras
        elif name in members:
            of_members.append([*skipped, *extras, "--inexact", "--no-dev", f"--package={name}"])
        elif extras or not is_dependency:
            continue  # The lock may lack what it needs.
        locked.append(entry)
        if name and _is_package(kind, Path(entry.folder)):
            names.add(name)
        else:
            unpackaged.append(entry)
    return Workspace(locked, unpackaged, frozenset(names), [of_project, *of_members])


def _local_packages(lock: str, top: str) -> dict[str, tuple[str, str]]:
    """Return the name and the kind of source of each package in the copy, by its folder."""
    return {
        os.path.normpath(os.path.join(top, path)): (name, kind)
        for name, kind, path in re.findall(_LOCAL, lock)
        if not os.path.isabs(path)
    }


def _is_package(kind: str, folder: Path) -> bool:
    """Return whether a project of the lock needs more than its folder on the path."""
    if kind != "virtual":
        return True
    project = (folder / "pyproject.toml").read_text("utf-8", "replace")
    if re.search(r"(?m)^package *= *false", project):
        return False
    if re.search(r"(?m)^\[(project\.scripts|tool\.setuptools)", project):
        return True
    return (folder / "src").is_dir() or (folder / "setup.py").exists()
