"""Reads what a package declares in plain text.  Only its backend, on a node, knows the rest."""

import ast
import configparser
import re
import tomllib
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Any

from cluster_reconciler.executors.requirements import BYTES_MAX, PROJECT

_SCRIPT = r"(?m)^\s*([\w.-]+)\s*=\s*[\w.]+\s*:"


def text_of(path: Path) -> str:
    """Return the text of a file, or "" if it is missing, unreadable or too large."""
    with suppress(OSError):
        if path.is_file() and path.stat().st_size <= BYTES_MAX:
            return path.read_text("utf-8-sig", "replace")
    return ""


def table_in(toml: str, *keys: str) -> dict[str, Any]:
    """Return a nested table of a TOML text, or an empty one if there is none."""
    with suppress(ValueError, LookupError, TypeError):
        table = tomllib.loads(toml)
        for key in keys:
            table = table[key]
        return {**table}
    return {}


def normal_name(name: str) -> str:
    """Return the spelling in which the names of packages and extras are compared."""
    return re.sub(r"[-_.]+", "-", name).lower()


def build_file(folder: Path) -> str:
    """Return the name of the file that makes the folder a package, or "" if there is none."""
    if text_of(folder / "setup.py"):
        return "setup.py"
    project = text_of(folder / PROJECT)
    # No parser is used, because the installer may know a newer TOML.
    if re.search(r"""(?m)^[\s\["']*(project|build-system|tool\.poetry)\b""", project):
        return PROJECT
    if setup_section(folder, "metadata") and (folder / PROJECT).exists():
        return PROJECT
    return ""


def setup_section(folder: Path, name: str) -> dict[str, str]:
    """Return a section of the folder's `setup.cfg`, or an empty one if there is none."""
    parser = configparser.RawConfigParser(strict=False)
    with suppress(configparser.Error):
        parser.read_string(text_of(folder / "setup.cfg"))
        return dict(parser.items(name))
    return {}


def extras_of(folder: Path) -> list[str]:
    """Return the extras that the package's files spell out."""
    project = text_of(folder / PROJECT)
    names = [
        *table_in(project, "project", "optional-dependencies"),
        *table_in(project, "tool", "poetry", "extras"),
        *table_in(project, "tool", "setuptools", "dynamic", "optional-dependencies"),
        *setup_section(folder, "options.extras_require"),
    ]
    for node in _setup_nodes(folder, "extras_require"):
        match node:
            case ast.keyword(arg="extras_require", value=ast.Dict(keys=keys)):
                names += (str(key.value) for key in keys if isinstance(key, ast.Constant))
    return sorted({*map(normal_name, names)})


def has_static_extras(folder: Path) -> bool:
    """Return whether the backend can add nothing to `extras_of`."""
    project = table_in(text_of(folder / PROJECT), "project")
    return bool(project) and "optional-dependencies" not in str(project.get("dynamic"))


def dependencies_of(folder: Path, extras: list[str]) -> list[str]:
    """Return the requirements that the `pyproject.toml` lists for the package and these extras."""
    text = text_of(folder / PROJECT)
    lists = [table_in(text, "project").get("dependencies")]
    for name, lines in table_in(text, "project", "optional-dependencies").items():
        if normal_name(name) in extras:
            lists.append(lines)
    return [str(line) for lines in lists if isinstance(lines, list) for line in lines]


def scripts_of(folder: Path) -> set[str]:
    """Return the names of the programs that the package plainly installs."""
    project = text_of(folder / PROJECT)
    names = {*table_in(project, "project", "scripts")}
    names.update(table_in(project, "tool", "poetry", "scripts"))
    listed = setup_section(folder, "options.entry_points").get("console_scripts", "")
    names.update(re.findall(_SCRIPT, listed))
    for node in _setup_nodes(folder, "console_scripts"):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            names.update(re.findall(_SCRIPT, node.value))
    return names


def _setup_nodes(folder: Path, word: str) -> list[ast.AST]:
    """Return the nodes of the syntax tree of the folder's `setup.py`, if that has the word."""
    code = text_of(folder / "setup.py")
    if word in code:
        with suppress(SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
            return [*ast.walk(ast.parse(code))]
    return []
