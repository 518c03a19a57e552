"""Finds the packages inside a project, and those among them that the project depends on."""

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors.own_packages import declared
from cluster_reconciler.executors.own_packages.entries import has_uv_lock
from cluster_reconciler.executors.own_packages.layout import is_package
from cluster_reconciler.executors.sources import requirements
from cluster_reconciler.messages.lifecycle import folder_and_extras

_FOLDER_OF_PACKAGES = (
    r"(?i)env|libs?|packages|submodules|(third|3rd)[_-]?party|extern(als?)?|vendor(ed)?|deps|forks"
)
_BY_NAME = r"\s*(\w[\w.-]*)\s*(\[.*\])?\s*($|[(<>=!~;])"
"""Matches a requirement that comes from an index, unlike one with a URL or a path."""


def visible_subfolders(folder: Path) -> list[Path]:
    """Return the subfolders that are not hidden."""
    with suppress(OSError), os.scandir(folder) as entries:
        return sorted(Path(one) for one in entries if one.name[0] != "." and one.is_dir())
    return []


def nested_package_folders(project: Path) -> list[str]:
    """Return the subfolders that are packages of their own, such as a vendored library."""
    folders = []
    for inner in visible_subfolders(project):
        folders.append(inner)
        if re.fullmatch(_FOLDER_OF_PACKAGES, inner.name):
            folders += visible_subfolders(inner)
    return [str(inner.relative_to(project)) for inner in folders if is_package(inner)]


def unused_local_copies(project: Path, file: str, entries: Iterable[str]) -> dict[str, list[str]]:
    """Find dependencies that would be downloaded although the project has a local copy of them.

    Each name comes with the folders that have such a package.  `file` is the path of
    `requirements` or "", and `entries` are the folders that nodes install.
    """
    folders: dict[str, list[str]] = {}
    for inner in nested_package_folders(project):
        folders.setdefault(declared.package_name(project / inner), []).append(inner)
    if not folders:
        return {}
    needs = _requirements_in_file(file)
    for folder, extras in map(folder_and_extras, entries):
        folders.pop(declared.package_name(project / folder), None)
        needs += declared.all_dependencies_of(project / folder, extras)
    forks = {}
    # `needs` grows during the loop, by the dependencies of each local package that is found.
    for need in needs:
        named = re.match(_BY_NAME, need)
        if named and (name := declared.normalize_package_name(named[1])) in folders:
            forks[name] = folders.pop(name)
            needs.extend(declared.all_dependencies_of(project / forks[name][0], []))
    return forks


def _requirements_in_file(file: str) -> list[str]:
    """Return the dependencies listed by a requirements file, a conda file or a `uv.lock`."""
    if has_uv_lock(file):
        lock = declared.read_text_or_empty(Path(file).with_name(requirements.LOCK))
        return re.findall(r'(?m)^name = "(.*)"\nversion = .*\nsource = \{ registry', lock)
    needs = []
    if file.endswith(requirements.CONDA_SUFFIXES):
        needs = re.findall(
            r"(?m)^ *- +(?:\S+::)?([^#\n]+)", declared.read_text_or_empty(Path(file))
        )
    if file:
        # Ignore an unusable requirements file, because validation of the shape file reports it.
        with suppress(requirements.UnusableRequirements):
            needs += requirements.pip_requirement_lines(requirements.pack_requirements(file))
    return needs
