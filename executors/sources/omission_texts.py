"""Puts into words what a node lacks, why, and which setting sends it."""

import json
import os
import re
import shlex
from typing import assert_never

from msgspec import Struct

from cluster_reconciler.executors.node.secret_values import ENV_FILE_NAME
from cluster_reconciler.executors.sources.listings import SOURCE_SUFFIXES
from cluster_reconciler.executors.sources.omissions import (
    FILES_MAX,
    Cause,
    Omission,
    free_outputs_folder,
)
from cluster_reconciler.executors.support.text import join_first_few, printable, quoted

LINKS_LEAD_OUT = "links that lead out of this folder are copied without their targets"
_NAMED_MAX = 3
_ENTRIES_MAX = 20


class Settings(Struct, frozen=True):
    """Where and how the user writes a group's settings."""

    copy: str
    base: str
    """The folder at which the relative paths of the settings begin."""
    has_inputs: bool
    """Whether the group has the key `inputs` already, which TOML does not allow twice."""
    are_options: bool = False


def describe_omission(omission: Omission, settings: Settings) -> str:  # noqa: PLR0912
    """Return a message with the files that nodes lack, the cause and the remedy."""
    files = join_first_few([*map(quoted, omission.paths)], _NAMED_MAX)
    on_node = json.dumps(omission.on_node, ensure_ascii=False)
    add = _advice_to_add_inputs(omission, settings)
    path = os.path.join(settings.copy, omission.paths[0])
    # Never advise `inputs` for a `.env`, because that would upload any secrets in it.
    is_env_file = re.fullmatch(ENV_FILE_NAME, os.path.basename(path)) and os.path.isfile(path)
    match cause := Cause.ENV_FILE if is_env_file and len(omission.inputs) == 1 else omission.cause:
        case Cause.ENV_FILE:
            key = "--env-file" if settings.are_options else "env_file"
            text = (
                f"nodes lack {files}; remove the part of the command that reads this file, and "
                f"let {key} set its variables"
            )
        case Cause.IGNORED | Cause.EXCLUDED:
            if omission.total > 1:
                first = "first " if omission.total == FILES_MAX else ""
                missing = omission.ignored + omission.excluded
                files = f"{missing} of the {first}{omission.total} files in {files}"
            causes = {"Git's ignore rules": omission.ignored, "copy_exclude": omission.excluded}
            remedy = add if omission.ignored else f"remove that pattern, or {add}"
            text = (
                f"the copy lacks {files} because of {' and '.join(filter(causes.get, causes))}; "
                f"to send what is missing, {remedy}"
            )
        case Cause.NOT_CODE:
            text = (
                f"the copy lacks {files}, because it leaves out what matches `outputs`, fetched "
                "results, env_file and the data of a matrix; if the command needs that file, "
                "move it, or name the outputs more narrowly"
            )
        case Cause.VIRTUAL_ENVIRONMENT:
            text = (
                f"the copy lacks {files}, because virtual environments are not copied; use the "
                "absolute path of one that the machine has, or `requirements`"
            )
        case Cause.IN_OUTPUTS_FOLDER:
            name = free_outputs_folder(settings.base)
            key = f'set outputs_to = "{name}" in each group that has outputs'
            remedy = f"add --outputs-to {name}" if settings.are_options else key
            text = (
                f"the copy lacks {files}, because it leaves out the folder to which outputs are "
                f"fetched; to send the files that Git tracks there, {remedy}"
            )
        case Cause.EMPTY_FOLDER:
            text = (
                f"the copy lacks the folder {files}; if the command writes there, begin it with "
                f"`{shlex.join(['mkdir', '-p', *omission.paths])} &&`"
            )
        case Cause.OUTSIDE if omission.paths[0].endswith(SOURCE_SUFFIXES):
            text = (
                f"nodes lack {files}, because it is outside the folder of copy; "
                f"{_advice_to_copy_parent(omission.paths[0], settings)}"
            )
        case Cause.OUTSIDE:
            text = (
                f"nodes lack {files}, because it is outside the folder of copy; {add}, and let the "
                f"command read {on_node} in the node's working folder; if the command writes "
                "there instead, give it a path inside the copy, and list that path in `outputs`"
            )
        case Cause.RENAMED:
            text = (
                f"nodes lack {files}, because inputs sends it under another name; let the command "
                f"read {on_node} in the node's working folder"
            )
        case Cause.REPOSITORY if omission.inputs:
            text = (
                f"the copy has no .git; to send it, {add}; that sends the whole history and any "
                "token in .git/config, and each commit or other change in .git then makes the "
                "results stale"
            )
        case Cause.REPOSITORY:
            text = (
                "the copy has no .git, and that of a worktree or submodule cannot be sent; "
                "pass the commit to the command in a variable of env"
            )
        case Cause.LINK_LEADS_OUT:
            remedy = add if omission.inputs else "remove the links, and pass any secret in env_file"
            text = f"{LINKS_LEAD_OUT}: {files}; unless the nodes have those targets, {remedy}"
        case Cause.LINK_TARGET_UNSENT:
            text = (
                f"nodes get only broken links in place of {files}, because the targets are not "
                f"copied; to send the folder or file with the targets, {add}"
            )
        case Cause.ANNEX_UNFETCHED:
            text = (
                f"git-annex has not fetched the content of {files}; if the command needs it, run "
                "`git annex get` in that repository"
            )
        case Cause.LFS_UNFETCHED:
            text = (
                f"nodes get only Git LFS pointers in place of {files}; to fetch the content, run "
                "`git lfs install && git lfs pull` in that repository"
            )
        case _:
            assert_never(cause)
    return printable(text)


def _advice_to_copy_parent(script: str, settings: Settings) -> str:
    """Return the advice to copy a folder that has the script and the modules that it imports."""
    top = os.path.commonpath([settings.copy, os.path.normpath(f"{settings.copy}/{script}")])
    copy, inner = os.path.relpath(top, settings.base), os.path.relpath(settings.copy, top)
    return (
        f"set copy to {quoted(copy)}, begin the command with `cd {shlex.quote(inner)};`, and put "
        f"{inner}/ before the paths of its outputs"
    )


def _advice_to_add_inputs(omission: Omission, settings: Settings) -> str:
    """Return the advice to add the entries of `inputs` that send the missing files."""
    pairs = [
        (name, os.path.relpath(os.path.join(settings.copy, source), settings.base))
        for name, source in omission.inputs[:_ENTRIES_MAX]
    ]
    if settings.are_options:
        return "add " + " ".join(shlex.join(["--inputs", "=".join(pair)]) for pair in pairs)
    entries = ", ".join(
        " = ".join(json.dumps(path, ensure_ascii=False) for path in pair) for pair in pairs
    )
    return f"add {entries} to inputs" if settings.has_inputs else f"add inputs = {{ {entries} }}"
