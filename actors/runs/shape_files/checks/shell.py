"""Checks `shell`, and notices command lines that /bin/sh will not run as their author expects."""

import os
import re
import shlex
from collections.abc import Iterator

from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.support.shell_code import (
    BEGIN,
    IN_BACKGROUND,
    blank_text,
    ends_in_background,
    find_bash_syntax,
)
from cluster_reconciler.executors.support.text import quoted
lazy from cluster_reconciler.actors.runs.shape_files.checks import requirements

_SIGNS = (
    "source", "shopt", "pushd", "declare", "function", "pipefail", "activate", "module",
    "[[", "<(", "<<<", "&>", "..",
)  # fmt: skip
"""Substrings that suggest that a command uses bash syntax.  They are a quick first test: the slower
regular expressions run only on commands that contain one.
"""
_ACTIVATES = rf"{BEGIN}((conda|mamba|micromamba)[ \t]+activate\b|source activate(?= +[\w$~./]))"
_MAY_DEFINE_CONDA = rf"{BEGIN}(?:\.|eval|module|ml|source(?! activate ))\s"
"""Matches the commands that can define conda's shell function, or put conda on the PATH."""
_PLAIN_BASH = r"(?:\S*/)?bash(?: +(?:-[euxo]+|pipefail))*"
"""Matches a `shell` that runs bash without reading a profile."""


def check_shell(document: Document, path: Path, group: GroupTable) -> None:
    """Check the group's `shell`, and add a notice for a command that needs more than it offers."""
    if shell := group.short.get("shell") or group.boot.shell:
        key_path = (*path, "shell") if "shell" in group.short else (*path, "boot", "shell")
        if not _starts_with_program_name(shell):
            expected = 'a shell and its options, such as "bash" or "bash -l"'
            document.add_fault(key_path, expected, quoted(shell))
        elif re.fullmatch(_PLAIN_BASH, shell):
            _warn_of_activation_in_bash(document, path, group)
        return
    is_job = group.lifecycle_setting("restart") != "always"
    for key_path, line in _shell_commands_of_group(path, group):
        is_main = key_path == (*path, "command") or key_path[-1] == "start_swactor_command"
        gets_bash = key_path[-1] == "setup" or (is_job and is_main)
        if _has_refused_activation(group, line):
            continue
        if any(sign in line for sign in _SIGNS) and (
            text := _needs_bash_notice(line, gets_bash=gets_bash)
        ):
            if not document.has_fault_about_key("shell", path):
                document.add_notice(key_path, text)
            return


def check_background_job(document: Document, path: Path, group: GroupTable) -> None:
    """Report a job whose command ends in `&`, and so would succeed at once."""
    line = f"{group.command_line} {shlex.join(group.short.get('args', group.boot.args))}"
    if group.lifecycle_setting("restart") != "always" and ends_in_background(line):
        document.add_hazard(
            (*path, *group.command_key), HazardName.HIDDEN_FAILURE, "; ".join(IN_BACKGROUND)
        )


def _warn_of_activation_in_bash(document: Document, path: Path, group: GroupTable) -> None:
    """Add a notice for `conda activate` in a bash that has no way to get conda's function."""
    # Bash reads the file that BASH_ENV names, and an image can set that variable too.
    has_image = group.short.get("image") or group.shape.image
    if has_image or "BASH_ENV" in (group.short.get("env") or group.boot.env):
        return
    for key_path, line in _shell_commands_of_group(path, group):
        if _has_refused_activation(group, line):
            continue
        match = _find_activation(blank_text(line)) if "activate" in line else None
        # `source activate` can work in bash, and nodes inherit the functions that were exported.
        if match and match[2] and f"BASH_FUNC_{match[2]}%%" not in os.environ:
            document.add_caution(key_path, _activation_notice(match), LoggedNotice)
            return


def _has_refused_activation(group: GroupTable, line: str) -> bool:
    """Return whether the check of `requirements` or `install` refuses an activation in `line`."""
    has_packages = group.lifecycle_setting("requirements") or any(
        group.lifecycle_setting("install") or ()
    )
    if not (has_packages and "activate" in line and line == group.command_line):
        return False
    switch = requirements.find_python_switch(line, group.lifecycle_setting("setup") or "")
    return bool(switch and switch.is_hazard)


def _find_activation(code: str) -> re.Match[str] | None:
    """Find where shell code activates a conda environment without having set conda up."""
    match = re.search(_ACTIVATES, code)
    return None if not match or re.search(_MAY_DEFINE_CONDA, code[: match.start(1)]) else match


def _activation_notice(activation: re.Match[str]) -> str:
    """Return the notice for a command such as `conda activate NAME`."""
    # Do not advise `bash -l`: `conda init` writes to ~/.bashrc, which on Debian returns at once in
    # a shell that is not interactive.
    tool = activation[2] or "conda"
    run = "conda run --no-capture-output" if tool == "conda" else f"{tool} run"
    cause = f"`{activation[1]}` needs a shell function that nodes do not have"
    return f"{cause}; remove it, and put `{run} -n NAME` before each program"


def _starts_with_program_name(shell: str) -> bool:
    """Return whether a `shell` setting begins with a program name, as "bash -l" does."""
    try:
        words = shlex.split(shell)
    except ValueError:
        return False
    return bool(words and words[0] and not words[0].startswith("-"))


def _shell_commands_of_group(path: Path, group: GroupTable) -> Iterator[tuple[Path, str]]:
    """Yield (key path, command) for each shell command in the group, such as its `setup`."""
    short, boot = group.short, group.boot
    yield (*path, "setup"), group.lifecycle_setting("setup")
    yield (*path, "command"), short.get("command", "")
    yield (*path, "boot", "start_swactor_command"), boot.start_swactor_command
    yield (*path, "before_stop"), short.get("before_stop", "")
    yield (*path, "boot", "before_stop"), boot.before_stop
    for key_path, lines, ready in (
        (("verify",), short.get("verify", ()), short.get("ready")),
        (("boot", "verify_commands"), boot.verify_commands, boot.ready),
    ):
        yield from (((*path, *key_path, number), line) for number, line in enumerate(lines))
        if ready:
            yield (*path, *key_path[:-1], "ready", "command"), ready.command


def _needs_bash_notice(line: str, *, gets_bash: bool) -> str | None:
    """Return a warning if the command needs bash or a login profile, which `/bin/sh` lacks."""
    code = blank_text(line)
    if (activation := _find_activation(code)) and (activation[2] or not gets_bash):
        return _activation_notice(activation)
    if not gets_bash and (word := find_bash_syntax(code)):
        return (
            f'/bin/sh runs this command, and may not know `{word}`; add shell = "bash" to the group'
        )
    # Do not warn if the command contains `. FILE` or `eval`, which might define `module` itself.
    if re.search(rf"{BEGIN}module load\b", code) and not re.search(rf"{BEGIN}(\.|eval) ", code):
        cause = "`module load` needs a function from your profile, which /bin/sh does not read"
        return f'{cause}; add shell = "bash -l" to the group'
    return None
