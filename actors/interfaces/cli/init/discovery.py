"""Finds what a project offers for `requirements` and `install`, and chooses among it."""

import os
import re
from enum import IntEnum, auto
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.runs.shape_files.checks.requirements import (
    read_validated_requirements,
)
from cluster_reconciler.executors.own_packages.declared import (
    declared_extras,
    read_text_or_empty,
    toml_table,
)
from cluster_reconciler.executors.own_packages.entries import has_uv_lock, local_packages_to_install
from cluster_reconciler.executors.own_packages.inner import (
    nested_package_folders,
    unused_local_copies,
    visible_subfolders,
)
from cluster_reconciler.executors.own_packages.layout import has_installable_code, is_package
from cluster_reconciler.executors.sources.requirements import (
    CONDA_SUFFIXES,
    PROJECT,
    UnusableRequirements,
)
from cluster_reconciler.messages.lifecycle import folder_and_extras

_USUAL_FILES = PROJECT, "environment.yml", "environment.yaml", "requirements.txt"
"""In order of preference: a lock file pins everything, and conda's file often includes pip's."""
_REQUIREMENTS_FOLDER = (
    r"(?i)(conda[_-]?)?env(ironment)?s?|conda|requirements|reqs|deps|docker|setup|install"
)
_CONDA_DEPENDENCIES_KEY = r"(?m)^dependencies *:"
_PLAIN_NAME = (
    r"(?i)((requirements?|reqs|env|environment|conda|pip|base|core|common|main|runtime)[_.-]?)+"
)
_OTHER_PURPOSE = (
    r"(?i)(?<![a-z])(dev|develop|development|docs?|tests?|testing|lint|ci|build|optional|extras?"
    r"|constraints|demos?|examples?|mac|macos|osx|win|windows)(?![a-z])"
)


class _RequirementsRank(IntEnum):
    """The categories of requirements files, in the order in which `init` prefers them."""

    USUAL = auto()
    # A file with a generic name, such as `requirements/base.txt`.
    PLAIN = auto()
    # A conda file with a specific name, such as `env/model.yml`.
    CONDA_VARIANT = auto()
    # A pip file with a specific name, such as `requirements-atari.txt`.
    PIP_VARIANT = auto()
    # The file of one subfolder, such as `evaluation/requirements.txt`.
    OF_A_PART = auto()
    # A file that is not for running the project, such as `requirements-docs.txt`.
    OTHER_PURPOSE = auto()


class DiscoveredDependencies(Struct, frozen=True, kw_only=True):
    """The requirements files and installable packages that `init` has found in a project."""

    requirements: str
    """The chosen file, or "".  It is one of `problems` only if nothing else can serve."""
    is_of_a_part: bool
    """Whether that file belongs to one subfolder, as `evaluation/requirements.txt` does."""
    other_files: tuple[str, ...]
    problems: dict[str, UnusableRequirements]
    needs_install: bool
    installed_by_file: tuple[str, ...]
    """The folders that the chosen file installs itself, as with `-e .`."""
    extras: tuple[str, ...]
    inner_packages: tuple[str, ...]
    """The packages in subfolders that nothing installs."""
    forks: tuple[str, ...]
    """The subfolders to install, because the project depends on their packages."""


def discover_dependencies(folder: Path) -> DiscoveredDependencies:
    """Find the requirements file and the local packages to install for the project in `folder`.

    `init` writes them into the shape file, under the keys `requirements` and `install`.
    """
    can_install = is_package(folder)
    files = sorted(requirements_files(folder), key=_requirements_sort_key)
    if can_install and PROJECT in files and not has_uv_lock(str(folder / PROJECT)):
        # `install` already installs the dependencies in `pyproject.toml`, so do not choose that
        # file for `requirements` too.
        files.remove(PROJECT)
    # An installable package declares its own dependencies, so reject special-purpose files such as
    # `requirements-atari.txt`.  For other projects, such a file is better than none.
    worst = _RequirementsRank.CONDA_VARIANT if can_install else _RequirementsRank.OF_A_PART
    suitable = [name for name in files if _requirements_rank(name) <= worst]
    chosen, problems = _choose_requirements_file(folder, suitable)

    entries = local_packages_to_install((), str(folder / chosen), str(folder)) if chosen else ()
    installed = dict(map(folder_and_extras, entries))
    needs_install = can_install and "." not in installed
    if chosen == PROJECT and not has_installable_code(folder):
        needs_install = False

    has_sources = toml_table(read_text_or_empty(folder / PROJECT), "tool", "uv", "sources")
    needs_a_file = has_sources or not can_install
    if needs_a_file and not chosen:
        # Choose an unusable file rather than none.  `up` then explains how to fix that file,
        # instead of running with the wrong packages.
        chosen = next(iter(problems), "")
    takes_extras = can_install or has_uv_lock(str(folder / chosen))
    own = [*entries, "."] if needs_install else entries
    unused = unused_local_copies(folder, chosen and str(folder / chosen), own)
    # Find the subfolders that hold a local copy of a dependency, so that `install` can list them.
    # Skip a dependency with copies in several subfolders, because the user must choose one.
    forks = tuple(folders[0] for folders in unused.values() if len(folders) == 1)
    return DiscoveredDependencies(
        requirements=chosen,
        is_of_a_part=_requirements_rank(chosen) is _RequirementsRank.OF_A_PART,
        other_files=tuple(name for name in files if name not in {chosen, *problems}),
        problems=problems,
        needs_install=needs_install,
        installed_by_file=entries,
        extras=tuple(declared_extras(folder)) if takes_extras else (),
        inner_packages=tuple(
            name for name in nested_package_folders(folder) if name not in {*installed, *forks}
        ),
        forks=forks,
    )


def requirements_files(folder: Path) -> list[str]:
    """Return the relative paths of the files that list packages, at most one folder deep."""
    paths = [*folder.glob("*")]
    for inner in visible_subfolders(folder):
        if re.fullmatch(_REQUIREMENTS_FOLDER, inner.name):
            paths += inner.glob("*")
        else:
            # Check only the usual names, such as `requirements.txt`, instead of listing this
            # subfolder.  It might hold a data set, which could take very long to list.
            paths += (inner / name for name in _USUAL_FILES if name != PROJECT)
    names = (str(path.relative_to(folder)) for path in paths)
    return [name for name in names if name.isprintable() and _is_requirements_file(folder, name)]


def _is_requirements_file(folder: Path, name: str) -> bool:
    """Guess from its name or content whether a file lists Python or conda dependencies."""
    path = folder / name
    if name == PROJECT:
        return _has_dependencies(read_text_or_empty(path))
    if name in _USUAL_FILES:
        return os.path.isfile(path)
    if name.endswith(CONDA_SUFFIXES):
        return bool(re.search(_CONDA_DEPENDENCIES_KEY, read_text_or_empty(path)))
    return bool(re.search(r"(?i)(requirement|\breqs).*\.txt$", name)) and os.path.isfile(path)


def _has_dependencies(project: str) -> bool:
    """Return whether a `pyproject.toml` has dependencies, and not only the settings of tools."""
    table = toml_table(project, "project")
    signs = (
        table.get("dependencies"),
        "'dependencies'" in str(table.get("dynamic")),
        toml_table(project, "tool", "poetry"),
        toml_table(project, "tool", "uv", "workspace"),
    )
    return any(signs)


def _requirements_rank(name: str) -> _RequirementsRank:
    """Guess from a requirements file's path how likely it is to be the project's main one."""
    above = os.path.dirname(name)
    if name in _USUAL_FILES:
        return _RequirementsRank.USUAL
    if re.search(_OTHER_PURPOSE, name):
        return _RequirementsRank.OTHER_PURPOSE
    if above and not re.fullmatch(_REQUIREMENTS_FOLDER, above):
        return _RequirementsRank.OF_A_PART
    if re.fullmatch(_PLAIN_NAME, Path(name).stem):
        return _RequirementsRank.PLAIN
    return (
        _RequirementsRank.CONDA_VARIANT
        if name.endswith(CONDA_SUFFIXES)
        else _RequirementsRank.PIP_VARIANT
    )


def _requirements_sort_key(name: str) -> tuple[_RequirementsRank, int, bool, str]:
    """Return a sort key that puts first the requirements file that `init` should prefer."""
    place = _USUAL_FILES.index(name) if name in _USUAL_FILES else name.count("/")
    # Sort CPU-only files last.  GPU packages also run without a GPU, but CPU packages would leave a
    # GPU idle.
    return _requirements_rank(name), place, "cpu" in name.lower(), name


def _choose_requirements_file(
    folder: Path, names: list[str]
) -> tuple[str, dict[str, UnusableRequirements]]:
    """Return (the best usable requirements file or "", the error of each rejected file)."""
    problems: dict[str, UnusableRequirements] = {}
    usable = ""
    for name in names:
        if usable and name not in _USUAL_FILES:
            break
        if problems and _requirements_rank(name) >= _RequirementsRank.PIP_VARIANT:
            # Stop searching.  The project's main requirements file is unusable, and a special one
            # such as `requirements-atari.txt` cannot replace it.
            break
        try:
            read_validated_requirements(str(folder / name))
        except UnusableRequirements as unusable:
            problems[name] = unusable
        else:
            usable = name
            # Keep searching after a `pyproject.toml` without a lock file, because another file may
            # pin the versions.
            if name != PROJECT or has_uv_lock(str(folder / name)):
                break
    return usable, problems
