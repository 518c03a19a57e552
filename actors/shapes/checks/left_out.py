"""Words the notice on the files and folders that a group's `outputs` keep out of its copy."""

import os
import shlex

from cluster_reconciler.executors.text import quoted, some

_NAMED_MAX = 3
_FOLDERS_MAX = 8
_PLACEHOLDERS = ".gitkeep", ".keep", ".gitignore", ".placeholder"
"""The files by which Git keeps a folder that is otherwise empty."""


def notice_on_left_out(files: list[str], folders: list[str], script: str) -> str:
    """Return the notice, or "" if nothing can be missed.  `script` is the setup and the command."""
    texts = []
    placeholders = {file for file in files if os.path.basename(file) in _PLACEHOLDERS}
    if named := [quoted(file) for file in files if file not in placeholders]:
        cause = "files that match the outputs are left out of the copy"
        remedy = "if the command needs them, move them, or name the outputs more narrowly"
        texts.append(f"{cause}: {some(named, _NAMED_MAX)}; {remedy}")
    # If some folders are kept on purpose, the others are probably from earlier runs.
    wanted = {*map(os.path.dirname, placeholders)}.intersection(folders) or {*folders}
    innermost = sorted(wanted.difference(map(os.path.dirname, wanted)))
    made = script.partition("mkdir")[2]
    # Making them for the job would break one that does so itself.
    if missing := [folder for folder in innermost[:_FOLDERS_MAX] if folder not in made]:
        cause = "folders that match the outputs are not copied"
        line = shlex.join(["mkdir", "-p", *missing])
        texts.append(f"{cause}, so unless the command makes them, begin it with `{line} &&`")
    return "; ".join(texts)
