"""Reads a shape file with the library for its format, and reports syntax errors."""

import json
import os
import re
import tomllib
from collections.abc import Callable

from cluster_reconciler.actors.runs.shape_files.syntax.document import Broken, Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.support.file_limits import (
    DEPTH_MAX,
    SHAPE_BYTES_MAX,
    TOO_DEEP,
    TOO_LONG,
    OverLimit,
    read_limited,
)
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.executors.support.text import SAVE_AS_UTF8, NotUtf8, decode_file, quoted
lazy from cluster_reconciler.actors.runs.shape_files.syntax.errors import report_all_syntax_errors
lazy from cluster_reconciler.actors.runs.shape_files.syntax.yaml_tree import read_yaml

SUFFIXES = (".toml", ".yaml", ".yml", ".json")

Opener = Callable[[str, int], int]

_STRING = r'"(?>(?:[^"\\\n]|\\.)*)"' + r"|'[^'\n]*'"
_PART = lazy_pattern(rf"{_STRING}|[\w-]+")
_KEYS = rf"(?:{_PART.pattern})(?>(?:[ \t]*\.[ \t]*(?:{_PART.pattern}))*)"
_HEADER = lazy_pattern(rf"(?P<is_entry>\[?)\[[ \t]*(?P<table>{_KEYS})[ \t]*\]*")
_TOKEN = lazy_pattern(
    r"#.*|(?P<sign>[=:])"
    rf"|(?P<key>{_KEYS}(?=\s*=)|(?:{_STRING})(?=\s*:))|(?P<end>[\]}}])"
    r'|(?P<value>[\[{]|"""(?>(?:[^"\\]|\\[\s\S]|"(?!""))*)"{3,5}|'
    r"'''(?>(?:[^']|'(?!''))*)'{3,5}"
    rf"|{_STRING}|\d{{4}}-\d\d-\d\d \d[^\s,\]}}#]*|[^\s,\]}}#]+)"
)


def read_document(file: str, opener: Opener | None = None) -> Document:
    """Parse a shape file, recording any syntax errors in the result.  Values are not checked.

    `opener` is passed to `open`.
    """
    document = Document(file)
    suffix = os.path.splitext(file)[1].lower()
    if suffix not in SUFFIXES:
        document.add_fault((), f"a name that ends in {', '.join(SUFFIXES)}", quoted(file))
        return document
    document.text = _read_text(document, opener)
    if long := TOO_LONG.search(document.text):
        document.positions[()] = long.start()
        document.add_fault((), "a shorter key or number", quoted(long[0]))
        return document
    try:
        read, sign = (_read_toml, "=") if suffix == ".toml" else (_read_json, ":")
        if suffix in {".yaml", ".yml"}:
            read, sign = read_yaml, ": "
        if document.text.strip() and read(document, document.text) is not None:
            report_all_syntax_errors(document, read, sign)
    except (OverLimit, RecursionError) as error:
        document.tree = None
        document.add_fault((), *(error.args if isinstance(error, OverLimit) else TOO_DEEP))
    document.tree = None if document.tree == {} else document.tree
    if document.tree is None and not document.faults:
        document.add_fault((), "a shape with groups", "an empty file")
    return document


def _missing_file_hint() -> str:
    """Return the advice for a folder that has no `cluster.toml`."""
    for other in filter(os.path.isfile, ("cluster.yaml", "cluster.yml", "cluster.json")):
        return f"to use {other}, name it, as in `up {other}`"
    return "`cluster-reconciler init` writes one"


def _read_text(document: Document, opener: Opener | None) -> str:
    """Return the text of the file.  If it cannot be read, add a fault and return an empty text."""
    try:
        content = read_limited(document.file, SHAPE_BYTES_MAX, opener)
        return re.sub("\r\n?", "\n", decode_file(content))
    except OverLimit as error:
        expected, found = error.args
    except FileNotFoundError:
        how = f"; {_missing_file_hint()}" if document.file == "cluster.toml" else ""
        expected, found = "a file", f"nothing there{how}"
    except NotUtf8 as error:
        document.text, document.positions[()] = error.before, len(error.before)
        found = f"the byte 0x{error.byte:02x}; {SAVE_AS_UTF8}"
        expected = "a text in UTF-8"
    except (OSError, ValueError) as error:
        expected, found = "a readable file", str(getattr(error, "strerror", error))
    document.add_fault((), expected, found)
    return ""


def _read_toml(document: Document, text: str) -> Broken | None:
    """Parse TOML into `document`.  Return a syntax error as (message, offset), or None."""
    try:
        document.tree = tomllib.loads(text)
    except ValueError as error:
        reason, _, location = str(error).rpartition(" (at ")
        at = len(text)
        if numbers := re.findall(r"\d+", location):
            at = document.line_start_offsets[int(numbers[0]) - 1] + int(numbers[1]) - 1
        if re.match("Cannot|Duplicate", reason):
            again = KeyOffsetScanner(text[:at], _unquote_toml_string).again[-1]
            document.report_duplicate_key(*again)
            return "", again[-1]
        if reason.startswith("Unescaped"):
            # Point at the backslash.  The parser reports the position two characters after it.
            at -= 2
        elif quote := re.match("Expected \"('+)", reason):
            at = text.rindex(quote[1])
        elif reason.startswith("Unterminated") and text.count('"""') % 2:
            at = text.rindex('"""')
        return reason, at
    document.positions = KeyOffsetScanner(text, _unquote_toml_string).found
    return None


def _unquote_toml_string(written: str) -> str:
    return str(tomllib.loads(f"key = {written}")["key"])


def _read_json(document: Document, text: str) -> Broken | None:
    """Parse JSON into `document`.  Return a syntax error as (message, offset), or None."""
    try:
        document.tree = json.loads(text)
    except json.JSONDecodeError as error:
        return error.msg, error.pos
    positions = KeyOffsetScanner(text, json.loads, is_json=True)
    document.positions = {(): 0, **positions.found}
    for again in positions.again:
        document.report_duplicate_key(*again)
    return None


class KeyOffsetScanner:
    """Finds the offsets of keys in TOML or JSON text, which the parsers do not report.

    The text may be cut off anywhere.  Raises RecursionError if it is nested too deeply.
    """

    def __init__(
        self, text: str, read_string: Callable[[str], str], *, is_json: bool = False
    ) -> None:
        """Find the offset of every key in `text`, which is TOML or JSON.

        `read_string` turns a quoted key into its plain value, since the two formats escape strings
        differently.
        """
        self.found: dict[Path, int] = {}
        """Maps each key, such as `("groups", "worker", "count")`, to its offset in the file's text,
        so that errors can point at the key.  For a duplicate key, the last occurrence counts.
        """
        self.again: list[tuple[Path, int, int]] = []
        """The duplicate keys in the file, as (path, offset of first occurrence, offset of repeat).
        """
        self._read_string = read_string
        self._entries: dict[Path, int] = {}
        """The number of entries seen so far in each list of the file, by the list's path."""
        path: Path = ()
        around: list[Path] = [()]
        end, is_value = 0, is_json
        while token := _TOKEN.search(text, end):
            at, end = token.span()
            # A `[` opens a list if a value is due or a bracket is open.  Otherwise it is a header.
            if len(around) == 1 and not is_value and (header := _HEADER.match(text, at)):
                is_entry, end = bool(header["is_entry"]), header.end()
                around = [self._record_key((), header["table"], at, is_entry=is_entry)]
            elif token["key"]:
                path = self._record_key(around[-1], token["key"], at, is_entry=False)
            elif token["end"]:
                around.pop()
            elif token["value"]:
                if around[-1] in self._entries:
                    path = (*around[-1], self._entries[around[-1]])
                    self._entries[around[-1]] += 1
                    self.found[path] = at
                if token["value"] == "[":
                    self._entries[path] = 0
                if token["value"] in {"[", "{"}:
                    around.append(path)
                # Limit the depth, because the paths need memory that grows with its square.
                if len(around) > DEPTH_MAX + 1:
                    raise RecursionError
            is_value = bool(token["sign"])

    def _record_key(self, path: Path, written: str, at: int, *, is_entry: bool) -> Path:
        """Record that a TOML key occurs at offset `at`, and return the key's full path.

        `written` is the key as typed, such as `a.b`, and `path` is the table that contains it.
        `is_entry` is true for an `[[a.b]]` header, which starts a new array element.
        """
        parts = _PART.findall(written)
        for number, part in enumerate(parts, 1):
            path = (*path, self._read_string(part) if part[0] in "\"'" else part)
            first = self.found.setdefault(path, at)
            if self.found.get(path[:-1], 0) <= first < at:
                self.again.append((path, first, at))
            if is_entry and number == len(parts):
                self._entries[path] = self._entries.get(path, 0) + 1
            if path in self._entries:
                path = (*path, self._entries[path] - 1)
        self.found[path] = at
        return path
