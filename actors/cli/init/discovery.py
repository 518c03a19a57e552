"""Finds what a project offers for `requirements` and `install`, and chooses among it."""

import os
import re
from enum import IntEnum, auto
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.actors.shapes.checks.requirements import checked_lines
from cluster_reconciler.executors.own_packages.declared import extras_of, table_in, text_of
from cluster_reconciler.executors.own_packages.entries import all_entries, has_lock
from cluster_reconciler.executors.own_packages.layout import expects_install, is_package
from cluster_reconciler.executors.requirements import (
    CONDA_SUFFIXES,
    PROJECT,
    UnusableRequirements,
)
from cluster_reconciler.messages.lifecycle import folder_and_extras

_USUAL_FILES = PROJECT, "environment.yml", "environment.yaml", "requirements.txt"
"""In order of preference: a lock pins everything, and conda's file often includes pip's."""
_FOLDER_OF_LISTS = (
    r"(?i)(conda[_-]?)?env(ironment)?s?|conda|requirements|reqs|deps|binder|docker|setup|install"
)
_KEY_OF_CONDA = r"(?m)^dependencies *:"
_FOLDER_OF_PACKAGES = r"env|libs?|packages|submodules|third[_-]?party|external"
_PLAIN_NAME = (
    r"(?i)((requirements?|reqs|env|environment|conda|pip|base|core|common|main|runtime)[_.-]?)+"
)
_OTHER_PURPOSE = (
    r"(?i)(?<![a-z])(dev|develop|development|docs?|tests?|testing|lint|ci|build|optional|extras?"
    r"|constraints|demos?|examples?|mac|macos|osx|win|windows)(?![a-z])"
)


class _Rank(IntEnum):
    """Says how likely a file is to list what the project needs to run.  The first is the best."""

    USUAL = auto()
    PLAIN = auto()  # requirements/base.txt
    CONDA_VARIANT = auto()  # env/model.yml
    PIP_VARIANT = auto()  # requirements-atari.txt
    OF_A_PART = auto()  # evaluation/requirements.txt
    OTHER_PURPOSE = auto()  # requirements-docs.txt


class Discovery(Struct, frozen=True, kw_only=True):
    """What `init` has found in a project."""

    requirements: str
    """The chosen file, or "".  It is one of `problems` only if nothing else can serve."""
    other_files: tuple[str, ...]
    problems: dict[str, UnusableRequirements]
    needs_install: bool
    installed_by_file: tuple[str, ...]
    """The folders that the chosen file installs itself, as with `-e .`."""
    extras: tuple[str, ...]
    inner_packages: tuple[str, ...]
    has_poetry_lock: bool


def discover(folder: Path) -> Discovery:
    """Choose `requirements` and `install` for the project in `folder`."""
    can_install = is_package(folder)
    files = sorted(files_in(folder), key=_preference)
    if can_install and PROJECT in files and not has_lock(str(folder / PROJECT)):
        files.remove(PROJECT)  # `install` reads its dependencies.
    # A package declares what it needs, so a doubtful file would only add a risk.
    worst = _Rank.CONDA_VARIANT if can_install else _Rank.OF_A_PART
    suitable = [name for name in files if _rank(name) <= worst]
    chosen, problems = _best_usable(folder, suitable)

    entries = all_entries((), str(folder / chosen), str(folder)) if chosen else ()
    installed = dict(map(folder_and_extras, entries))
    needs_install = can_install and "." not in installed
    if chosen == PROJECT and not expects_install(folder):
        needs_install = False

    has_sources = table_in(text_of(folder / PROJECT), "tool", "uv", "sources")
    needs_a_file = has_sources or not can_install
    if needs_a_file and not chosen:
        # `up` then refuses with the remedy, instead of running on other packages than are meant.
        chosen = next(iter(problems), "")
    takes_extras = can_install or has_lock(str(folder / chosen))
    return Discovery(
        requirements=chosen,
        other_files=tuple(name for name in files if name not in {chosen, *problems}),
        problems=problems,
        needs_install=needs_install,
        installed_by_file=entries,
        extras=tuple(extras_of(folder)) if takes_extras else (),
        inner_packages=tuple(name for name in _inner_packages(folder) if name not in installed),
        has_poetry_lock=os.path.isfile(folder / "poetry.lock"),
    )


def files_in(folder: Path) -> list[str]:
    """Return the relative paths of the files that list packages, at most one folder deep."""
    paths = [*folder.glob("*")]
    for inner in _folders_in(folder):
        if re.fullmatch(_FOLDER_OF_LISTS, inner.name):
            paths += inner.glob("*")
        else:  # It may hold a million files of data.
            paths += (inner / name for name in _USUAL_FILES if name != PROJECT)
    names = (str(path.relative_to(folder)) for path in paths)
    return [name for name in names if name.isprintable() and _lists_packages(folder, name)]


def _folders_in(folder: Path) -> list[Path]:
    return sorted(filter(os.path.isdir, folder.glob("[!.]*")))


def _lists_packages(folder: Path, name: str) -> bool:
    path = folder / name
    if name == PROJECT:
        return _has_dependencies(text_of(path))
    if name in _USUAL_FILES:
        return os.path.isfile(path)
    if name.endswith(CONDA_SUFFIXES):
        return bool(re.search(_KEY_OF_CONDA, text_of(path)))
    return bool(re.search(r"(?i)(requirement|\breqs).*\.txt$", name)) and os.path.isfile(path)


def _has_dependencies(project: str) -> bool:
    """Return whether a `pyproject.toml` has dependencies, and not only the settings of tools."""
    table = table_in(project, "project")
    signs = (
        table.get("dependencies"),
        "'dependencies'" in str(table.get("dynamic")),
        table_in(project, "tool", "poetry"),
        table_in(project, "tool", "uv", "workspace"),
    )
    return any(signs)


def _rank(name: str) -> _Rank:
    above = os.path.dirname(name)
    if name in _USUAL_FILES:
        return _Rank.USUAL
    if re.search(_OTHER_PURPOSE, name):
        return _Rank.OTHER_PURPOSE
    if above and not re.fullmatch(_FOLDER_OF_LISTS, above):
        return _Rank.OF_A_PART
    if re.fullmatch(_PLAIN_NAME, Path(name).stem):
        return _Rank.PLAIN
    return _Rank.CONDA_VARIANT if name.endswith(CONDA_SUFFIXES) else _Rank.PIP_VARIANT


def _preference(name: str) -> tuple[_Rank, int, bool, str]:
    place = _USUAL_FILES.index(name) if name in _USUAL_FILES else name.count("/")
    # Packages for a GPU also run without one, while those for the CPU would leave it idle.
    return _rank(name), place, "cpu" in name.lower(), name


def _best_usable(folder: Path, names: list[str]) -> tuple[str, dict[str, UnusableRequirements]]:
    """Return the best file that `requirements` takes or "", and the problems of better ones."""
    problems: dict[str, UnusableRequirements] = {}
    usable = ""
    for name in names:
        if usable and name not in _USUAL_FILES:
            break
        if problems and _rank(name) >= _Rank.PIP_VARIANT:
            break  # Such a file is no substitute for the main one.
        try:
            checked_lines(str(folder / name))
        except UnusableRequirements as unusable:
            problems[name] = unusable
        else:
            usable = name
            # Beside a project without a lock, another usual file may have the pins.
            if name != PROJECT or has_lock(str(folder / name)):
                break
    return usable, problems


def _inner_packages(folder: Path) -> tuple[str, ...]:
    """Return the subfolders that are packages of their own, such as a vendored library."""
    folders = []
    for inner in _folders_in(folder):
        folders.append(inner)
        if re.fullmatch(_FOLDER_OF_PACKAGES, inner.name):
            folders += _folders_in(inner)
    return tuple(str(inner.relative_to(folder)) for inner in folders if is_package(inner))
