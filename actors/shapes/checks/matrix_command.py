"""Detects commands that would not get the values of their `matrix`, or use a variable without one.

This is a heuristic, not a shell parser.  It reports nothing when a command is ambiguous.
"""

import json
import os
import re
import shlex
from collections.abc import Iterator

from cluster_reconciler.actors.shapes.checks.variables import given_by_keys
from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.syntax.command_words import is_code
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.redaction.secret_words import line_without_secrets
from cluster_reconciler.executors.text import printable, some

_LINE_MAX = 8192
"""A longer command is not checked, because some of the expressions take quadratic time."""
_PIECE = r"""(?s:\\.|'[^']*+'|"(?>(?:\\.|[^"\\])*)"|[^\s'"\\;|&]++)"""
"""Matches a part of a word that is quoted in one way."""
_USE = r"\$\{?(\w+)"
_BEFORE_ASSIGNMENT = (
    r"(?:^|[\n;&|(){`]|\b(?:then|do|else|if|elif|while|until|export|local|declare|readonly|let)\s)"
    rf"[\s\\]*+(?:(?:-\w+|\w+=(?>(?:{_PIECE})*))[\s\\]++)*"
)
"""Matches where `name=value` sets a variable.  After a program it is an argument, as for Hydra."""
_SETS_ANY = r"(?:^|[\n;&|({]|\bthen\b|\bdo\b)\s*(?:\.|source|eval)\s"


def judge_matrix_command(document: Document, path: Path, group: GroupTable) -> None:
    """Add notices for variables that the command misquotes or misnames."""
    names = {name for row in group.matrix for name in row}
    command = group.short.get("command") or group.boot.start_swactor_command
    shell = group.short.get("shell") or group.boot.shell or "sh"
    has_unknown_rows = group.open_matrix or (*path, "matrix") in document.positions
    if "$" not in command or (not names and (has_unknown_rows or document.faults)):
        return
    if len(command) > _LINE_MAX or not re.search(r"\b(?:a|ba|da|k|z)?sh\b", shell):
        return
    # Quotes mean something else in a here-document, and begin anew in "$(...)".
    plain = re.split(r'<<|"[^"]*\$\([^)]*["\']', command)[0]
    words = re.findall(rf"#[^\n]*|(?:{_PIECE})+|[\n;|&]", plain)
    words = [word for word in words if not word.startswith("#")]
    pieces = re.findall(_PIECE, " ".join(words))
    expanded = " ".join(re.sub(r"\\.", " ", piece) for piece in pieces if piece[0] != "'")
    texts = [*_misquoted(words, names, expanded)]
    script = f"{group.of_lifecycle('setup') or ''}\n{command}"
    if not re.search(_SETS_ANY, script):
        # The user's own variables may be inherited.
        known = {*names, *given_by_keys(document.file, group), *os.environ}
        unused = sorted(names.difference(re.findall(_USE, script)))
        if unset := [*_unset(script, known, unused, expanded)]:
            kept = _as_written(document, _keeping(command, unset))
            texts += _misnamed(unset, names, unused, kept)
    for text in dict.fromkeys(texts):
        document.caution((*path, "command"), text, LoggedNotice)


def _misquoted(words: list[str], names: set[str], expanded: str) -> Iterator[str]:
    """Yield a notice for each variable in single quotes, alone or as part of a path or option."""
    used = re.findall(_USE, expanded)
    before: list[str] = []
    for word in words:
        for piece in re.findall(_PIECE, word):
            match = re.fullmatch(r"'[\w./=-]*\$(?:(\w++)|\{(\w+)\})[\w./-]*'", piece)
            name = match and (match[1] or match[2])
            if name not in names or is_code(word, before):
                continue
            # Hydra fills in 'dir=runs/${lr}' itself, once it has got the value in another word.
            if name not in used or word in {f"'${name}'", f"'${{{name}}}'"}:
                cause = f"in single quotes, {piece} stays as it is, so all tasks get that text"
                yield f'{cause}; write "{piece[1:-1]}"'
        before = [] if word in "\n;|&" else [*before, word]


def _unset(script: str, known: set[str], unused: list[str], expanded: str) -> Iterator[str]:
    """Yield each use of a variable that has no value, as `$name` or `${name}`."""
    # Names in capitals may come from the machine, and ${name:-default} needs no value.
    for use in re.findall(r"(?<!\$)\$(?:[a-z]\w*|\{[a-z]\w*\})", expanded):
        name = use.strip("${}")
        if name in known or name.endswith("_proxy") or _is_set_by(script, name):
            continue
        if name.lower() not in map(str.lower, unused):  # `judge_matrix` reports the letter case.
            yield use


def _misnamed(unset: list[str], names: set[str], unused: list[str], kept: str) -> Iterator[str]:
    """Yield a notice for each use in `unset`.  `kept` is the command that leaves them as text."""
    for use in dict.fromkeys(unset):
        name = use.strip("${}")
        cause = f"${name} gets no value from matrix or env"
        if heads := [head for head in names if use.startswith(f"${head}_")]:
            head = max(heads, key=len)
            yield f"{cause}; to add text to ${head}, write ${{{head}}}{name.removeprefix(head)}"
        elif unused:
            yield f"{cause}, and the command does not use {some(unused)}; correct the name"
        else:
            remedy = f"give it one, or to keep the text, as for Hydra, write {kept}"
            yield printable(f"{cause}, so the shell drops it; {remedy}")


def _as_written(document: Document, command: str) -> str:
    """Return the command as a line of a shape file, or as the argument of `run`."""
    shown = line_without_secrets(command, "")
    if document.is_from_options:
        return shlex.quote(shown)
    return f"command = {json.dumps(shown, ensure_ascii=False)}"


def _keeping(command: str, uses: list[str]) -> str:
    """Return the command with these uses of variables quoted, so that they stay text."""

    def escaped(match: re.Match[str]) -> str:
        return f"\\{match[0]}" if match[0] in uses else match[0]

    def kept(match: re.Match[str]) -> str:
        piece = match[0]
        if piece.startswith("'"):
            return piece
        if (inner := piece.strip('"')) in uses:
            return f"'{inner}'"
        return re.sub(r"\\.|\$\w+|\$\{\w+\}", escaped, piece)

    return re.sub(_PIECE, kept, command)


def _is_set_by(script: str, name: str) -> bool:
    ways = (
        rf"{_BEFORE_ASSIGNMENT}{name}[:+]?=(?![\"']?\$\{{?{name}\b)",
        rf"\b(?:for|read|getopts|mapfile|readarray|printf -v)\b[^\n;|&]*\s{name}\b",
        rf"\(\(\s*{name}\b",
    )
    return any(re.search(way, script) for way in ways)
