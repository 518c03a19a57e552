"""Finds all syntax errors of a text, although parsers stop at the first.

The faulty value is replaced by -1, which no key accepts, and the text is parsed again.  The
replacement keeps the text's length, so that positions stay correct.  The search stops where the
text is ambiguous, because a false error is worse than a missing one.
"""

import re
from bisect import bisect_right
from collections.abc import Callable
from itertools import takewhile

from cluster_reconciler.actors.runs.shape_files.syntax.document import (
    ODD_SPACE,
    Broken,
    Document,
    character_name,
)
from cluster_reconciler.executors.redaction.secret_words import with_secrets_masked
from cluster_reconciler.executors.support.text import quoted
from cluster_reconciler.messages.uncoded import split_at_first_semicolon

_REASONS = {
    r"No closing brace": "a closing } for the table that begins here",
    r"Invalid stat.*\n\{(?![{%])": "TOML; if this is JSON, its name must end in .json",
    r"(?:Unt|Exp).*\n(?:\"{3}|'{3})": "three closing quotes for the text that begins here",
    r".*\n\{.*\}\}": "a value; a template was not filled in",
    r"Expecting.*\n(?://|/\*|#)": "a key or a value; JSON has no comments",
    r"Illegal trailing": "a key or a value; JSON has no comma before a closing bracket",
    r"Invalid control.*\n\t": "a text without tabs; write \\t",
    r".*\n\t": "spaces as indentation",
    r".* value\n(?:True|False|None)\b": "a value; write true or false, or leave the key out",
    r".* value\n\$\d": "a value; write an amount of dollars without the $",
    r".* value\n": "a value; put text in double quotes",
    r"Expecting prop": "a key in double quotes",
    r"Expected newline": "the end of the line after the value",
    r"Invalid (?:statement|initial)": "a key, a [table] or a comment",
    r"Unclosed|.*','": "a closing bracket or a comma",
    r".*(?:'\\n'|control char|Unterm|of stream)|Expected .'": "a closing quote on the same line",
    r"Invalid \\": "an escape; write two backslashes for one",
    r".*(?:[Ee]scape|hex)": "an escape; in single quotes a backslash is only a backslash",
    r"Extra data": "the end of the file",
    r"found char|.*entries are not": "a value; put it in quotes",
    r"found undef": "an anchor (&NAME) above for this alias; put text that begins with * in quotes",
    r"could not find": "a colon and a space after the key",
    r"mapping values": "one key on a line; put a value with a colon in quotes",
    r".*(?:<block end>|expected key|indicator)": "keys or entries that are indented alike",
    r".*another document": "one shape in a file",
}
"""Clearer wording for syntax errors.  Each key is a regular expression for the parser's message and
the offending text, and each value says what was expected there.
"""

_KEY = r"""[ \t]*(?:- +)*(?:"[^"\n]*"|'[^'\n]*'|\w[\w.-]*)"""
_HEAD = re.compile(rf"({_KEY}(?=\s*[=:]|[ \t]+\S))|[ \t]*(?:- +)*")
"""A pattern for the key or list dash that precedes a value on its line."""
_TABLE = re.compile(r"^[ \t]*\[+[\w.\"' -]+\]+[ \t]*(?:#.*)?$|\Z", re.MULTILINE)
_STATEMENT = re.compile(rf"{_TABLE.pattern}|^{_KEY}[ \t]*[=:]", re.MULTILINE)
_OPEN_LIST = re.compile(rf"^{_KEY}[ \t]*[=:][ \t]*(\[)[^\[\]{{]*\Z", re.MULTILINE)
_EXTRA = re.compile(r",(?=\s*[\]}]\s*(?:[,\]}]|\Z))|(?://|#).*|/\*[\s\S]*?\*/")
"""Matches a trailing comma or a comment that caused a syntax error, as either does in JSON.  The
match is blanked out, so that parsing can go on to find further errors.
"""
_BRACKET = re.compile(
    r'([\[{])|([\]}])|#.*|"""(?:[^\\]|\\[\s\S])*?"{3,5}|"(?>(?:[^"\\\n]|\\.)*)"'
    r"|'{3}[\s\S]*?'{3,5}|'[^'\n]*'"
)
"""Matches a bracket in TOML, or else a comment or a string, whose brackets do not count."""
_NO_COMMA = re.compile(r"(?:Expecting ','|Unclosed array).*\n\s[\"{]")
_ODD = re.compile(rf"{ODD_SPACE}|(?<=[-=:,\[{{ ])[\u201c-\u201e\u2018\u2019]")


def report_all_syntax_errors(
    document: Document, parse: Callable[..., Broken | None], sign: str
) -> None:
    """Parse the document with `parse`, and report several syntax errors instead of only the first.

    After each error, the offending text is patched over and parsed again.  `sign` is the format's
    separator between key and value, such as "=" for TOML.
    """
    text = document.text
    errors: dict[int, Broken] = {}
    unread = set()
    # Limit the rounds by the size of the text, because each round parses all of it.
    for _ in range(min(20, 2 + 2_000_000 // (len(text) + 1))):
        broken = parse(document, text)
        if broken is None:
            break
        line = text.rfind("\n", 0, broken[1]) + 1
        after = len(text) if broken[1] == len(text) else line
        is_next = sign != ":" and _STATEMENT.match(text, after)
        if opened := is_next and _OPEN_LIST.search(text, 0, after):
            broken, line = ("Unclosed list", opened.start(1)), opened.start()
        reason, at = broken
        brace = _open_inline_table(text, line if reason else at) if sign == "=" else None
        if brace is not None:
            # Stop, because the lines that follow may be in the table, or its `}` may be missing.
            # If the table is never closed, point at its start and not where the parser gave up.
            wants_key_or_brace = reason.startswith(("Unclosed inline", "Invalid initial"))
            if wants_key_or_brace and _open_inline_table(text, len(text)) == brace:
                broken = "No closing brace", brace
            errors.setdefault(broken[1], broken)
            break
        start, end, new = _patch_for_syntax_error(text, line, *broken, sign)
        if start < end or sign == "=" or not errors:
            errors.setdefault(broken[1], broken)
        if start == end:
            # An empty range means that this error cannot be patched.  Stop, because the parser
            # cannot get past the error to find others.
            break
        if new.strip(","):
            unread.add(bisect_right(document.line_start_offsets, line))
        new = new[: end - start]
        text = text[:start] + new + re.sub(".", " ", text[start + len(new) : end]) + text[end:]
    for reason, at in errors.values():
        if reason:
            _report_syntax_error(document, reason, at)
    document.unread = unread


def _open_inline_table(text: str, at: int) -> int | None:
    """Return the offset of the innermost bracket that is open at offset `at`, if it is a `{`."""
    opened: list[int] = []
    for token in takewhile(lambda token: token.start() < at, _BRACKET.finditer(text)):
        if token[1]:
            opened.append(token.start())
        elif token[2]:
            del opened[-1:]
    return opened[-1] if opened and text[opened[-1]] == "{" else None


def _patch_for_syntax_error(
    text: str, line: int, reason: str, at: int, sign: str
) -> tuple[int, int, str]:
    """Work out how to patch over a syntax error, so that the parser can go on and find further
    errors.

    The parser reported `reason` at offset `at`, in the line that starts at offset `line`.  `sign`
    is the format's separator between key and value.

    Return `(start, end, new)`, which means replacing `text[start:end]` with `new`.  If there is no
    safe patch, `start == end`.
    """
    # An empty `reason` stands for a duplicate key or [table], which is already reported.  Blank out
    # the duplicate, so that parsing can continue.
    if not reason:
        following = _TABLE if text[at] == "[" else _STATEMENT
        return at, next(following.finditer(text, at + 1)).start(), ""
    if extra := _EXTRA.match(text, at):
        return *extra.span(), ""
    if _NO_COMMA.match(f"{reason}\n{text[at - 1 : at + 1]}"):
        return at - 1, at, ","
    head, end = next(_HEAD.finditer(text, line)), text.find("\n", at) % (len(text) + 1)
    end -= sign == ":" and text[end - 1] == ","
    value = text[head.end() : end]
    goes_on = any(value.count(a) != value.count(b) for a, b in ("[]", "{}"))
    goes_on |= any(value.count(quotes) % 2 for quotes in ('"""', "'''"))
    if reason == "Unclosed list":
        goes_on, end = False, len(text[: next(_STATEMENT.finditer(text, end)).start()].rstrip())
    # In YAML, a line without a key or a dash continues the value from the line above.
    is_part = sign == ": " and not (head[1] or "- " in head[0])
    if at < head.end() or goes_on or is_part:
        # Return an empty patch.  We cannot patch a key, or a value that spans several lines.
        return at, at, ""
    needs_comma = text[end:].lstrip()[:1] not in {"", *",]}"} and (sign == ":" or not head[1])
    number = "-1" if end - head.end() > 4 else "0"
    return head.end(), end, f"{sign if head[1] else ''}{number}{',' * needs_comma}"


def _report_syntax_error(document: Document, reason: str, at: int) -> None:
    """Record a syntax error at offset `at`, rewording the parser's message `reason` for users."""
    text = document.text
    line = text.rfind("\n", 0, at) + 1
    rest = text[at:].partition("\n")[0].rstrip(" ")
    word = re.split(r"\s", text[line:at])[-1]
    shown = with_secrets_masked(word + rest).removeprefix(word).lstrip()
    found = quoted(shown) if rest else "the end of the line"
    words = (
        explanation for kind, explanation in _REASONS.items() if re.match(kind, f"{reason}\n{rest}")
    )
    plain = re.sub("^(?:Expect\\w+|(?:did not find )?expected) ", "", reason)
    expected, hint = split_at_first_semicolon(next(words, plain))
    path = [(), *(path for path, offset in document.positions.items() if line <= offset <= at)][-1]
    if odd := _ODD.search(text, line, at + len(rest)):
        at, found, hint = odd.start(), f"a {character_name(odd[0])}", "write a plain one"
    saved_positions, document.positions = document.positions, {path: at}
    document.add_fault(path, expected, "a tab" if rest[:1] == "\t" else found, hint=hint or None)
    document.positions = saved_positions
