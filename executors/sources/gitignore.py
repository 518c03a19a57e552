"""Reads `.gitignore` files.  That needs neither git nor a repository."""

import fnmatch
import os
import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import pairwise
from pathlib import Path

from msgspec import Struct

_PART = re.compile(r"(?<![^/])\*\*(?:/|$)|\*|\\.|\[[!^]?.[^\]]*\]|.")
_GLOBSTARS = {"**/": "(?:[^/]*/)*", "**": ".+"}
_STAR = {"*": "[^/]*"}


class Rule(Struct, frozen=True):
    """One line of a `.gitignore`."""

    pattern: re.Pattern[str]
    start: int | None
    """Where `pattern` begins in a path, which is after the rule's folder.  If None, `pattern`
    applies to the name alone.
    """
    only_folders: bool
    ignores: bool

    def matches(self, path: str, name: str) -> bool:
        """Return whether the pattern matches `path`, whose last part is `name`."""
        if self.start is None:
            return self.pattern.fullmatch(name) is not None
        return self.pattern.fullmatch(path, self.start) is not None


def is_ignored(entry: os.DirEntry[str], rules: list[Rule]) -> bool:
    """Return whether the rules ignore this file or folder.  The last matching rule decides.

    The entry must be inside the folder of every rule.
    """
    is_dir, path, name = entry.is_dir(follow_symlinks=False), entry.path, entry.name
    for rule in reversed(rules):
        if (is_dir or not rule.only_folders) and rule.matches(path, name):
            return rule.ignores
    return False


def pattern_matcher(folder: str, patterns: Iterable[str]) -> Callable[[str], bool]:
    """Return a function that tests a path, and its parent folders, against gitignore `patterns`.

    The paths are relative to `folder`.  No pattern may begin with "!".
    """
    rules = [_parse_rule("", _strip_trailing_spaces(pattern)) for pattern in patterns]

    def is_folder(path: str) -> bool:
        return os.path.isdir(f"{folder}/{path}") and not os.path.islink(f"{folder}/{path}")

    def matches(path: str) -> bool:
        part = path
        while rules and part:
            parent, _, name = part.rpartition("/")
            matched = (rule for rule in rules if rule.matches(part, name))
            if any(not rule.only_folders or part != path or is_folder(path) for rule in matched):
                return True
            part = parent
        return False

    return matches


def repository_top(folder: str) -> str:
    """Return the top of the innermost repository that has the folder, or "" if none has."""
    chain = Path(folder), *Path(folder).parents
    return next((str(top) for top in chain if os.path.exists(top / ".git")), "")


def inherited_rules(folder: str, flags: int = 0) -> list[Rule]:
    """Return the ignore rules that the folder inherits from its repository, or raise OSError."""
    if not (top := repository_top(folder)):
        return []
    parents = (str(above) for above in Path(folder).parents[::-1] if above.is_relative_to(top))
    rules = [rule for parent in parents for rule in read_rules(parent, flags=flags)]
    return read_rules(top, ".git/info/exclude", flags) + rules


def read_rules(folder: str, name: str = ".gitignore", flags: int = 0) -> list[Rule]:
    """Parse an ignore file for the folder.  Raise OSError if it exists, but is unreadable.

    `name` is the file's path from that folder, and `flags` are those of `re.compile`.
    """
    file = Path(folder, name)
    text = file.read_text("utf-8-sig", "surrogateescape") if file.is_file() else ""
    lines = map(_strip_trailing_spaces, text.split("\n"))
    return [_parse_rule(folder, line, flags) for line in lines if line and not line.startswith("#")]


def _strip_trailing_spaces(line: str) -> str:
    return re.sub(r"(?<!\\) +$", "", line)


def _parse_rule(folder: str, line: str, flags: int = 0) -> Rule:
    glob = line.removeprefix("!").removesuffix("/")
    start = len(os.path.join(folder, "")) if "/" in glob else None
    pattern = _compile_glob(glob.removeprefix("/"), flags)
    return Rule(pattern, start, line.endswith("/"), not line.startswith("!"))


# Compile a glob once for all folders.  Every nested repository reads the user's global list, and
# many have the same `.gitignore`.
@lru_cache(maxsize=10_000)
def _compile_glob(glob: str, flags: int) -> re.Pattern[str]:
    return re.compile(_to_regex(_PART.findall(glob), _GLOBSTARS, _STAR), re.DOTALL | flags)


def _to_regex(parts: list[str], *levels: dict[str, str]) -> str:
    """Translate the parts of a glob into a regex that matches in polynomial time.

    Split the glob at the wildcards of the first level, and translate the pieces with the other
    levels.  If another wildcard follows a piece, the piece's earliest match is as good as any later
    one.  So an atomic group stops the regex from trying the later ones, whose combinations would
    take exponential time.
    """
    if not levels:
        return "".join(map(_character_to_regex, parts))
    wildcards, *inner = levels
    cuts = [index for index, part in enumerate(parts) if part in wildcards] + [len(parts)]
    regex = _to_regex(parts[: cuts[0]], *inner)
    for start, end in pairwise(cuts):
        wildcard, piece = wildcards[parts[start]], _to_regex(parts[start + 1 : end], *inner)
        regex += wildcard + piece if end == len(parts) else f"(?>{wildcard}?{piece})"
    return regex


def _character_to_regex(part: str) -> str:
    if part.startswith("["):
        choice = fnmatch.translate(re.sub(r"^\[\^", "[!", part))
        # Cut off the end anchor that `fnmatch.translate` appends.
        return "(?!/)" + choice[:-2]
    return "[^/]" if part == "?" else re.escape(part[-1])
