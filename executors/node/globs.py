"""Matches relative paths against globs as in a shell, with `**` for any depth."""

from __future__ import annotations

import fnmatch
import os


def path_parts(pattern: str) -> list[str]:
    """Split a relative path or glob into its components, without empty ones and "."."""
    return [part for part in pattern.split("/") if part not in {"", "."}]


def glob_covers(pattern: str, path: str) -> bool:
    """Return whether the glob matches the relative path or one of its parent folders."""
    return _glob_parts_cover_path(path_parts(pattern), path_parts(path))


def _glob_parts_cover_path(globs: list[str], names: list[str], is_open: bool = False) -> bool:
    """Return whether a glob matches a path or one of its parent folders.  Both come split at their
    slashes, as `globs` and `names`.

    With `is_open`, also return True if the glob could match something inside the path, as
    `logs/*.txt` could inside `logs`.
    """
    # Track all numbers of names that the globs so far can consume.  Trying one number after another
    # would take exponential time with many `**`.
    consumed = {0}
    for glob in globs:
        if glob == "**":
            for count, name in enumerate(names):
                if count in consumed and not name.startswith("."):
                    consumed.add(count + 1)
        if is_open and len(names) in consumed:
            return True
        consumed.discard(len(names))
        if glob != "**":
            consumed = {count + 1 for count in consumed if matches_name(glob, names[count])}
        if not consumed:
            return False
    return True


def may_match_in(pattern: str, folder: str) -> bool:
    """Return whether the glob matches the folder or a parent, or could match a path inside it."""
    return _glob_parts_cover_path(path_parts(pattern), path_parts(folder), is_open=True)


def matches_name(glob: str, name: str) -> bool:
    """Return whether one component of a glob matches a name.  Wildcards skip hidden names."""
    is_hidden = name.startswith(".") and not glob.startswith(".")
    return glob == name or (not is_hidden and fnmatch.fnmatchcase(name, glob))


def is_generated_folder(path: str) -> bool:
    """Return whether the folder is `.git`, `__pycache__` or a virtual environment."""
    is_named = os.path.basename(path) in {".git", "__pycache__"}
    return is_named or os.path.exists(os.path.join(path, "pyvenv.cfg"))
