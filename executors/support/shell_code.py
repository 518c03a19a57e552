"""Finds operators and keywords in a shell command.  This is a heuristic, not a shell parser."""

import re
import shlex
from contextlib import suppress

IN_BACKGROUND = (
    "a job's command must not end in `&`, because the job would succeed before its work is done",
    "remove the `&`, or add `wait $!` after it",
)
BEGIN = r"(?:^|[\n;&|({]|\b(?:then|do|else|if|while|until)[ \t])[ \t]*+"
"""Matches what precedes the name of a program."""
_OF_BASH = (
    rf"{BEGIN}(source|shopt|pushd|declare|function|\[\[)(?=\s)"
    r"|\bset\s[^\n;&|]{0,80}o (pipefail)\b|(<\(|<<<|&>|\|&|=\(|\{\d+\.\.\d+\})"
)
_IN_PARENTHESES = r"\((?>(?:[^()]|\([^()]*\))*)\)"
_TEXT = (
    r"""(?s)(?P<nothing>\\\n|(?<![^\s;])#[^\n]*)|\\.|'[^']*+'|`[^`]*+`"""
    rf"""|"(?>(?:\\.|\${_IN_PARENTHESES}|[^"\\])*)"|\({_IN_PARENTHESES}\)"""
    r"""|(?<!<)<<-?[ \t]*['"\\]?(?P<end>[^\s'";&|<>()]+)['"]?(?P<rest>[^\n]*)"""
    r".*?(?:\n\t*(?P=end)(?![^\n])|\Z)"
)
_CLEAR_TEXT = (
    r"""(?s)\\.|'[^']*+'|"(?>(?:\\.|\$\{\w+\}|(?!\$[({])[^"\\`])*)"|((?:["`#]|\$'|<<).*)"""
)


def blank_text(line: str) -> str:
    """Blank out a command's comments, strings, arithmetic and here-documents, and keep its length.

    For example, `echo "a|b" | wc` becomes `echo _____ | wc`.
    """

    def filler_for(match: re.Match[str]) -> str:
        if not match["end"]:
            return (" " if match["nothing"] else "_") * len(match[0])
        # Keep the rest of a here-document's first line, such as `| wc` in `cat <<EOF | wc`.  Drop a
        # second `<<`, so that the recursion goes only one level deep.
        rest = blank_text(match["rest"].replace("<<", "< "))
        return ("_" * (match.start("rest") - match.start()) + rest).ljust(len(match[0]))

    return re.sub(_TEXT, filler_for, line)


def without_comments(line: str, *, keeps_arithmetic: bool = False) -> str:
    """Replace each of a command's comments with a space, and by default its arithmetic too."""

    def replacement_for(match: re.Match[str]) -> str:
        is_dropped = match["nothing"] or (match[0].startswith("((") and not keeps_arithmetic)
        return " " if is_dropped else match[0]

    return re.sub(_TEXT, replacement_for, line)


def possible_code(line: str) -> str:
    """Drop only text that is clearly quoted.  From the first doubt on, everything is kept."""
    return re.sub(_CLEAR_TEXT, lambda match: match[1] or "_", line)


def find_bash_syntax(code: str) -> str | None:
    """Return the first word or operator in blanked code that only bash knows."""
    match = re.search(_OF_BASH, code)
    return match and next(filter(None, match.groups()))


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


def ends_in_background(line: str) -> bool:
    """Return whether a command or its `sh -c` script ends in `&`, and so exits with 0 at once."""
    script, _ = ("&" in line and unwrap_sh_c_script(line)) or (line, "")
    return "&" in script and re.search(r"(?<!&)&\s*\Z", blank_text(script)) is not None
