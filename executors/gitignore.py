"""Reads `.gitignore` files.  That needs neither git nor a repository."""

import fnmatch
import os
import re
from pathlib import Path

from msgspec import Struct

_PART = re.compile(r"(?<![^/])\*\*(?:/|$)|\*|\\.|\[[!^]?.[^\]]*\]|.")
_WILDCARDS = {"**/": "(?:.*/)?", "**": ".+", "*": "[^/]*", "?": "[^/]"}


class Rule(Struct, frozen=True):
    """One line of a `.gitignore`."""

    path: re.Pattern[str]
    only_folders: bool
    ignores: bool


def is_ignored(entry: os.DirEntry[str], rules: list[Rule]) -> bool:
    """Return whether the rules ignore this file or folder.  The last matching rule decides."""
    is_dir = entry.is_dir(follow_symlinks=False)
    for rule in reversed(rules):
        if (is_dir or not rule.only_folders) and rule.path.fullmatch(entry.path):
            return rule.ignores
    return False


def rules_above(folder: str) -> list[Rule]:
    """Return the ignore rules that the folder inherits from its repository, or raise OSError."""
    chain = [Path(folder), *Path(folder).parents]
    for height, top in enumerate(chain):
        if os.path.exists(top / ".git"):
            above = [rule for parent in chain[height:0:-1] for rule in rules_in(str(parent))]
            return rules_in(str(top), ".git/info/exclude") + above
    return []


def rules_in(folder: str, name: str = ".gitignore") -> list[Rule]:
    """Parse the folder's ignore file, which may be missing.  Raise OSError if it is unreadable."""
    file = Path(folder, name)
    text = file.read_text("utf-8-sig", "surrogateescape") if file.is_file() else ""
    lines = (re.sub(r"(?<!\\) +$", "", line) for line in text.split("\n"))
    return [_rule(folder, line) for line in lines if line and not line.startswith("#")]


def _rule(folder: str, line: str) -> Rule:
    glob = line.removeprefix("!").removesuffix("/")
    glob = glob.removeprefix("/") if "/" in glob else f"**/{glob}"
    path = re.escape(os.path.join(folder, "")) + "".join(map(_pattern, _PART.findall(glob)))
    return Rule(re.compile(path, re.DOTALL), line.endswith("/"), not line.startswith("!"))


def _pattern(part: str) -> str:
    if part.startswith("["):
        choice = fnmatch.translate(re.sub(r"^\[\^", "[!", part))
        return "(?!/)" + choice[:-2]  # Without the anchor at its end.
    return _WILDCARDS.get(part) or re.escape(part[-1])
