"""Detects commands that would not get the values of their `matrix`, or use a variable without one.

This is a heuristic, not a shell parser.  It reports nothing when a command is ambiguous.
"""

import json
import os
import re
import shlex
from collections.abc import Iterator

from cluster_reconciler.actors.runs.shape_files.checks.jobs import local_folder_of
from cluster_reconciler.actors.runs.shape_files.checks.statements import statements_of
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.checks.variables import (
    advice_to_pass_on,
    declared_variables,
    variables_left_in_shell,
)
from cluster_reconciler.actors.runs.shape_files.syntax.command_words import is_inline_script
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.executors.node.call_reads import beginning_of
from cluster_reconciler.executors.redaction.secret_words import line_without_secrets
from cluster_reconciler.executors.support.shell_code import BEGIN, blank_text, unwrap_sh_c_script
from cluster_reconciler.executors.support.text import closest_match, join_first_few, printable

LINE_MAX = 8192
"""A longer command is not checked, because some of the expressions take quadratic time."""
_QUOTED_MAX = 200
"""A message does not repeat a longer command."""
_PIECE = r"""(?s:\\.|'[^']*+'|"(?>(?:\\.|[^"\\])*)"|[^\s'"\\;|&]++)"""
"""Matches a part of a word that is quoted in one way."""
_USE = r"\$\{?(\w+)"
_BEFORE_ASSIGNMENT = (
    r"(?:^|[\n;&|(){`]|\b(?:then|do|else|if|elif|while|until|export|local|declare|readonly|let)\s)"
    rf"[\s\\]*+(?:(?:-\w+|\w+=(?>(?:{_PIECE})*))[\s\\]++)*"
)
"""Matches where `name=value` sets a variable.  After a program it is an argument, as for Hydra."""
_ACTIVATES = (
    r"(?:\.|source)\s(?:activate\s|[^\n;&|]{0,200}(?:bin/activate|/conda\.sh)(?![\w./-]))"
    r"""|(?:conda|(?:micro)?mamba) activate\s|eval "?\$\(\S*(?:conda|mamba) shell\b"""
)
_SET_BY_ACTIVATION = r"VIRTUAL_ENV\w*|_?(?:CONDA|MAMBA)_\w+|\w*(?:PATH|_HOME|FLAGS)|CC|CXX|FC"
"""Matches the variables that an environment or its conda packages usually set."""
_SETS_ANY = (
    rf"{BEGIN}(?!{_ACTIVATES})(?:(?:\.|source|eval|module|ml|\w+ activate)\s|export\s+[\"`$])"
)
"""Matches a command that can set any variable."""
_SHELL = r"\b(?:a|ba|da|k|z)?sh\b"
_READS_PROFILE = r"sh\s(?:[^\n;&|]{0,40}\s)?(?:-[a-z]*[li][a-z]*|--login)(?!\S)|\bzsh\b"
_NEEDED_USE = r"(?<!\$)\$(?:\{(\w++)(?!:?[-=+?])|(\w+))"
"""Matches the use of a variable without a default."""


def check_matrix_command(document: Document, path: Path, group: GroupTable) -> None:
    """Add hazards for variables that the command misquotes or misnames."""
    names = {name for row in group.matrix for name in row}
    command = group.command_line
    shell = group.short.get("shell") or group.boot.shell or "sh"
    has_unknown_rows = group.open_matrix or (*path, "matrix") in document.positions
    if "$" not in command or (not names and (has_unknown_rows or document.faults)):
        return
    if len(command) > LINE_MAX or not re.search(_SHELL, shell):
        return
    words, expanded = _split_command(command)
    script = f"{group.lifecycle_setting('setup') or ''}\n{command}"
    known = {*names, *declared_variables(document.file, group)}
    unused = sorted(names.difference(re.findall(_USE, script)))
    texts = [*_find_single_quoted(words, names, expanded), *_find_wrong_case(script, known, unused)]
    is_certain = dict.fromkeys(texts, True)
    # Treat the user's environment variables as defined, because the nodes may inherit them.
    known.update(os.environ, document.shell_variables or ())
    unset = [*_unset_variables(script, known, unused, expanded)]
    if unset and not re.search(_SETS_ANY, script):
        is_short = len(command) <= _QUOTED_MAX and "\n" not in command.strip()
        kept = _format_command(document, _quote_variables(command, unset)) if is_short else ""
        may_be_set = group.open_matrix or re.search(_READS_PROFILE, shell)
        needed = {
            *_unset_variables(script, known, unused, _split_command(_without_echo(command))[1])
        }
        for use in unset:
            text = _describe_unset_variable(use, script, names, unused, kept)
            is_certain[text] = is_certain.get(text) or (use in needed and not may_be_set)
    for text, certain in is_certain.items():
        document.add_hazard_if(certain, (*path, *group.command_key), HazardName.WRONG_VALUE, text)


def check_shell_variables(document: Document, checked: CheckedFile, path: Path) -> None:
    """Add a hazard for a variable that only the user's shell has, if a local node's command or one
    of its shell scripts uses it.
    """
    group = checked.groups[path]
    setup = group.lifecycle_setting("setup") or ""
    line = f"{group.command_line} {shlex.join(group.short.get('args', group.boot.args))}"
    script, shell = f"{setup}\n{line}", group.short.get("shell") or group.boot.shell or "sh"
    if len(script) > LINE_MAX or not (re.search(r"\$|\.sh", script) and re.search(_SHELL, shell)):
        return
    if not checked.kind_of(group).is_local:
        return
    folder = local_folder_of(document, checked, path)
    for key, written in (("setup",), setup), (group.command_key, line):
        code, inner = unwrap_sh_c_script(written) or (written, "")
        before, shells = f"{setup}\n{code}", f"{shell}\n{inner}"
        places = dict.fromkeys(_needed_variables(code, before, shells), "")
        for each in statements_of(folder, code) if folder and ".sh" in code else ():
            if each.script.endswith(".sh"):
                body = beginning_of(folder, each.script)
                needs = body if len(body) > LINE_MAX else _without_echo(body)
                runs_it = "\n".join([shells, each.interpreter, *re.findall(r"^#!.*", body)])
                for name in _needed_variables(needs, f"{before}\n{body}", runs_it):
                    # The command may set the variable for the script, as in `env NAME=1 ./a.sh`.
                    if not re.search(rf"\b{name}=", before):
                        places.setdefault(name, f" in {printable(each.script)}")
        for name in sorted(variables_left_in_shell(document, checked, group, {*places})):
            cause = f"${name}{places[name]} is set in your shell, but would be empty on the node"
            text = f"{cause}; {advice_to_pass_on(document, name)}"
            document.add_hazard((*path, *key), HazardName.WRONG_VALUE, text)


def _needed_variables(code: str, whole: str, shells: str) -> Iterator[str]:
    """Yield the variables that `code` needs from its environment.

    `whole` also has the code that runs before it, and `shells` has the shells that run it.
    """
    if len(code) > LINE_MAX or re.search(_SETS_ANY, whole) or re.search(_READS_PROFILE, shells):
        return
    expanded = _split_command(code)[1]
    used = {*map("".join, re.findall(_NEEDED_USE, expanded))}
    used.update(re.findall(r"\w+", " ".join(re.findall(r"\$\(\(([^${)]*)", expanded))))
    for name in used:
        is_set = script_sets_variable(whole.replace("$((", " "), name)
        is_activated = re.fullmatch(_SET_BY_ACTIVATION, name) and re.search(_ACTIVATES, whole)
        if not (_extends(whole, name) or is_set or is_activated or is_optional(whole, name)):
            yield name


def _split_command(command: str) -> tuple[list[str], str]:
    """Return a command's words, and its text without the parts that the shell does not expand."""
    # Analyse the command only up to the first here-document or "$(...)" with nested quotes.  The
    # simple quoting rules below do not apply to those constructs.
    plain = re.split(r'<<|"[^"]*\$\([^)]*["\']', command)[0]
    words = re.findall(rf"#[^\n]*|(?:{_PIECE})+|[\n;|&]", plain)
    words = [word for word in words if not word.startswith("#")]
    pieces = re.findall(_PIECE, " ".join(words))
    return words, " ".join(re.sub(r"\\.", " ", piece) for piece in pieces if piece[0] != "'")


def _find_wrong_case(script: str, known: set[str], unused: list[str]) -> Iterator[str]:
    """Yield a text for each matrix variable that the script uses only in another letter case."""
    meant = {name.lower(): name for name in unused}
    for written in re.findall(_USE, script):
        name = meant.get(written.lower())
        is_known = written in known or written in {"HOME", "PATH", "PWD", "USER"}
        if name and not (is_known or script_sets_variable(script, written)):
            yield f"${written} gets no value from matrix, where the name is {name}; write ${name}"


def _find_single_quoted(words: list[str], names: set[str], expanded: str) -> Iterator[str]:
    """Yield a text for each matrix variable that single quotes keep the shell from expanding.

    Examples are `'$lr'` and `'runs/$lr'`.
    """
    used = re.findall(_USE, expanded)
    before: list[str] = []
    for word in words:
        for piece in re.findall(_PIECE, word):
            match = re.fullmatch(r"'[\w./=-]*\$(?:(\w++)|\{(\w+)\})[\w./-]*'", piece)
            name = match and (match[1] or match[2])
            if name not in names or is_inline_script(word, before):
                continue
            # Do not warn about `train lr=$lr 'dir=runs/${lr}'`, which also uses `$lr` unquoted.
            # The program probably expands `${lr}` itself, as the Hydra library does.
            if name not in used or word in {f"'${name}'", f"'${{{name}}}'"}:
                cause = f"in single quotes, {piece} is not expanded, so all tasks get that text"
                yield f'{cause}; write "{piece[1:-1]}"'
        before = [] if word in "\n;|&" else [*before, word]


def _unset_variables(
    script: str, known: set[str], unused: list[str], expanded: str
) -> Iterator[str]:
    """Yield each use of a variable that has no value, as `$name` or `${name}`."""
    # Check only plain lower-case variables: upper-case ones may be set on the machine, and
    # ${name:-default} needs no value.
    for use in re.findall(r"(?<!\$)\$(?:[a-z]\w*|\{[a-z]\w*\})", expanded):
        name = use.strip("${}")
        if name in known or name.endswith("_proxy") or script_sets_variable(script, name):
            continue
        may_be_empty = is_optional(script, name) or _extends(script, name)
        # Leave a matrix variable in the wrong case, such as `$lr` for `LR`, to `_find_wrong_case`.
        if not (may_be_empty or name.lower() in map(str.lower, unused)):
            yield use


def _without_echo(command: str) -> str:
    """Return the command without each `echo` that only prints to the log."""
    code = blank_text(command)
    if re.search(r"[;\n]\s*(?:\}|done|fi)[ \t]*[>|]", code):
        return command
    for echo in reversed([*re.finditer(rf"{BEGIN}(echo [^\n;&|>)]*+)(?=[\n;]|&&|$)", code)]):
        if not re.search(r"\$\(|`", command[echo.start(1) : echo.end()]):
            command = command[: echo.start(1)] + command[echo.end() :]
    return command


def _describe_unset_variable(
    use: str, script: str, names: set[str], unused: list[str], kept: str
) -> str:
    """Return the cause and the correction for the use of an undefined variable.

    `kept` is a suggested command in which such variables stay literal, or "" if it is too long.
    """
    name = use.strip("${}")
    cause = f"${name} gets no value from matrix or env"
    for end in reversed([*re.finditer("_", name)] if "{" not in use else []):
        if (head := name[: end.start()]) in names or script_sets_variable(script, head):
            return f"{cause}; to add text to ${head}, write ${{{head}}}{name.removeprefix(head)}"
    near = closest_match(name, unused) or closest_match(name, names)
    if unused:
        remedy = f"correct the name, probably to ${near}" if near else "correct the name"
        return f"{cause}, and the command does not use {join_first_few(unused)}; {remedy}"
    how = f"write {kept}" if kept else "put it in single quotes"
    remedy = f"define the variable, or to pass the text on (as for Hydra), {how}"
    remedy = f"write ${near} if you mean that; otherwise {remedy}" if near else remedy
    return printable(f"{cause}, so the shell drops it; {remedy}")


def _format_command(document: Document, command: str) -> str:
    """Return the command as a line of a shape file, or as the argument of `run`."""
    shown = line_without_secrets(command, "")
    if document.is_from_options:
        return shlex.quote(shown)
    return f"command = {json.dumps(shown, ensure_ascii=False)}"


def _quote_variables(command: str, uses: list[str]) -> str:
    """Return the command with these uses of variables quoted, so that they stay text."""

    def escape_variable(match: re.Match[str]) -> str:
        """Put a backslash before the matched `$name` if it is one of `uses`."""
        return f"\\{match[0]}" if match[0] in uses else match[0]

    def quote_piece(match: re.Match[str]) -> str:
        """Rewrite one part of a shell word, so that the variables in `uses` stay literal text."""
        piece = match[0]
        if piece.startswith("'"):
            return piece
        if (inner := piece.strip('"')) in uses:
            return f"'{inner}'"
        return re.sub(r"\\.|\$\w+|\$\{\w+\}", escape_variable, piece)

    return re.sub(_PIECE, quote_piece, command)


def _extends(script: str, name: str) -> bool:
    """Return whether the script adds to a list, as `PATHS=more:$PATHS` and `ids="$ids $!"` do."""
    use = rf"\$\{{?{name}\b\}}?"
    return bool(re.search(rf'\b{name}=(?:\S*:"?{use}|"?{use}"?:|"[^"]* {use}|"{use} )', script))


def is_optional(script: str, name: str) -> bool:
    """Return whether the shell script gives the variable a default, or tests whether it is set."""
    return bool(re.search(rf'\$\{{{name}:?[-=+]|(?:\[|test|!) -[nz] "?\$\{{?{name}\b', script))


def script_sets_variable(script: str, name: str) -> bool:
    """Return whether the shell script seems to set the variable, as with `=`, `for` or `read`."""
    ways = (
        rf"{_BEFORE_ASSIGNMENT}{name}[:+]?=(?![\"']?\$\{{?{name}\b)",
        rf"\b(?:for|read|getopts|mapfile|readarray|printf -v)\b[^\n;|&]*\s{name}\b",
        rf"\(\(\s*{name}\b",
    )
    return any(re.search(way, script) for way in ways)
