"""Joins a group's `install` with the folders that the files of its `requirements` name."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors import requirements
from cluster_reconciler.executors.own_packages import locked
from cluster_reconciler.executors.own_packages.declared import build_file, normal_name, text_of
from cluster_reconciler.executors.requirements import LOCK, PROJECT, SourceFolder
from cluster_reconciler.messages.lifecycle import folder_and_extras

_Extras = dict[str, list[str]]
"""The extras of each package, by the real path of its folder."""


def all_entries(install: Iterable[str], file: str, copy: str) -> tuple[str, ...]:
    """Return what nodes install from the folder `copy`, with each package once.

    `file` is the path of `requirements`, or "".  The entries are not checked.  They have one
    spelling, since they enter digests.
    """
    wanted: _Extras = {}
    for entry in install:
        _add(wanted, entry, [copy])
    named = source_folders(file)
    if not has_lock(file):
        for folder in named:
            _add(wanted, folder.entry, [*folder.bases, copy])
    elif wanted or named:
        _add_locked(wanted, Path(file), copy)
    entries = []
    for path, extras in wanted.items():
        suffix = f"[{','.join(extras)}]" if extras else ""
        entries.append(os.path.relpath(path, os.path.realpath(copy)) + suffix)
    return tuple(sorted(entries, key=lambda entry: not is_locked_project(entry, file, copy)))


def has_lock(file: str) -> bool:
    """Return whether the `requirements` at this path are a project with a `uv.lock`."""
    project, name = os.path.split(file)
    return name == PROJECT and os.path.exists(os.path.join(project, LOCK))


def is_locked_project(entry: str, file: str, copy: str) -> bool:
    """Return whether the entry is the locked project that `requirements` names as `file`."""
    folder = os.path.join(copy, folder_and_extras(entry)[0])
    return has_lock(file) and os.path.realpath(folder) == os.path.realpath(os.path.dirname(file))


def source_folders(file: str) -> tuple[SourceFolder, ...]:
    """Return the folders of source code that the `requirements` at this path name."""
    try:
        return requirements.read(file).folders if file else ()
    except requirements.UnusableRequirements:  # The check of that key reports it.
        return ()


def _add(wanted: _Extras, entry: str, bases: list[str]) -> None:
    """Add the entry, whose path begins at the first of `bases` from which it finds a package."""
    folder, extras = folder_and_extras(entry)
    paths = [os.path.realpath(os.path.join(base, os.path.expanduser(folder))) for base in bases]
    path = max(paths, key=lambda one: (bool(build_file(Path(one))), os.path.isdir(one)))
    wanted[path] = sorted({*wanted.get(path, ()), *map(normal_name, extras)})


def _add_locked(wanted: _Extras, project: Path, copy: str) -> None:
    """Add the local packages that `uv sync` would install, and those that the `wanted` need."""
    top = os.path.realpath(project.parent)
    extras = {os.path.relpath(path, top): names for path, names in wanted.items()}
    folders = [folder.entry for folder in source_folders(str(project))]
    with suppress(*locked.NOT_UNDERSTOOD):
        packages = locked.needed(text_of(project), text_of(project.with_name(LOCK)), extras)
        folders = [locked.folder_of(one) for one in packages if "virtual" not in one["source"]]
    # Even a project that is no package tells the node where the lock's paths begin.
    if Path(top).is_relative_to(os.path.realpath(copy)):
        _add(wanted, ".", [top])
    for folder in sorted({*folders} - {"", "."}):
        _add(wanted, folder, [top])
