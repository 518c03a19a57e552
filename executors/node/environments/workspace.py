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
    local = {
        os.path.normpath(os.path.join(top, path)): (name, kind)
        for name, kind, path in re.findall(_LOCAL, lock)
        if not os.path.isabs(path)
    }
    members = "".join(re.findall(r"(?m)^members = \[[^\]]*", lock))
    skipped = [f"--no-install-package={name}" for name, _ in local.values()]
    syncs = [[*skipped]]
    locked = []
    unpackaged = []
    names = set()
    for entry in entries:
        name, kind = local.get(os.path.normpath(entry.folder), ("", "virtual"))
        extras = [f"--extra={extra}" for extra in entry.extras]
        if entry.is_locked_project:
            syncs[0] += extras
        elif f'"{name}"' in members:
            syncs.append([*skipped, *extras, "--inexact", "--no-dev", f"--package={name}"])
        elif extras or not name or entry.folder == top:
            continue
        locked.append(entry)
        if kind == "virtual" and not (name and _is_meant_as_package(Path(entry.folder))):
            unpackaged.append(entry)
        else:
            names.add(name)
    return Workspace(locked, unpackaged, frozenset(names), syncs)


def _is_meant_as_package(folder: Path) -> bool:
    """Return whether a project without `build-system` needs more than its folder on the path."""
    project = (folder / "pyproject.toml").read_text("utf-8", "replace")
    if re.search(r"(?m)^package *= *false", project):
        return False
    if re.search(r"(?m)^\[(project\.scripts|tool\.setuptools)", project):
        return True
    return (folder / "src").is_dir() or (folder / "setup.py").exists()
