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

from cluster_reconciler.executors.node.globs import is_generated_folder, path_parts
from cluster_reconciler.messages import LogicalNodeSpec
from cluster_reconciler.messages.lifecycle import has_wildcard
from cluster_reconciler.messages.matrix import MatrixFiles

TASKS_MAX, SHARDED_MAX = 100_000, 1_000_000
"""The most files without `shards`, and with them."""
RESERVED = "outputs"
"""The folder that is never searched, because it receives results, both locally and on the nodes."""
SETTLED_NS = 2 * 10**9
"""A folder that has changed more recently may change again without getting another time."""
REUSE_S, REUSE_FACTOR = 2.0, 20
"""A search is reused for REUSE_S, plus REUSE_FACTOR times as long as it took.  There must be an
end, because a mounted bucket does not change a folder's time for a new file.
"""
_ABSENT = 0, 0


class TooManyFiles(OSError):
    """Raised as soon as a pattern has matched more files than it may."""


class MatchedInputFiles(Struct, frozen=True):
    """The input files that a sweep's glob pattern matches, grouped by task.

    All paths are relative to the folder at which the pattern begins.
    """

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


def find_matching_files(files: MatrixFiles) -> MatchedInputFiles:
    """Return the input files that a sweep's glob pattern matches now.

    The result is cached while the folders are unchanged, since each task calls this.
    """
    return _searches_for(files).matches()


def task_input_paths(files: MatrixFiles, value: str) -> list[str]:
    """Return the relative paths of one task's input files, in a sweep over files.

    `value` identifies the task: it is the path of its file, or the number of its shard.
    """
    return find_matching_files(files).by_value.get(value, []) if files.shards else [value]


def task_files_as_inputs(spec: LogicalNodeSpec) -> dict[str, str]:
    """Return the files that `files` assigns to this task, as {path on the node: local path}."""
    files = spec.boot.matrix_files
    if files is None or files.variable not in spec.values:
        return {}
    paths = task_input_paths(files, spec.values[files.variable])
    if not paths:
        raise FileNotFoundError(
            f"no files matching {files.pattern} remain for this task; check whether input files "
            "were deleted or renamed"
        )
    return {path: os.path.join(files.folder, path) for path in paths}


def split_pattern(variable: str, full_pattern: str, project: str, shards: int) -> MatrixFiles:
    """Split a `files` pattern into a local base folder, and the relative part that nodes see.

    Inside the project, the base is the project's folder.  Outside it, nodes see the last folder
    before the first wildcard: `/mnt/data/*.csv` becomes `data/*.csv`.  If that folder is called
    `outputs`, they see its parent too.
    """
    whole = Path(os.path.normpath(full_pattern))
    if whole.is_relative_to(project):
        folder = Path(project)
    else:
        usable = (above for above in whole.parents if above.name != RESERVED)
        fixed = (above for above in usable if not _is_pattern(above, project))
        # `fixed` is empty if `whole` is "/", which has no parents.
        folder = next(fixed, whole).parent
    return MatrixFiles(variable, str(folder), str(whole.relative_to(folder)), shards)


def patterns_relative_to(folder: str, files: MatrixFiles) -> list[str]:
    """Rewrite a sweep's glob pattern for input files as patterns relative to `folder`.  Return []
    if it cannot match there.
    """
    return _rebase_pattern(path_parts(files.pattern), files.folder, folder)


def copy_exclusions(copy: str, files: MatrixFiles) -> list[str]:
    """Return the patterns that exclude a sweep's input files when the code folder `copy` is sent to
    nodes.  Each task gets its own files separately.
    """
    patterns = patterns_relative_to(copy, files)
    # Ignore a failed search for the files, because the task's start reports that error.
    with suppress(OSError):
        # If the matched files are below a symlink, exclude the symlink too.  On the node, the
        # task's files need a real folder at that path.
        for link in find_matching_files(files).links:
            patterns += _rebase_pattern(path_parts(glob.escape(link)), files.folder, copy)
    return patterns


def has_match(files: MatrixFiles) -> bool:
    """Return whether any file matches the sweep's glob pattern, stopping at the first match."""
    with suppress(OSError):
        return any(_GlobSearch(files).walk("", path_parts(files.pattern)))
    return False


def unfollowed_links_with_matches(files: MatrixFiles, matches: MatchedInputFiles) -> Iterator[str]:
    """Yield the symlinked folders that `**` has skipped although they contain matching files."""
    if not matches.unfollowed:
        return
    searched = {os.path.realpath(os.path.join(files.folder, path)) for path in matches.folders}
    for link, rest in sorted(matches.unfollowed.items()):
        path = os.path.join(files.folder, link)
        if link == RESERVED or is_generated_folder(path) or os.path.realpath(path) in searched:
            continue
        if has_match(MatrixFiles(files.variable, path, rest, files.shards)):
            yield link


def _is_pattern(path: Path, project: str) -> bool:
    """Return whether the path has a wildcard that is not just part of the project's own path."""
    return has_wildcard(os.path.relpath(path, project))


def _rebase_pattern(globs: Sequence[str], old: str, new: str) -> list[str]:
    """Rewrite a glob that is relative to the folder `old` as globs that are relative to `new`."""
    for form in (os.path.abspath, os.path.realpath):
        start, target = Path(form(old)), Path(form(new))
        if start.is_relative_to(target):
            return ["/".join([*map(glob.escape, start.relative_to(target).parts), *globs])]
        if target.is_relative_to(start):
            return [
                *dict.fromkeys(_patterns_inside_subfolder(globs, target.relative_to(start).parts))
            ]
    return []


def _patterns_inside_subfolder(globs: Sequence[str], names: Sequence[str]) -> Iterator[str]:
    """Yield the patterns that apply inside the subfolder whose path components are `names`.

    For example, inside `data`, the pattern `data/*.csv` becomes `*.csv`.
    """
    if not globs:
        return
    if not names:
        yield "/".join(globs)
    elif globs[0] == "**":
        yield from _patterns_inside_subfolder(globs[1:], names)
        if not names[0].startswith("."):
            yield from _patterns_inside_subfolder(globs, names[1:])
    elif _compile_glob_component(globs[0]).match(names[0]):
        yield from _patterns_inside_subfolder(globs[1:], names[1:])


@lru_cache(maxsize=64)
def _compile_glob_component(part: str) -> re.Pattern[str]:
    """Compile one path component of a glob, such as `*.csv`, into a regex.

    As in a shell, a wildcard does not match a leading dot.
    """
    hidden = "" if part.startswith(".") else r"(?!\.)"
    return re.compile(rf"{re.escape(part)}\Z|{hidden}{fnmatch.translate(part)}")


class _SearchCache:
    """Caches the files that a sweep's glob pattern matches, and runs one search at a time.

    A group's tasks start together.  Without the cache, each would build its own list of all tasks'
    files.
    """

    def __init__(self, files: MatrixFiles) -> None:
        self._files = files
        self._lock = threading.Lock()
        self._last: MatchedInputFiles | None = None
        self._began = self._reusable_until = float("-inf")

    def matches(self) -> MatchedInputFiles:
        """Return the files that match the pattern, searching again if the cache is out of date."""
        asked_at = time.monotonic()
        with self._lock:
            if self._last is None or not self._is_current(self._last, asked_at):
                # Free the old matches first, so that two long lists are not in memory at once.
                self._last = None
                self._last = self._search()
            return self._last

    def _is_current(self, known: MatchedInputFiles, asked_at: float) -> bool:
        """Return whether the cached matches `known` are fresh enough for a request that was made at
        the monotonic time `asked_at`.
        """
        if asked_at < self._began:
            return True
        # Reuse the search only if no searched folder has changed, and all broken symlinks are still
        # broken.  A link's target can appear without changing any searched folder.
        versions = known.folders | dict.fromkeys(known.broken, _ABSENT)
        return asked_at < self._reusable_until and all(
            _inode_and_ctime(self._files, path) == was for path, was in versions.items()
        )

    def _search(self) -> MatchedInputFiles:
        """Search the disk for matching files, and set how long the result may be reused."""
        self._began = self._reusable_until = time.monotonic()
        settled = time.time_ns() - SETTLED_NS
        matches = _GlobSearch(self._files).find_matches()
        if all(changed < settled for _, changed in matches.folders.values()):
            now = time.monotonic()
            self._reusable_until = now + REUSE_S + REUSE_FACTOR * (now - self._began)
        return matches


_searches_for = lru_cache(maxsize=8)(_SearchCache)


def _inode_and_ctime(files: MatrixFiles, path: str) -> tuple[int, int]:
    try:
        info = os.stat(os.path.join(files.folder, path))
    except FileNotFoundError, NotADirectoryError:
        return _ABSENT
    return info.st_ino, info.st_ctime_ns


class _GlobSearch:
    """One walk through the folders in which a pattern can match."""

    def __init__(self, files: MatrixFiles) -> None:
        self._files = files
        self._folders: dict[str, tuple[int, int]] = {}
        self._links: list[str] = []
        self._broken: set[str] = set()
        self._unfollowed: dict[str, str] = {}

    def find_matches(self) -> MatchedInputFiles:
        """Return all files that match the pattern, grouped by task.  Raises TooManyFiles."""
        files, paths = self._files, set[str]()
        most = SHARDED_MAX if files.shards else TASKS_MAX
        for path in self.walk("", path_parts(files.pattern)):
            paths.add(path)
            if len(paths) > most:
                raise TooManyFiles(
                    f"more than {most} files match {files.pattern}, which is too many for a "
                    "`matrix`"
                )
        by_value: dict[str, list[str]] = {str(shard): [] for shard in range(files.shards)}
        for path in sorted(paths):
            by_value.setdefault(files.value_of(path), []).append(path)
        used = {value: own for value, own in by_value.items() if own}
        return MatchedInputFiles(
            used, self._folders, self._links, sorted(self._broken), self._unfollowed
        )

    def walk(self, above: str, globs: Sequence[str]) -> Iterator[str]:
        """Yield the files that match `globs` in the folder `above`, which is "" or ends with /."""
        first, rest = globs[0], globs[1:]
        if rest and not has_wildcard(first):
            yield from self._walk_subfolder(above + first, rest)
        elif first == "**":
            yield from self.walk(above, rest or ["*"])
            for entry in self._matching_entries(above, "*"):
                if entry.is_dir(follow_symlinks=False) and not is_generated_folder(entry.path):
                    yield from self._walk_subfolder(above + entry.name, globs)
                elif entry.is_symlink() and os.path.isdir(entry.path):
                    self._unfollowed[above + entry.name] = "/".join(globs)
        else:
            for entry in self._matching_entries(above, first):
                if rest and entry.is_dir():
                    yield from self._walk_subfolder(above + entry.name, rest)
                elif not rest and entry.is_file():
                    yield above + entry.name
                elif entry.is_symlink() and not os.path.exists(entry.path):
                    self._broken.add(above + entry.name)

    def _walk_subfolder(self, folder: str, globs: Sequence[str]) -> Iterator[str]:
        """Yield the matches in `folder`, and record the folder if it is a symlink with matches."""
        is_new_link = os.path.islink(os.path.join(self._files.folder, folder))
        for path in self.walk(f"{folder}/", globs) if folder != RESERVED else ():
            if is_new_link:
                self._links.append(folder)
                is_new_link = False
            yield path

    def _matching_entries(self, above: str, part: str) -> Iterator[os.DirEntry[str]]:
        """Yield the entries of the folder `above` whose names match the glob `part`.

        Also record the folder's inode and ctime, to detect later changes.
        """
        self._folders.setdefault(above, _inode_and_ctime(self._files, above))
        fits = _compile_glob_component(part).match
        with (
            suppress(FileNotFoundError, NotADirectoryError),
            os.scandir(os.path.join(self._files.folder, above)) as entries,
        ):
            yield from (entry for entry in entries if fits(entry.name))
