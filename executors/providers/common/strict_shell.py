"""Makes the shell of a job or of `setup` exit at the first failure, and name the line."""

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
    if shell and "bash" not in map(os.path.basename, shell):
        return (line,)
    # Remove the opt-out instead of running it, because dash exits at `set +o pipefail`.
    rest = line if shell else re.sub(rf"\A\s*{re.escape(GO_ON)}(?:;|(?=\n))", "", line)
    code = blank_text(rest)
    is_bash = bool(shell or find_bash_syntax(code))
    if rest != line:
        return (_PREFER_BASH, "/bin/sh", line) if is_bash else (rest,)
    # A mistake of `blank_text` may cost the line numbers, but never the options.
    script, possible = line, possible_code(line).strip()
    if re.search(_SEVERAL_PROGRAMS, possible):
        if re.search(_SEVERAL_PROGRAMS, code.strip()):
            script = _with_line_numbers(line, code, is_bash=is_bash)
        script = f"set {'-eo pipefail' if shell else '-e'}; {script}"
    if shell or not (is_bash or re.search(_PIPE, possible)):
        return (script,)
    assigned = re.findall(r"\b(\w+)=", code)
    inherited = "".join(f"{name}=${name} " for name in ("GROUPS", "UID") if name in assigned)
    return _PREFER_BASH if is_bash else _FIND_PIPEFAIL % inherited, "/bin/sh", script


def _with_line_numbers(line: str, code: str, *, is_bash: bool) -> str:
    """Record the line number before each statement, and print it after a failure.

    Dash has no $LINENO.  Only a shell knows all its quoting rules, so a local one confirms where
    statements begin.  A block, such as a loop, is one statement.
    """
    parser = (is_bash and shutil.which("bash")) or "/bin/sh"

    def is_complete(end: int) -> bool:
        text = os.fsencode(f"{{ :\n{line[:end]}\n}}")
        run = subprocess.run([parser, "-n"], input=text, capture_output=True, check=False)
        return run.returncode == 0

    found = [match.end() for match in re.finditer(r"(?:\A|[;\n])(?>(?:\s*\n)?)(?=\s*\S)", code)]
    if len(found) > _STATEMENTS_MAX or not is_complete(len(line)):
        return line
    starts = [found[0], *filter(is_complete, found[1:])]
    script = _REPORT + line[: starts[0]]
    for start, end in zip(starts, [*starts[1:], len(line)], strict=True):
        statement, number = line[start:end], str(line.count("\n", 0, start) + 1)
        # In a single line, the last program and an `exit` end the command in any shell.
        is_last_program = end == len(line) and not re.search(r"\||;\s*\S", code[start:])
        if "\n" not in line and (is_last_program or re.search(r"\bexit\b", code[start:end])):
            number = '""'
        # The call keeps `$?`, but it would overwrite these two variables.
        if not re.search(r"PIPESTATUS|\$\{?_\b", statement):
            script += f"{{ cr_at {number} $? && :; }} 2>/dev/null; "
        script += statement
    return script
