"""Tells which project a directory or a shape file is part of."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any
lazy import json
lazy import tomllib

from cluster_reconciler.actors.runs.control import PROJECT_FILE
from cluster_reconciler.executors.support.file_limits import SHAPE_BYTES_MAX, TOO_LONG, read_limited
from cluster_reconciler.executors.support.text import decode_file
lazy from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
lazy from cluster_reconciler.actors.runs.shape_files.syntax.yaml_tree import read_yaml

PROJECT_FILES = (PROJECT_FILE, "cluster.yaml", "cluster.yml", "cluster.json")
SHAPE_SUFFIXES = (".toml", ".yaml", ".yml", ".json")


def canonical_path(file: str) -> str:
    """Return the absolute path of `file`, resolving symbolic links in all but the last component.

    The file itself may be a link, and its path should stay the same when that link is pointed
    elsewhere.
    """
    folder, name = os.path.split(os.path.abspath(file))
    return os.path.join(os.path.realpath(folder), name)


def may_be_shape_file(word: str) -> bool:
    """Return whether this argument is the path of an existing file in a format of shape files."""
    return word.lower().endswith(SHAPE_SUFFIXES) and os.path.isfile(word)


def path_as_typed(file: str) -> str:
    """Return the absolute path of `file` as the user sees it in the shell, with symbolic links left
    in place.

    A relative path is joined to `$PWD`, because `os.getcwd()` would resolve the links.
    """
    with suppress(OSError):
        typed = os.path.abspath(os.path.join(os.environ.get("PWD", ""), file))
        if canonical_path(typed) == canonical_path(file):
            return typed
    return os.path.abspath(file)


def nearest_project_file(directory: Path | None) -> Path | None:
    """Return the nearest project file, such as `cluster.toml`, in or above this directory."""
    upwards = (directory, *directory.parents) if directory else ()
    files = (folder / name for folder in upwards for name in PROJECT_FILES)
    return next(filter(os.path.lexists, files), None)


def cwd_and_project_file() -> tuple[Path | None, Path | None]:
    """Return the current directory and its project's shape file, each None if it does not exist."""
    with suppress(OSError):
        return Path.cwd(), nearest_project_file(Path.cwd())
    return None, None


def project_root_of(directory: Path | None) -> Path | None:
    """Return the root of the project that contains this directory, or None if there is none."""
    file = nearest_project_file(directory)
    return file.parent if file else None


def changes_project(owner: Path, file: Path) -> bool:
    """Return whether switching a run's shape file from `owner` to `file` moves the run to another
    project.

    If `file` is in no project, the run normally stays.  It moves only if `owner` is in no project
    either, and `file` lies outside the directory of `owner`.
    """
    old = project_root_of(owner.parent)
    new = project_root_of(file.parent)
    if new is not None:
        return new != old
    return old is None and not file.is_relative_to(owner.parent)


def inode_of(directory: Path) -> int:
    """Return the directory's inode, or 0 if the directory is missing.

    Callers compare inodes to detect that a directory was replaced.
    """
    try:
        return directory.stat().st_ino
    except OSError:
        return 0


def find_moved_shape_file(file: Path, inode: int, name: str, here: Path | None) -> Path | None:
    """Find the shape file of the run `name`, if its folder has moved since its path was `file`.

    The folder is recognized by its `inode`.  It is looked for in and above the directory `here`,
    and beside its old path.
    """
    if not inode or os.path.exists(file):
        return None
    folders = [here, *here.parents] if here else []
    with suppress(OSError):
        folders += file.parent.parent.iterdir()
    found = (folder.resolve() / file.name for folder in folders if inode == inode_of(folder))
    # Check the run's name too, because another project may have reused a deleted folder's inode.
    return next((path for path in found if declared_name(path) == name), None)


def declared_name(file: Path) -> str | None:
    """Return the `name` in a shape file without validating the file, or None if it is
    unreadable.
    """
    keys = _parse_without_validation(file)
    return None if keys is None else str(keys.get("name", ""))


def declared_keys(file: Path) -> dict[str, Any]:
    """Return the keys of a shape file without validating them.  An unreadable file has none."""
    return _parse_without_validation(file) or {}


def _parse_without_validation(file: Path) -> dict[str, Any] | None:
    with suppress(OSError, ValueError):
        return parse_shape_text(read_limited(file, SHAPE_BYTES_MAX), file.suffix)
    return None


def parse_shape_text(content: bytes, suffix: str) -> dict[str, Any] | None:
    """Parse a TOML, YAML or JSON shape file into a dict, or return None if that fails."""
    # Catch every exception, because each parser raises its own types.
    with suppress(Exception):
        text = decode_file(content)
        if TOO_LONG.search(text):
            return None
        if suffix.lower() in {".yaml", ".yml"}:
            document = Document("")
            document.text = text
            read_yaml(document, text)
            return document.tree if isinstance(document.tree, dict) else None
        return {**(json if suffix.lower() == ".json" else tomllib).loads(text)}
    return None
