"""Judges the files and folders that a group's `outputs` keep out of its copy."""

import os
import re
import shlex
from collections.abc import Iterable
from enum import Enum, auto

from cluster_reconciler.executors.support.text import join_first_few, quoted
lazy from cluster_reconciler.executors.sources.copied_files import tracked_paths

_NAMED_MAX = 3
_FOLDERS_MAX = 8
_PLACEHOLDERS = ".gitkeep", ".keep", ".gitignore", ".placeholder"
"""The files by which Git keeps a folder that is otherwise empty."""
_OPTION = r"(?:^|[\s._-])(?:{})(?:[-_]?(?:file|path|csv|json))?[ =]+"
_WRITES = (
    r"(?<!>)>\|?\s*|\btee +|\s-o +|\b(?:rm|touch)(?: -\w+)* +|\b(?:cp|mv)(?: -\w+)* [^\s-]\S* +|"
    + _OPTION.format("out|output|save|log|dest")
)
"""Matches the text before a path that a command replaces."""
_READS = r">>\s*|<\s*|\b(?:tee -a|cat|source|python[\d.]*|bash|sh|Rscript) +|" + _OPTION.format(
    "in|input|config|cfg|data|load|append"
)
"""Matches the text before a path that a command reads or extends."""


class FileUse(Enum):
    """How a command uses a file that it names, and does not begin by replacing."""

    READ = auto()
    UNKNOWN = auto()


def folders_with_placeholder(files: Iterable[str]) -> set[str]:
    """Return the folders in which one of the `files` is a placeholder such as `.gitkeep`."""
    return {folder for folder, name in map(os.path.split, files) if name in _PLACEHOLDERS}


def find_uses_of_tracked_files(
    script: str, folder: str, files: Iterable[str]
) -> dict[str, FileUse]:
    """Return how `script` may read or append to those `files` that Git tracks in `folder`."""
    named = (file for file in files if os.path.basename(file) in script)
    uses = {file: use for file in named if (use := _first_use(script, file))}
    tracked = tracked_paths(folder) if uses else set()
    return {file: use for file, use in uses.items() if os.path.join(folder, file) in tracked}


def _first_use(script: str, file: str) -> FileUse | None:
    """Return how `script` first uses `file`, or None if it replaces it or never names it."""
    # Search for only the last part of the path, because the script may change its folder.
    name = re.escape(os.path.basename(file))
    found = re.search(
        rf"""(?<![^\s"'`;&|<>()=,:])((?:[\w.-]*/)*{name})(?![^\s"'`;&|<>()=,:])""", script
    )
    if found is None:
        return None
    before = script[: found.start()].rstrip("\"'")
    if re.search(rf"(?:{_WRITES})\Z", before):
        return None
    is_opened = before.endswith("open(") and re.match(
        r"""["'](\)|, *["'][ar])""", script[found.end() :]
    )
    is_read = is_opened or re.search(rf"(?:{_READS})\Z", before)
    return FileUse.READ if is_read and os.path.normpath(found[1]) == file else FileUse.UNKNOWN


def notice_on_uncopied_outputs(files: list[str], folders: list[str], script: str) -> str:
    """Return a notice about paths that nodes do not get because they match `outputs`, or "".

    `script` is the group's `setup` followed by its command.
    """
    texts = []
    placeholders = {file for file in files if os.path.basename(file) in _PLACEHOLDERS}
    if named := [quoted(file) for file in files if file not in placeholders]:
        cause = "files that match the outputs are left out of the copy"
        remedy = "if the command needs them, move them, or name the outputs more narrowly"
        texts.append(f"{cause}: {join_first_few(named, _NAMED_MAX)}; {remedy}")
    # Suggest `mkdir` to the user instead of creating the folders automatically.  A job that creates
    # these folders itself could fail if they already existed.
    if line := mkdir_for_output_folders(files, folders, script):
        cause = "folders that match the outputs are not copied"
        texts.append(f"{cause}, so unless the command makes them, begin it with `{line} &&`")
    return "; ".join(texts)


def mkdir_for_output_folders(
    files: list[str], folders: list[str], script: str, needed: Iterable[str] = ()
) -> str:
    """Return a `mkdir -p` command for the output folders that are not copied to a node, or "".

    `files` and `folders` are the omitted paths.  The `needed` folders are always included, unless
    `script` already creates them.
    """
    # If some folders contain a placeholder such as `.gitkeep`, create only those.  The other
    # folders are probably left over from earlier runs.
    wanted = (folders_with_placeholder(files).intersection(folders) or {*folders}).union(needed)
    innermost = sorted(wanted.difference(map(os.path.dirname, wanted)))
    made = script.partition("mkdir")[2]
    missing = [folder for folder in innermost[:_FOLDERS_MAX] if folder not in made]
    return shlex.join(["mkdir", "-p", *missing]) if missing else ""
