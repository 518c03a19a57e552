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
    if "[metadata]" in text_of(folder / "setup.cfg") and (folder / PROJECT).exists():
        return PROJECT
    return ""


def extras_of(folder: Path) -> list[str] | None:
    """Return the package's extras, or None if only its backend knows them."""
    text = text_of(folder / PROJECT)
    project = table_in(text, "project")
    if not project or "optional-dependencies" in str(project.get("dynamic")):
        return None
    if table_in(text, "tool", "poetry", "extras"):
        return None
    return [*map(normal_name, table_in(text, "project", "optional-dependencies"))]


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
    with suppress(configparser.Error):
        settings = configparser.RawConfigParser(strict=False)
        settings.read_string(text_of(folder / "setup.cfg"))
        names.update(re.findall(_SCRIPT, settings.get("options.entry_points", "console_scripts")))
    return names | _scripts_in_code(text_of(folder / "setup.py"))


def _scripts_in_code(code: str) -> set[str]:
    """Return the names in those strings of a `setup.py` that have the form of an entry point."""
    names: set[str] = set()
    if "console_scripts" not in code:
        return names
    with suppress(SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
        for node in ast.walk(ast.parse(code)):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                names.update(re.findall(_SCRIPT, node.value))
    return names
