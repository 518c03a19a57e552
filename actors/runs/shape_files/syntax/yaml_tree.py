"""Reads YAML, with the position of every key and entry.

Scalars follow YAML 1.2: `on`, `no`, `012`, `1:30` and `2024-01-01` are strings.  Tags create no
objects, and the size of expanded aliases is limited.  Merges (`<<`) work as in YAML 1.1.
"""

import re

import yaml
from msgspec import Struct

from cluster_reconciler.actors.runs.shape_files.syntax.document import (
    Broken,
    Document,
    character_name,
)
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.support.file_limits import check_yaml

_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
"""PyYAML's C loader, which is ten times as fast, or its Python loader as a fallback."""

_TEXT_LOADER = type("_Plain", (_LOADER,), {"yaml_implicit_resolvers": {}, "DEFAULT_SCALAR_TAG": ""})
"""A YAML loader that leaves scalars as text, so that `_parse_scalar` decides their types."""

_TAGS = {"", *(f"tag:yaml.org,2002:{kind}" for kind in ("str", "seq", "map"))}
_WORDS = {"": None, "~": None, "null": None, "true": True, "false": False}
_INTEGER = re.compile(r"[-+]?(?:0|[1-9][0-9]{0,999})|0x[0-9a-fA-F]+")
_FLOAT = re.compile(r"[-+]?(?:(?:0|[1-9][0-9]*)\.[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")
_KEY = re.compile(r"(?:^ *(?:- +)*[\w-]+((?::[^ \n]| *=| +\w).*)\n)?^ *([\w-]+)\Z", re.MULTILINE)
"""A pattern that finds a missing `: ` after a YAML key.  YAML joins such a line with the key on the
next line, so the pattern matches both.
"""
_ODD_BREAK = re.compile("[\x85\u2028\u2029](?![ \t]*$)", re.MULTILINE)
"""A pattern for characters that YAML treats as line breaks but editors show within a line."""


def read_yaml(document: Document, text: str) -> Broken | None:
    """Parse YAML text into `document`, and return the first syntax error or None.

    Raises OverLimit or RecursionError if the text is nested too deeply or expands too far.
    """
    broken = _parse_yaml(document, text)
    if broken is None or not _ODD_BREAK.search(text):
        return broken
    # The text has unusual line-break characters, which can cause an error several lines later.
    # Parse it again with spaces in their place.  If that gets further, report those characters.
    without = _parse_yaml(document, _ODD_BREAK.sub(" ", text))
    if without is None or without[1] > broken[1]:
        positions = document.positions
        for odd in _ODD_BREAK.finditer(text):
            document.positions = {(): odd.start()}
            found, hint = f"a {character_name(odd[0])}", "YAML ends the line there, so replace it"
            document.add_fault((), "a space or a plain line break", found, hint=hint)
        document.positions = positions
        return without
    return broken


def _parse_yaml(document: Document, text: str) -> Broken | None:
    """Parse YAML into `document`.  Return a syntax error as (message, offset), or None."""
    document.positions = {}
    check_yaml(text)
    try:
        # `yaml.compose` builds only a syntax tree, so tags in the file cannot create Python
        # objects.
        root = yaml.compose(text, _TEXT_LOADER)
        document.tree = _TreeConverter(document).convert(root, ()) if root is not None else None
    except yaml.reader.ReaderError as error:
        return "a text without control characters", error.position
    except yaml.MarkedYAMLError as error:
        marks = error.context_mark, error.problem_mark
        return _locate_mistake(
            text, str(error.problem), *(mark.index if mark else 0 for mark in marks)
        )
    return None


def _locate_mistake(text: str, reason: str, begun: int, at: int) -> Broken:
    """Translate a YAML parser error into `(reason, offset)` of the mistake that probably caused it.

    The parser may notice a mistake, such as an unclosed quote, only lines later.  `at` is the
    offset where it gave up, and `begun` is where the construct that it was reading starts.
    """
    if reason.startswith("found unexpected end") or "'}'" in reason:
        return reason, begun
    if reason.startswith("could not find"):
        return reason, begun + len(re.split(r"[\s:=]", text[begun:at])[0])
    if "mapping values" in reason and (key := _KEY.search(text, 0, at)):
        return ("could not find", key.start(1)) if key[1] else ("<block end>", key.start(2))
    before = text[:at].rstrip(" ")
    # Handle an error just after a quote mark.  If the quoted text began on an earlier line, its
    # closing quote is probably missing there.  Otherwise there is stray text after the value.
    if before.endswith(("'", '"')):
        opened = before.rfind(before[-1], 0, -1)
        if "\n" in before[opened:]:
            return "Unterminated", opened
        reason = reason if "','" in reason else "Expected newline"
    return reason, at


class _TreeConverter(Struct):
    """Converts a parsed YAML tree to dicts, lists and scalars, and records each key's position.

    Each use of a YAML alias gets its own copy of the value.
    """

    document: Document
    known: dict[yaml.Node, dict[str, tuple[int, yaml.Node]]] = {}

    def convert(self, node: yaml.Node, path: Path) -> object:
        """Return a YAML element as a Python value, and record its offset in the file.

        `path` has the keys and list indexes that lead to the element.
        """
        positions = self.document.positions
        positions.setdefault(path, node.start_mark.index)
        if node.tag not in _TAGS:
            raise yaml.MarkedYAMLError(None, None, "a value without a tag", node.start_mark)
        if isinstance(node, yaml.ScalarNode):
            return node.value if node.style or node.tag else _parse_scalar(node.value)
        if isinstance(node, yaml.SequenceNode):
            return [self.convert(item, (*path, n)) for n, item in enumerate(node.value)]
        keys = self._mapping_entries(node, path)
        positions |= {(*path, key): at for key, (at, _) in keys.items()}
        return {key: self.convert(value, (*path, key)) for key, (_, value) in keys.items()}

    def _mapping_entries(self, node: yaml.Node, path: Path) -> dict[str, tuple[int, yaml.Node]]:
        """Map each key of a YAML mapping to its offset in the file and its value.

        Keys that are inherited through YAML's `<<` merge syntax are included.
        """
        if not isinstance(node, yaml.MappingNode):
            raise yaml.MarkedYAMLError(None, None, "a table to merge", node.start_mark)
        if node not in self.known:
            merged: dict[str, tuple[int, yaml.Node]] = {}
            explicit: dict[str, tuple[int, yaml.Node]] = {}
            for key, value in node.value:
                if key.value == "<<" and not key.style:
                    for table in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                        merged = self._mapping_entries(table, path) | merged
                elif not isinstance(key.value, str):
                    raise yaml.MarkedYAMLError(None, None, "a key that is text", key.start_mark)
                elif key.value in explicit:
                    first = explicit[key.value][0]
                    self.document.report_duplicate_key(
                        (*path, key.value), first, key.start_mark.index
                    )
                else:
                    explicit[key.value] = key.start_mark.index, value
            self.known[node] = merged | explicit
        return self.known[node]


def _parse_scalar(text: str) -> object:
    """Convert an unquoted YAML scalar to a number, a boolean or None, or else keep it as text."""
    if _INTEGER.fullmatch(text):
        return int(text, 0)
    return float(text) if _FLOAT.fullmatch(text) else _WORDS.get(text.lower(), text)
