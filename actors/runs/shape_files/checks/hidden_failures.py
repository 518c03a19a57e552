"""Finds a failure that a job's shell hides, although it exits at the first one that it sees.

This is a heuristic, not a shell parser.  It reports nothing when a command is ambiguous.
"""

import os
import re
import shlex
from itertools import chain

from cluster_reconciler.actors.runs.shape_files.checks.jobs import local_folder_of
from cluster_reconciler.actors.runs.shape_files.checks.matrix_command import LINE_MAX
from cluster_reconciler.actors.runs.shape_files.checks.statements import statements_of
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.node.call_reads import beginning_of
from cluster_reconciler.executors.support.shell_code import (
    BEGIN,
    blank_text,
    unwrap_sh_c_script,
    without_comments,
)
from cluster_reconciler.executors.support.text import printable

_SHELLS = "sh", "ash", "dash", "bash", "ksh", "mksh", "zsh"
_HARMLESS = frozenset({
    ".", ":", "[", "[[", "break", "cd", "command", "continue", "date", "declare", "df", "echo",
    "eval", "exit", "export", "grep", "hostname", "local", "ls", "mkdir", "module", "nproc",
    "nvidia-smi", "popd", "printenv", "printf", "pushd", "pwd", "readonly", "rm", "seq", "set",
    "shopt", "sleep", "source", "test", "touch", "trap", "true", "ulimit", "umask", "uname",
    "unset", "which", "whoami", "yes",
})  # fmt: skip
"""Shell commands that only prepare, test or print something.  The user is not warned if a script
ignores their exit code.
"""
_EXPANSION = r"\$?\((?:[^()]|\([^()]*\))*\)|\$\{[^{}]*\}|\[\[.*?\]\]|[<>][&|]|&>"
_BEFORE_PIPE = r"([^|&\n]+)\|(?!\||\s*(?:head\b|grep\s+(?:-\w*q|[^|\n]*\|\|(?!\s*exit))))"
_HANDLES_BACKGROUND = (
    r"\|\|(?!\s*exit)|\$\?"  # It notes failures itself, as in `(a || touch failed) &`.
    r"|kill(?:all)?\s+(?:-\w+\s+)*(?:[%a-z]|\$\(jobs)"  # It ends a helper.
    r"|(?s:\bwait\b.*[\s;](?:test|\[\[?)[\s!]+(?:-[defrsx]\s|\"?\$\(|`))"  # It checks results.
    r"|(?s:\bwait[ \t]+(?:-n|\"?\$\w+\"?\s*;).*\bwait[ \t]*(?:$|[\n;]))"  # It has awaited each.
    r"|(?ms:(?:^|;)[ \t]*case\s(?:(?!\besac\b).)*[;&\n][ \t]*wait\b)"  # It may take another branch.
)
"""Matches a script that may be right although its `wait` ignores failures."""
_GROWING_LIST = r'\b(\w+)(?:\+=|="[^"\n]*\$\{?\1\b)'
"""Matches an assignment such as `pids="$pids $!"`."""
_SEVERAL_IDS = r'"?\$(?:\{\w+\[[@*]\]|\(jobs -\w*p|[\w{}!]+"?[ \t]+"?\$)'
_UNCLEAR = r"\b(?:case|function|while|until)\s|\(\)"


def check_hidden_failures(document: Document, checked: CheckedFile, path: Path) -> None:
    """Report a `setup` or job command that could exit with 0 although a part of it failed."""
    group = checked.groups[path]
    lines = {(*path, "setup"): group.lifecycle_setting("setup")}
    is_job = group.lifecycle_setting("restart") != "always"
    if group.command_line and is_job:
        line = f"{group.command_line} {shlex.join(group.short.get('args', group.boot.args))}"
        lines[*path, *group.command_key] = line
    shell = group.short.get("shell") or group.boot.shell
    is_strict = not shell or "bash" in map(os.path.basename, shell.split())
    for key_path, line in lines.items():
        if is_job and ".sh" in line and len(line) <= LINE_MAX and not document.faults:
            _check_scripts(document, key_path, local_folder_of(document, checked, path), line)
        is_judged = len(line) <= LINE_MAX and any(sign in line.strip() for sign in "|;&\n")
        if not is_judged or document.has_fault_about_key("shell", path):
            continue
        script = unwrap_sh_c_script(line) or (line, "bash -eo pipefail" if is_strict else shell)
        if found := _find_hidden_failure(*script):
            text, is_certain = found
            document.add_hazard_if(is_certain and is_job, key_path, HazardName.HIDDEN_FAILURE, text)


def _check_scripts(document: Document, key_path: Path, folder: str, line: str) -> None:
    """Report each shell script that `line` runs and whose `wait` could hide a failure."""
    scripts = {each.script for each in statements_of(folder, line)} if folder else ()
    for script in sorted(name for name in scripts if name.endswith(".sh")):
        body = beginning_of(folder, script)
        if len(body) <= LINE_MAX and (found := _find_hidden_failure(body, "sh", only_wait=True)):
            text, is_certain = found
            text = f"in {printable(script)}, {text}"
            document.add_hazard_if(is_certain, key_path, HazardName.HIDDEN_FAILURE, text)


def _find_hidden_failure(
    line: str, shell: str, *, only_wait: bool = False
) -> tuple[str, bool] | None:
    """Describe how `shell`, with its options, could hide a failure in the command, and say whether
    that is surely a mistake.  With `only_wait`, consider only programs in the background.
    """
    program, _, options = shell.strip().partition(" ")
    # Mark each `wait` for several ids now, because its arguments are blanked next.
    several = [
        _SEVERAL_IDS,
        *(rf"\$\{{?{name}\b(?!\[[^@*])" for name in re.findall(_GROWING_LIST, line)),
    ]
    code = blank_text(re.sub(rf"\bwait(?=[ \t]+(?:{'|'.join(several)}))", "wait -several", line))
    if os.path.basename(program) not in _SHELLS or re.search(r"\bset\s+\+e", code):
        return None
    is_unclear = re.search(_UNCLEAR, code) or "$?" in line
    code = re.sub(r"(&&?|\|)&?\s+", r"\1 ", re.sub(_EXPANSION, "_", code))
    # Nothing follows the last program of a branch of `if`.  Adding `||` exempts it below.
    code = re.sub(r"[;\n]\s*+(?:else\s|(?=elif\s))", " || _;", code)
    # A condition may fail, so leave it out.
    code = re.sub(r"(?s)\b(?:el)?if\s.*?\bthen\s", ":;", code)
    lists = [re.split(r"(?<!&)&(?!&)", part) for part in re.split(r"[;\n]", code)]
    background = [programs[:-1] for programs in lists if programs[1:]]
    found = _find_background_failure(
        without_comments(line, keeps_arithmetic=True), code, background
    )
    if found or is_unclear or only_wait:
        return found
    parts = (programs[-1].strip() for programs in lists)
    statements = [part for part in parts if part not in {"", "}", "fi", "exit"}]
    stops = re.search(r"\bset\s(?:[^\n;&|]*\s)?(?:-[a-zA-Z]*e|errexit)", f"set {options}\n{code}")
    earlier = [part.split("&&") for part in statements[:-1] if "||" not in part]
    # `a | b || exit` sees only the failure of `b`, but `a | b || true` is meant to ignore both.
    checked = "\n".join(part for part in statements if not re.search(r"\|\| ?(true|:)$", part))
    piped = re.findall(_BEFORE_PIPE, checked)
    has_pipefail = re.search(r"(?i)pipefail|pipestatus", options + line)
    if (not has_pipefail and any(map(failure_matters, piped))) or (
        not stops and any(failure_matters(programs[-1]) for programs in earlier)
    ):
        cause = f"`{program}` ignores a failure before `|`, `;` or the end of a line"
        return f"{cause}; use `bash -eo pipefail` in its place", False
    if any(failure_matters(first) for programs in earlier for first in programs[:-1]):
        cause = "after a failure before `&&`, the shell goes on with the next line"
        return f"{cause}; write `;` or a new line in place of `&&`", False
    return None


def _find_background_failure(
    line: str, code: str, background: list[list[str]]
) -> tuple[str, bool] | None:
    """Like `_find_hidden_failure`, for a pipeline in the background whose failure `wait` hides.

    Each list in `background` has pipelines that start one directly after the other.
    """
    # A `wait` directly after `kill` only lets the killed programs exit.
    code = re.sub(r"\bp?kill(?:all)?\s[^;&\n]*+[;\n]\s*+wait\b", "kill", code)
    uses_ids = "$!" in line and re.search(r'\bwait[ \t]+["$%-]|\b(?:p?kill|disown)\b', line)
    has_bare_wait = not uses_ids and re.search(rf"{BEGIN}wait[ \t]*(?:$|[\n;&}}])", code)
    waits_for_several = re.search(rf"{BEGIN}wait -several", code)
    if (has_bare_wait or waits_for_several) and any(map(failure_matters, chain(*background))):
        cause = (
            "a bare `wait` ignores the failures of programs in the background"
            if has_bare_wait
            else "`wait` with several ids ignores the failures of all programs but the last"
        )
        remedy = (
            'put `pids="$pids $!"` after each `&`, and wait with `for p in $pids; do wait $p || '
            "exit; done`, or use a `matrix`, which runs such programs as separate tasks"
        )
        may_be_right = re.search(_HANDLES_BACKGROUND, line) or _tests_a_variable_after_wait(line)
        return f"{cause}; {remedy}", not may_be_right
    # `$!` gives the id of a list's last pipeline only.  Any `)` ends a pattern of `case`.
    awaited = (last.rpartition(")")[2] for *_, last in background if "&&" not in last)
    # Of a pipeline that ended before `wait`, bash remembers only the last program's exit code.
    piped = re.findall(_BEFORE_PIPE, "\n".join(awaited))
    if "$!" in line and re.search(rf"{BEGIN}wait\s", code) and any(map(failure_matters, piped)):
        cause = "`wait` can miss a failure before `|` in the background"
        return f"{cause}; put the pipe in braces, as in `{{ a | tee log; }} &`", False
    return None


def _tests_a_variable_after_wait(line: str) -> bool:
    """Return whether a script sets and tests a variable after its last `wait`.

    It may count its results that way, as in `n=$(ls *.ok | wc -l); [ $n = 2 ]`.
    """
    rest = re.split(rf"{BEGIN}wait\b", line)[-1]
    assigned = set(re.findall(r"(?<![\w-])(\w+)\+?=", rest))
    conditions = re.findall(rf"{BEGIN}(?:! )?(?:test\s|\[|\(\()([^\n;&|]*)", rest)
    return not assigned.isdisjoint(re.findall(r"(?<![\w-])\w+", " ".join(conditions)))


def failure_matters(pipeline: str) -> bool:
    """Return whether the user would want to know if the last command of a shell pipeline failed.

    That is not so for housekeeping, such as `echo`, setting a variable or activating an
    environment.
    """
    last = pipeline.rpartition("|")[2].rpartition("{ ")[2].strip("{ \t")
    words = re.sub(
        r"^(?:do\s+|for\s.*|done\b.*|\w+=\S*\s*)*(?:exec\s+\d?[<>].*)?", "", last
    ).split()
    return bool(words) and words[0] not in _HARMLESS and words[1:2] != ["activate"]
