"""Judges from a project's files whether it is a package.  No code of the project is run."""

import os
import re
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors import gitignore
from cluster_reconciler.executors.node.globs import is_generated
from cluster_reconciler.executors.own_packages.declared import (
    build_file,
    normal_name,
    setup_section,
    table_in,
    text_of,
)
from cluster_reconciler.executors.requirements import PROJECT

_SKIPPED = r"_.*|(benchmark|example|exercise|test)s?|build|fabfile|tasks"
_SKIPPED_FOLDERS = (
    rf"{_SKIPPED}|(doc|unit_test|util)s?|bin|changelog|ci|debian|dist|documentation|v?env|htmlcov"
    r"|manpages|news|newsfragments|python|requirements|scripts|site_scons|tools"
)
_SKIPPED_MODULES = rf"{_SKIPPED}|(conan|nox|tox)file|conftest|dodo|manage|pavement|setup"
"""These match the names that setuptools passes over when it looks for a project's code."""
_NAMES_ITS_CODE = r"packages|(py|ext)[_-]modules|package[_-]dir|\*\*\w"


def is_package(folder: Path) -> bool:
    """Return whether `pip install -e` should be able to build the folder."""
    if not build_file(folder):
        return False
    project = text_of(folder / PROJECT)
    poetry = table_in(project, "tool", "poetry")
    if table_in(project, "tool", "uv").get("package") is False:
        return False
    if poetry.get("package-mode") is False:
        return False
    name = str(table_in(project, "project").get("name", ""))
    backend = str(table_in(project, "build-system").get("build-backend", "setuptools"))
    if backend.startswith("poetry"):
        return "packages" in poetry or _has_module(folder, name or str(poetry.get("name")))
    if backend.startswith("hatchling"):
        if table_in(project, "tool", "hatch", "build") or _has_module(folder, name):
            return True
        module = normal_name(name).replace("-", "_")
        return module.isidentifier() and len([*folder.glob(f"[!.]*/{module}/__init__.py")]) == 1
    if not backend.startswith("setuptools"):
        return True
    if name or _setup_script(folder) or "name" in setup_section(folder, "metadata"):
        return _setuptools_finds_code(folder, project)
    return False


def expects_install(folder: Path) -> bool:
    """Return whether the project has more than a list of dependencies, unlike that of `uv init`."""
    project = text_of(folder / PROJECT)
    signs = (
        table_in(project, "build-system"),
        table_in(project, "project", "scripts"),
        table_in(project, "tool", "setuptools"),
        table_in(project, "tool", "uv").get("package"),
        _setup_script(folder),
        os.path.isdir(folder / "src"),
    )
    return any(signs)


def _has_module(folder: Path, name: str) -> bool:
    """Return whether the project has code under its own name, where backends look by default."""
    paths = [*folder.glob("*"), *folder.glob("src/*")]
    return normal_name(name) in (normal_name(path.name.removesuffix(".py")) for path in paths)


def _setuptools_finds_code(folder: Path, project: str) -> bool:
    """Return False for a flat layout with several packages or modules, which it refuses."""
    settings = [*table_in(project, "tool", "setuptools"), *setup_section(folder, "options")]
    if re.search(_NAMES_ITS_CODE, " ".join([*settings, _setup_script(folder)])):
        return True
    if os.path.isdir(folder / "src"):
        return True
    folders = []
    modules = []
    with suppress(OSError), os.scandir(folder) as entries:
        rules = gitignore.rules_above(str(folder)) + gitignore.rules_in(str(folder))
        for entry in entries:
            name = entry.name.removesuffix(".py")
            is_copied = not (gitignore.is_ignored(entry, rules) or is_generated(entry.path))
            if not (is_copied and name.isidentifier()):
                continue
            if entry.is_dir() and not re.fullmatch(_SKIPPED_FOLDERS, name):
                folders.append(name)
            elif entry.name.endswith(".py") and not re.fullmatch(_SKIPPED_MODULES, name):
                modules.append(name)
    return len(folders or modules) <= 1


def _setup_script(folder: Path) -> str:
    """Return the text of `setup.py`, or "" if it does something else, such as fetching data."""
    text = text_of(folder / "setup.py")
    return text if re.search(r"\b(setuptools|distutils|skbuild)\b", text) else ""
