"""Finds syntax that only TOML 1.1 allows, which Python rejects before version 3.15."""

import re
from collections.abc import Iterator

_TOKEN = re.compile(
    r'#.*|"""(?:[^"\\]|\\[\s\S]|"(?!""))*"{3,5}|"(?:[^"\\\n]|\\.)*"'
    r"|'{3}[\s\S]*?'{3,5}|'[^'\n]*'"
    r"|\d\d:\d\d[\d:.+-]*|[^ \t]"
)
_ESCAPE = re.compile(r"\\(?:x..|.)")


def newer_syntax_warnings(text: str) -> Iterator[tuple[int, str]]:
    """Yield an offset and a warning for each use of TOML 1.1 syntax in a valid text."""
    for at, form, advice in _find_newer_syntax(text):
        yield at, f"{form} is TOML 1.1, which Python before 3.15 refuses; {advice}"


def _find_newer_syntax(text: str) -> Iterator[tuple[int, str, str]]:
    """Yield (offset, description, advice) for each use of syntax that TOML 1.1 introduced."""
    opened: list[int] = []
    reported: set[int] = set()
    last = 0
    for token in _TOKEN.finditer(text):
        word, at = token[0], token.start()
        if word == "\n":
            if opened and text[opened[-1]] == "{" and opened[-1] not in reported:
                reported.add(opened[-1])
                yield opened[-1], "a line break in { }", "write one line, or a [table]"
        elif word in {"[", "{"}:
            opened.append(at)
        elif word in {"]", "}"}:
            del opened[-1:]
            if word == "}" and text[last] == ",":
                yield last, "a comma before }", "remove it"
        elif word[0] == '"':
            for escape in _ESCAPE.finditer(text, *token.span()):
                if escape[0][1] in "ex":
                    code = escape[0][2:] or "1b"
                    yield escape.start(), f"the escape {escape[0]}", f"write \\u00{code}"
        elif word[0].isdigit() and word.count(":", 0, 6) == 1:
            yield at, "a time without seconds", "add :00"
        if word[0] not in "#\n":
            last = at
