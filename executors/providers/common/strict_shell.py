"""Makes the shell of a job or of `setup` exit at the first failure, and name the line.

The additions are made when the command is sent to its node, so they are part of no digest.  Here,
`line` is the user's text, and `code` is that text with its strings and comments blanked out.
"""

import os
import re
import shutil
import subprocess
from functools import lru_cache

from cluster_reconciler.executors.node.reasons import ENDED_AT, GO_ON
from cluster_reconciler.executors.support.shell_code import (
    blank_text,
    find_bash_syntax,
    possible_code,
)

_STATEMENTS_MAX = 300
"""The most statements that are numbered, because each takes a run of the local shell."""
_PIPE = r"(?<![|>])\|(?!\|)"
_SEVERAL_PROGRAMS = rf"{_PIPE}|[;\n]\s*+[^\s}}]"
_POSSIBLE_START = r"(?:\A|[;\n])(?>(?:\s*\n)?)(?=\s*\S)"
"""A match ends where a statement may begin: at the start, or after `;` or a line break."""

# These two choose the shell on the node, and run the script `$1` in it.  Under sshd, Debian's bash
# reads ~/.bashrc unless it gets --norc.
_PREFER_BASH = """command -v bash >/dev/null && exec bash --norc -o pipefail -c "$1"
command set -o pipefail 2>/dev/null; eval "shift; $1\""""
# For a pipe alone, `echo "a\tb"` and `{a,b}` must keep the meaning that they have in dash.  So
# must `UID=5`: bash treats such a variable as an ordinary one if it inherits it, at the `%s`.
_FIND_PIPEFAIL = """command set -o pipefail 2>/dev/null || {
  command -v bash >/dev/null && %sexec bash --norc +B -O xpg_echo -o pipefail -c "$1"
  echo "warning: this machine has no bash, so a failure before | counts as a success" >&2
}; eval "shift; $1\""""
# `cr_at NUMBER $?` records a line number, and the trap prints it if `set -e` has ended the shell.
# `trap` is quoted so that a keeper, which looks for that word, sees no trap for the stop signal.
_REPORT = (
    "cr_line=; cr_at() { cr_line=$1; return $2; }; "
    "'trap' '{ cr_end=$?:$-:$cr_line; set +x; } 2>/dev/null; case $cr_end in 0:*|*:) ;; "
    f"""*e*) echo "{ENDED_AT}$cr_line" >&2 || :;; esac' EXIT; """
)


@lru_cache(maxsize=256)
def strict_arguments(line: str, shell: tuple[str, ...]) -> tuple[str, ...]:
    """Return what follows `-c` when a job's command or a `setup` runs in `shell`.

    An empty `shell` is the default.  Of the others, only bash is made strict.  The options are set
    in the script, so they do not apply to a login profile.
    """
    if shell:
        is_bash = "bash" in map(os.path.basename, shell)
        return (_stop_at_failure(line, "-eo pipefail", is_bash=True) if is_bash else line,)
    # Remove the opt-out instead of running it, because dash exits at `set +o pipefail`.
    rest = re.sub(rf"\A\s*{re.escape(GO_ON)}(?:;|(?=\n))", "", line)
    needs_bash = bool(find_bash_syntax(blank_text(rest)))
    has_opted_out = rest != line
    if has_opted_out:
        return (_PREFER_BASH, "/bin/sh", line) if needs_bash else (rest,)
    script = _stop_at_failure(line, "-e", is_bash=needs_bash)
    if needs_bash:
        return _PREFER_BASH, "/bin/sh", script
    if re.search(_PIPE, possible_code(line)):
        return _FIND_PIPEFAIL % _variables_to_inherit(line), "/bin/sh", script
    return (script,)


def _variables_to_inherit(line: str) -> str:
    """Return a prefix such as `UID=$UID ` for the special variables of bash that `line` assigns."""
    assigned = re.findall(r"\b(\w+)=", blank_text(line))
    return "".join(f"{name}=${name} " for name in ("GROUPS", "UID") if name in assigned)


def _stop_at_failure(line: str, options: str, *, is_bash: bool) -> str:
    """Add `set OPTIONS` and line numbers to a command that runs several programs."""
    # Ask `possible_code`, so that a mistake of `blank_text` can cost only the line numbers.
    if not re.search(_SEVERAL_PROGRAMS, possible_code(line).strip()):
        return line
    return f"set {options}; {_with_line_numbers(line, is_bash=is_bash)}"


def _with_line_numbers(line: str, *, is_bash: bool) -> str:
    """Record the line number before each statement, because dash has no $LINENO."""
    code = blank_text(line)
    starts = _find_statement_starts(line, code, is_bash=is_bash)
    if not starts:
        return line
    script = _REPORT + line[: starts[0]]
    for start, end in zip(starts, [*starts[1:], len(line)], strict=True):
        statement = line[start:end]
        # The call of `cr_at` keeps `$?`, but it would overwrite these two variables.
        if not re.search(r"PIPESTATUS|\$\{?_\b", statement):
            number = _number_to_report(line, code, start, end)
            script += f"{{ cr_at {number} $? && :; }} 2>/dev/null; "
        script += statement
    return script


def _number_to_report(line: str, code: str, start: int, end: int) -> str:
    """Return the line number of the statement `line[start:end]`, or `""` to report nothing.

    In a single line, the last program and an `exit` end the command in any shell.  Their failure is
    not reported, because the advice to opt out would not help.
    """
    is_last_program = end == len(line) and not re.search(r"\||;\s*\S", code[start:])
    if "\n" not in line and (is_last_program or re.search(r"\bexit\b", code[start:end])):
        return '""'
    return str(line.count("\n", 0, start) + 1)


def _find_statement_starts(line: str, code: str, *, is_bash: bool) -> list[int]:
    """Return the offsets at which statements begin, or none if `line` is not to be numbered.

    Only a shell knows all its quoting rules, so a local one confirms that the text before an offset
    is complete.  A block, such as a loop, is therefore one statement.
    """
    if not re.search(_SEVERAL_PROGRAMS, code.strip()):
        return []
    parser = (is_bash and shutil.which("bash")) or "/bin/sh"
    starts = [match.end() for match in re.finditer(_POSSIBLE_START, code)]
    if len(starts) > _STATEMENTS_MAX or not _is_complete(line, parser):
        return []
    return [starts[0], *(start for start in starts[1:] if _is_complete(line[:start], parser))]


def _is_complete(text: str, parser: str) -> bool:
    """Return whether the shell `parser` finds no open quote, block or here-document in `text`."""
    # An open here-document is no syntax error by itself, but it swallows the closing brace.
    block = os.fsencode(f"{{ :\n{text}\n}}")
    run = subprocess.run([parser, "-n"], input=block, capture_output=True, check=False)
    return run.returncode == 0
