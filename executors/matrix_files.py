"""Finds the files that `files` in a `matrix` stands for, and those of each task.

A pattern reads as in `outputs`.  The functions are thread-safe, and raise OSError.
"""

import fnmatch
import glob
import os
import re
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.executors.node.globs import is_generated, parts_of
from cluster_reconciler.messages import LogicalNodeSpec
from cluster_reconciler.messages.lifecycle import has_wildcard
from cluster_reconciler.messages.matrix import MatrixFiles

TASKS_MAX, SHARDED_MAX = 100_000, 1_000_000
"""The most files without `shards`, and with them."""
RESERVED = "outputs"
"""The folder that is never searched.  Results arrive there, at home and on the nodes."""
SETTLED_NS = 2 * 10**9
"""A folder that has changed more recently may change again without getting another time."""
REUSE_S, REUSE_FACTOR = 2.0, 20
"""A search is reused for REUSE_S, plus REUSE_FACTOR times as long as it took.  There must be an
end, because a mounted bucket does not change a folder's time for a new file.
"""
_ABSENT = 0, 0


class TooManyFiles(OSError):
    """Raised as soon as a pattern has matched more files than it may."""


class Matches(Struct, frozen=True):
    """The files that a pattern matches.  All paths are relative to its folder."""

    by_value: dict[str, list[str]]
    """The files of each task, by the value of its variable, in the order of the tasks."""
    folders: dict[str, tuple[int, int]]
    """The inode and the time of the last change of each folder that was searched."""
    links: list[str]
    """The symbolic links to folders through which files were found."""
    broken: list[str]
    """The symbolic links that match, but lead nowhere."""
    unfollowed: dict[str, str]
    """The symbolic links to folders that `**` has passed by, each with the rest of the pattern."""


def matches_of(files: MatrixFiles) -> Matches:
    """Return the present matches.  Each shard asks, so unchanged folders are not read again."""
    return _searches_for(files).matches()


def paths_of(files: MatrixFiles, value: str) -> list[str]:
    """Return the relative paths of the files of the task whose variable has this value."""
    return matches_of(files).by_value.get(value, []) if files.shards else [value]


def own_inputs(spec: LogicalNodeSpec) -> dict[str, str]:
    """Return a task's own files in the form of `inputs`: local paths by their names on the node."""
    files = spec.boot.matrix_files
    if files is None or files.variable not in spec.values:
        return {}
    paths = paths_of(files, spec.values[files.variable])
    if not paths:
        raise FileNotFoundError(f"no file of {files.pattern} is left in its shard")
    return {path: os.path.join(files.folder, path) for path in paths}


def located(variable: str, full_pattern: str, project: str, shards: int) -> MatrixFiles:
    """Split a pattern into the folder that stays at home, and the part that the nodes see.

    Outside the project, the nodes see the last folder before the first wildcard.  If that has
    the reserved name, they see its parent too.
    """
    whole = Path(os.path.normpath(full_pattern))
    if whole.is_relative_to(project):
        folder = Path(project)
    else:
        usable = (above for above in whole.parents if above.name != RESERVED)
        fixed = (above for above in usable if not _is_pattern(above, project))
        folder = next(fixed, whole).parent  # The root has no parents.
    return MatrixFiles(variable, str(folder), str(whole.relative_to(folder)), shards)


def patterns_in(folder: str, files: MatrixFiles) -> list[str]:
    """Return patterns, relative to `folder`, for those matches of `files` that can lie in it."""
    return _rebased(parts_of(files.pattern), files.folder, folder)


def left_out_for(copy: str, files: MatrixFiles) -> list[str]:
    """Return the patterns that keep the matched files out of a copy of the folder `copy`."""
    patterns = patterns_in(copy, files)
    with suppress(OSError):  # The start of a task reports that.
        # On a node, a link would be in the way of the folder that gets the task's files.
        for link in matches_of(files).links:
            patterns += _rebased(parts_of(glob.escape(link)), files.folder, copy)
    return patterns


def has_match(files: MatrixFiles) -> bool:
    """Return whether any file matches, without a search for the others."""
    with suppress(OSError):
        return any(_Search(files).walk("", parts_of(files.pattern)))
    return False


def missed_links(files: MatrixFiles, matches: Matches) -> Iterator[str]:
    """Yield the links that `**` has not followed, and behind which files would have matched."""
    if not matches.unfollowed:
        return
    searched = {os.path.realpath(os.path.join(files.folder, path)) for path in matches.folders}
    for link, rest in sorted(matches.unfollowed.items()):
        path = os.path.join(files.folder, link)
        if link == RESERVED or is_generated(path) or os.path.realpath(path) in searched:
            continue
        if has_match(MatrixFiles(files.variable, path, rest, files.shards)):
            yield link


def _is_pattern(path: Path, project: str) -> bool:
    """Return whether the path has a wildcard that is not just part of the project's own path."""
    return has_wildcard(os.path.relpath(path, project))


def _rebased(globs: Sequence[str], old: str, new: str) -> list[str]:
    """Turn a pattern that begins at the folder `old` into patterns that begin at `new`."""
    for form in (os.path.abspath, os.path.realpath):
        start, target = Path(form(old)), Path(form(new))
        if start.is_relative_to(target):
            return ["/".join([*map(glob.escape, start.relative_to(target).parts), *globs])]
        if target.is_relative_to(start):
            return [*dict.fromkeys(_rests(globs, target.relative_to(start).parts))]
    return []


def _rests(globs: Sequence[str], names: Sequence[str]) -> Iterator[str]:
    """Yield what can remain of a pattern once its first parts have matched the folders `names`."""
    if not globs:
        return
    if not names:
        yield "/".join(globs)
    elif globs[0] == "**":
        yield from _rests(globs[1:], names)
        if not names[0].startswith("."):
            yield from _rests(globs, names[1:])
    elif _expression(globs[0]).match(names[0]):
        yield from _rests(globs[1:], names[1:])


@lru_cache(maxsize=64)
def _expression(part: str) -> re.Pattern[str]:
    """Compile one part of a pattern.  As in a shell, a wildcard does not match a leading dot."""
    hidden = "" if part.startswith(".") else r"(?!\.)"
    return re.compile(rf"{re.escape(part)}\Z|{hidden}{fnmatch.translate(part)}")


class _Searches:
    """Runs the searches for one pattern, one at a time, and shares their results.

    The shards of a group start together, and a search of its own would give each a list of the
    files of all.
    """

    def __init__(self, files: MatrixFiles) -> None:
        self._files = files
        self._lock = threading.Lock()
        self._last: Matches | None = None
        self._began = self._reusable_until = float("-inf")

    def matches(self) -> Matches:
        asked_at = time.monotonic()
        with self._lock:
            if self._last is None or not self._is_current(self._last, asked_at):
                self._last = None  # Two long lists need not be in memory at once.
                self._last = self._search()
            return self._last

    def _is_current(self, known: Matches, asked_at: float) -> bool:
        if asked_at < self._began:
            return True
        # A link's target can appear without any change in the searched folders.
        versions = known.folders | dict.fromkeys(known.broken, _ABSENT)
        return asked_at < self._reusable_until and all(
            _version_of(self._files, path) == was for path, was in versions.items()
        )

    def _search(self) -> Matches:
        self._began = self._reusable_until = time.monotonic()
        settled = time.time_ns() - SETTLED_NS
        matches = _Search(self._files).matches()
        if all(changed < settled for _, changed in matches.folders.values()):
            now = time.monotonic()
            self._reusable_until = now + REUSE_S + REUSE_FACTOR * (now - self._began)
        return matches


_searches_for = lru_cache(maxsize=8)(_Searches)


def _version_of(files: MatrixFiles, path: str) -> tuple[int, int]:
    try:
        info = os.stat(os.path.join(files.folder, path))
    except (FileNotFoundError, NotADirectoryError):
        return _ABSENT
    return info.st_ino, info.st_ctime_ns


class _Search:
    """One walk through the folders in which a pattern can match."""

    def __init__(self, files: MatrixFiles) -> None:
        self._files = files
        self._folders: dict[str, tuple[int, int]] = {}
        self._links: list[str] = []
        self._broken: set[str] = set()
        self._unfollowed: dict[str, str] = {}

    def matches(self) -> Matches:
        files, paths = self._files, set[str]()
        most = SHARDED_MAX if files.shards else TASKS_MAX
        for path in self.walk("", parts_of(files.pattern)):
            paths.add(path)
            if len(paths) > most:
                raise TooManyFiles(f"more than {most} files match {files.pattern}")
        by_value: dict[str, list[str]] = {str(shard): [] for shard in range(files.shards)}
        for path in sorted(paths):
            by_value.setdefault(files.value_of(path), []).append(path)
        used = {value: own for value, own in by_value.items() if own}
        return Matches(used, self._folders, self._links, sorted(self._broken), self._unfollowed)

    def walk(self, above: str, globs: Sequence[str]) -> Iterator[str]:
        """Yield the files that match `globs` in the folder `above`, which is "" or ends with /."""
        first, rest = globs[0], globs[1:]
        if rest and not has_wildcard(first):
            yield from self._enter(above + first, rest)
        elif first == "**":
            yield from self.walk(above, rest or ["*"])
            for entry in self._entries(above, "*"):
                if entry.is_dir(follow_symlinks=False) and not is_generated(entry.path):
                    yield from self._enter(above + entry.name, globs)
                elif entry.is_symlink() and os.path.isdir(entry.path):
                    self._unfollowed[above + entry.name] = "/".join(globs)
        else:
            for entry in self._entries(above, first):
                if rest and entry.is_dir():
                    yield from self._enter(above + entry.name, rest)
                elif not rest and entry.is_file():
                    yield above + entry.name
                elif entry.is_symlink() and not os.path.exists(entry.path):
                    self._broken.add(above + entry.name)

    def _enter(self, folder: str, globs: Sequence[str]) -> Iterator[str]:
        is_new_link = os.path.islink(os.path.join(self._files.folder, folder))
        for path in self.walk(f"{folder}/", globs) if folder != RESERVED else ():
            if is_new_link:
                self._links.append(folder)
                is_new_link = False
            yield path

    def _entries(self, above: str, part: str) -> Iterator[os.DirEntry[str]]:
        self._folders.setdefault(above, _version_of(self._files, above))
        fits = _expression(part).match
        with (
            suppress(FileNotFoundError, NotADirectoryError),
            os.scandir(os.path.join(self._files.folder, above)) as entries,
        ):
            yield from (entry for entry in entries if fits(entry.name))
