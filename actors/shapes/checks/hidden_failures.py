"""Detects job and setup commands that would exit with 0 although one of their programs failed.

This is a heuristic, not a shell parser.  It reports nothing when a command is ambiguous.
"""

import os
import re
import shlex
from contextlib import suppress

from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable

_WITH_PIPEFAIL, _WITHOUT_PIPEFAIL = ("bash", "ksh", "mksh", "zsh"), ("sh", "ash", "dash")
_HARMLESS = frozenset({
    ".", ":", "[", "[[", "cd", "date", "declare", "df", "echo", "eval", "export", "hostname",
    "local", "ls", "mkdir", "module", "nproc", "nvidia-smi", "popd", "printenv", "printf", "pushd",
    "pwd", "readonly", "rm", "seq", "set", "shopt", "sleep", "source", "test", "touch", "trap",
    "true", "ulimit", "umask", "uname", "unset", "which", "whoami", "yes",
})  # fmt: skip
"""Shell commands that only prepare or print something.  The user is not warned if a script ignores
their exit code.
"""
_LINE_MAX = 8192
"""The maximum length, in characters, of a shell command that is checked for ignored exit codes.
The limit exists because some of the regular expressions take quadratic time.
"""

_NO_CODE = (
    r"""(?s)(?P<nothing>\\\n|(?<![^\s;])#[^\n]*)|\\.|'[^']*+'|"(?>(?:\\.|[^"\\])*)"|`[^`]*+`"""
    r"""|(?<!<)<<-?[ \t]*['"\\]?(?P<end>\w+)['"]?(?P<rest>[^\n]*).*?(?:\n\t*(?P=end)(?![^\n])|\Z)"""
)
"""Matches the comments, quoted text and here-documents in a shell command.  They are blanked out
before the command is checked, so that a quoted `|` is not taken for a pipe.
"""
_EXPANSION = r"[$<>=]\((?:[^()]|\([^()]*\))*\)|\$\{[^{}]*\}|\[\[.*?\]\]|[<>][&|]|&>"
_UNCLEAR = r"\bcase\s|\(\)|\bfunction\s|\bset\s+\+e"
_KEYWORDS = r"^(?:[\s({]|(?:then|do|else|time)\s)*"
_CONDITION = r"(?:if|elif|while|until|for|!)\s"
_STOPS_EARLY = r"\s*(?:head\b|grep\s+-\w*q)"
"""A pattern for programs that stop reading their input early.  With pipefail, the program before
them would fail with SIGPIPE.
"""


def check_hidden_failures(document: Document, path: Path, group: GroupTable) -> None:
    """Warn if the group's `setup` or job command could exit with 0 although a part of it failed.

    An example is `python train.py | tee log`, where the shell reports only the exit code of `tee`.
    """
    lines = {(*path, "setup"): group.lifecycle_setting("setup")}
    if group.lifecycle_setting("restart") != "always":
        args = shlex.join(group.short.get("args", group.boot.args))
        for key_path, line in (
            ((*path, "command"), group.short.get("command", "")),
            ((*path, "boot", "start_swactor_command"), group.boot.start_swactor_command),
        ):
            lines[key_path] = line and f"{line} {args}".strip()
    shell = group.short.get("shell") or group.boot.shell or "sh"
    for key_path, line in lines.items():
        is_judged = len(line) <= _LINE_MAX and any(sign in line.strip() for sign in "|;\n")
        if not is_judged or document.has_fault_about_key("shell", path):
            continue
        if text := _hidden_failure_warning(line, shell, has_shell_key=not document.is_from_options):
            document.add_caution(key_path, text, LoggedNotice)


def _hidden_failure_warning(line: str, shell: str, *, has_shell_key: bool) -> str | None:
    """Return a warning if the shell command could exit with 0 although a part of it failed."""
    if inner := unwrap_sh_c_script(line):
        return _hidden_failure_warning(*inner, has_shell_key=False)
    program, _, options = shell.strip().partition(" ")
    name, code = os.path.basename(program), _blank_non_code(line)
    if name not in _WITH_PIPEFAIL + _WITHOUT_PIPEFAIL or re.search(_UNCLEAR, code):
        return None
    statements, settings = _foreground_statements(code), f"set {options}\n{code}"
    stops = re.search(r"\bset\s(?:[^\n;&|]*\s)?(?:-[a-zA-Z]*e|errexit)|\$\?", f"{settings}\n{line}")
    goes_on = not stops and _goes_on_after_failure(statements)
    if not re.search(r"(?i)pipefail|pipestatus", options + line) and any(
        map(_has_unchecked_pipeline, statements)
    ):
        cause = "a pipeline has only the exit code of its last program, so a failure before `|`"
        flags = "-eo pipefail" if goes_on else "-o pipefail"
        if name in _WITH_PIPEFAIL:
            remedy = f"begin with `set {flags};`"
        elif has_shell_key:
            remedy = f'give the group shell = "bash {flags}"'
        else:
            remedy = f"run it with `bash {flags} -c '...'`"
        return f"{cause} would count as a success; {remedy}"
    if goes_on:
        cause = "the shell continues after a program fails, and only the last exit code counts"
        return f"{cause}; begin with `set -e;`, or join the programs with &&"
    return None


def unwrap_sh_c_script(line: str) -> tuple[str, str] | None:
    """Return `(script, shell)` if the command line is just `sh -c SCRIPT`, or else None.

    This is how users pass a shell pipeline to the `run` subcommand.
    """
    with suppress(ValueError):
        *words, script = shlex.split(line)
        shell = " ".join(words).removeprefix("exec ")
        if re.fullmatch(r"[\w/.-]*sh(?: -\w+| pipefail| errexit)* -[a-z]*c[a-z]*", shell):
            return script, shell
    return None


def _blank_non_code(line: str) -> str:
    """Blank out the quoted strings, comments and expansions in a shell command line.

    For example, `echo "a|b" | wc` becomes `echo _ | wc`.  Any `|`, `;` or newline that is left is a
    real shell operator.
    """

    def placeholder_for(match: re.Match[str]) -> str:
        """Return the filler, such as `_`, that replaces a quoted string, comment or expansion."""
        # Blank out a here-document, but keep the rest of its first line, such as `| wc` in
        # `cat <<EOF | wc`.
        if match["end"]:
            # Turn a second `<<` into `<`, so that the recursion goes only one level deep.
            return "_" + _blank_non_code(match["rest"].replace("<<", "<"))
        return " " if match["nothing"] else "_"

    code, count = re.sub(_NO_CODE, placeholder_for, line), 1
    while count:
        code, count = re.subn(_EXPANSION, lambda match: "=_" if match[0][0] == "=" else "_", code)
    return code


def _foreground_statements(code: str) -> list[str]:
    """Split shell code into statements, leaving out those that run in the background."""
    joined = re.sub(r"(&&|\|)\s+", r"\1 ", code.replace("|&", "|"))
    statements = (
        re.split(r"(?<!&)&(?!&)", part)[-1].strip() for part in re.split(r"[;\n]", joined)
    )
    return [statement for statement in statements if statement]


def _goes_on_after_failure(statements: list[str]) -> bool:
    """Return whether the shell would run another statement after an important one has failed."""
    may_have_failed = False
    for statement in statements:
        # Reset the flag at `else` or `elif`, because this branch never runs after the previous one.
        if re.match(r"(?:else|elif)\b", statement):
            may_have_failed = False
        # Skip these shell words.  They keep the previous exit code, so they cannot hide a failure.
        if statement in {"fi", "}", ")", "else", "exit"}:
            continue
        if may_have_failed:
            return True
        may_have_failed = "||" not in statement and any(
            map(_failure_matters, _split_into_pipelines(statement))
        )
    return False


def _split_into_pipelines(statement: str) -> list[str]:
    """Split a shell statement into its pipelines, at `&&` and `||`.

    Return an empty list for the head or end of a block, such as `if ...` or `done`.
    """
    rest = re.sub(_KEYWORDS, "", statement + " ")
    is_empty = re.match(rf"{_CONDITION}|(?:fi|done)\b|[)}}]|$", rest)
    return [] if is_empty else re.split(r"&&|\|\|", rest)


def _has_unchecked_pipeline(statement: str) -> bool:
    """Return whether a shell statement pipes an important command into another, as in `python
    train.py | tee log`.

    The shell reports only the last command's exit code, so a failure of the first would go
    unnoticed.
    """
    if re.search(r"\|\|\s*(?:true|:)[\s)}]*$", statement):
        return False
    pipelines = (pipeline.split("|") for pipeline in _split_into_pipelines(statement))
    return any(
        any(map(_failure_matters, stages[:-1]))
        and not any(re.match(_STOPS_EARLY, s) for s in stages[1:])
        for stages in pipelines
    )


def _failure_matters(pipeline: str) -> bool:
    """Return whether the user would want to know if the last command of a shell pipeline failed.

    That is not so for housekeeping, such as `echo`, setting a variable or activating an
    environment.
    """
    last = pipeline.rpartition("|")[2].strip("({ \t)")
    words = re.sub(r"^(?:\w+=\S*\s*)*(?:exec\s+\d?[<>].*)?", "", last).split()
    return bool(words) and words[0] not in _HARMLESS and words[1:2] != ["activate"]
