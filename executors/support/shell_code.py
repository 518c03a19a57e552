"""Finds operators and keywords in a shell command.  This is a heuristic, not a shell parser."""

import re

IN_BACKGROUND = (
    "a job's command must not end in `&`, because the job would succeed before its work is done; "
    "remove the `&`, or add `wait` after it"
)
BEGIN = r"(?:^|[\n;&|({]|\b(?:then|do|else|if|while|until)[ \t])[ \t]*+"
"""Matches what precedes the name of a program."""
_OF_BASH = (
    rf"{BEGIN}(source|shopt|pushd|declare|function|\[\[)(?=\s)"
    r"|\bset\s[^\n;&|]{0,80}o (pipefail)\b|(<\(|<<<|&>|\|&|=\(|\{\d+\.\.\d+\})"
)
_TEXT = (
    r"""(?s)(?P<nothing>\\\n|(?<![^\s;])#[^\n]*)|\\.|'[^']*+'|"(?>(?:\\.|[^"\\])*)"|`[^`]*+`"""
    r"""|(?<!<)<<-?[ \t]*['"\\]?(?P<end>\w+)['"]?(?P<rest>[^\n]*).*?(?:\n\t*(?P=end)(?![^\n])|\Z)"""
)


def blank_text(line: str) -> str:
    """Blank out a command's comments, quoted strings and here-documents, and keep its length.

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


def find_bash_syntax(code: str) -> str | None:
    """Return the first word or operator in blanked code that only bash knows."""
    match = re.search(_OF_BASH, code)
    return match and next(filter(None, match.groups()))


def ends_in_background(line: str) -> bool:
    """Return whether a command ends in `&`, so that the shell exits with 0 at once."""
    return "&" in line and re.search(r"(?<!&)&\s*\Z", blank_text(line)) is not None
