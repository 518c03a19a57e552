"""Recognises the small files that Git LFS and git-annex leave in place of unfetched content."""

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Literal

ANNEX_OBJECTS = "/annex/objects/"
_SIZES = range(20, 1024)
_SAMPLE = 200
_LFS = re.compile(rb"version https://\S+\s+(?:ext-.*\s+)*oid sha256:[0-9a-f]{64}\s+size \d+\s*")
_ANNEX = re.compile(rb"/annex/objects/\w+(?:-\w+)*--\S+\s*")
_FILTERED = re.compile(r"(?m)^[ \t]*([^#\s]\S*)[ \t](?:.*[ \t])?filter=(?:lfs|annex)\b")


def tool_of_pointer(file: str) -> Literal["lfs", "annex"] | None:
    """Return which tool has left this file as a pointer, or None for any other file."""
    with suppress(OSError):
        if os.stat(file).st_size in _SIZES:
            with open(file, "rb", buffering=0) as opened:
                content = opened.read(_SIZES.stop).removeprefix(b"\xef\xbb\xbf")
            return "lfs" if _LFS.fullmatch(content) else _ANNEX.fullmatch(content) and "annex"
    return None


def candidate_matcher(folder: str, paths: Iterable[str]) -> Callable[[str], object]:
    """Return a quick test of whether one of the `paths` in `folder` may be a pointer.

    A path passes if it has the longest literal part of a pattern that Git's attributes give to
    either tool.  That lets too many pass, but `tool_of_pointer` decides.
    """
    files = [Path(folder, path) for path in paths if path.endswith(".gitattributes")]
    for top in (Path(folder), *Path(folder).parents):
        files += top / ".gitattributes", top / ".git/info/attributes"
        if os.path.exists(top / ".git"):
            break
    parts = set()
    for file in filter(os.path.isfile, files):
        with suppress(OSError):
            for pattern in _FILTERED.findall(file.read_text("utf-8-sig", "surrogateescape")):
                parts.add(max(re.split(r'\[.*\]|[*?/\\"]', pattern), key=len))
    # The pattern of a parent's attributes may name the folder itself.
    if any(part in f"{folder}/" for part in parts):
        return lambda _: True
    return re.compile("|".join(map(re.escape, parts))).search if parts else lambda _: False


def first_files(source: str) -> Iterator[str]:
    """Yield a file, or the first files of a folder, which may be too large to search whole."""

    def walk(path: str) -> Iterator[str]:
        yield path
        with suppress(OSError), os.scandir(path) as entries:
            for entry in entries:
                if entry.is_file(follow_symlinks=False):
                    yield entry.path
                elif entry.is_dir(follow_symlinks=False) and entry.name != ".git":
                    yield from walk(entry.path)

    return islice(walk(source), _SAMPLE)
