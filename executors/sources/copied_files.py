"""Selects the files of the `copy` folder that are sent to nodes.

Paths that match `left_out` are excluded.  That list is stored in records, so its entries are texts:

- an absolute path;
- a glob relative to the folder, as in `outputs`.  One that matches every name, such as "." or "*",
  excludes nothing;
- a pattern of `copy_exclude`, as `mark_copy_exclude` has marked it.

Of the remaining files, all that git tracks are copied.  Untracked files are copied unless they are
generated, belong to a program's state file, or git ignores them.  Outside a repository, each
`.gitignore` still applies.

The functions are thread-safe.  They raise ProviderError on failure, and soon after `stop` is set.
"""

import json
import os
import re
import subprocess
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import cached_property
from glob import escape as glob_escape
from operator import attrgetter
from pathlib import Path
from threading import Event

from cluster_reconciler.executors.node.globs import glob_covers, is_generated_folder, path_parts
from cluster_reconciler.executors.node.reasons import full_disk_advice
from cluster_reconciler.executors.origins import PROJECT_COPY
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.sources import gitignore

GIT_S = 60.0
MIRRORED, MIRRORED_COMMIT = ".git/mirrored-files", ".git/mirrored-commit"
"""The files that replace Git's metadata in a project folder that was mirrored to a controller host.
One lists the tracked paths, and the other holds the commit.
"""
MIRRORED_PATCH = ".git/mirrored-patch"
"""The file in a mirrored folder that holds its uncommitted changes."""
MIRRORED_UNTRACKED = ".git/mirrored-untracked"
"""The file in a mirrored folder that says which of its files Git does not track."""
MIRRORED_IGNORED = ".git/mirrored-ignored"
"""The file in a mirrored folder that lists its `newly_ignored_paths`."""
_STORE_MARKS = ".lock", ".code", ".logs"
"""The endings of the names that `_state_file_names` looks at."""
_EXCLUSION = ":(exclude)"
_NAME = attrgetter("name")

Folder = str | os.PathLike[str]


class Selection(Enum):
    """The rules that select the files.  The former ones explain the hashes of earlier releases."""

    WITHOUT_GIT = auto()
    """Only the ignore files in the repository count, even for tracked files."""
    WITH_TRACKED = auto()
    """Tracked files are copied too, as they were up to 0.11.0."""
    LIKE_GIT = auto()
    """The user's Git settings count too, and a nested repository has its own rules."""


def paths_to_copy(
    folder: Folder,
    left_out: Sequence[str] = (),
    *,
    selection: Selection = Selection.LIKE_GIT,
    stop: Event | None = None,
) -> list[str]:
    """Return the sorted relative paths in `folder` that are copied to nodes, each folder before its
    content.
    """
    return [path for path, _ in entries_to_copy(folder, left_out, selection=selection, stop=stop)]


def entries_to_copy(
    folder: Folder,
    left_out: Sequence[str] = (),
    *,
    selection: Selection = Selection.LIKE_GIT,
    stop: Event | None = None,
    on_unlisted: Callable[[str, str], object] = lambda _path, _refusal: None,
) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield each of `paths_to_copy` with its entry, which knows its type without a system call.

    `on_unlisted` gets each ignored path that may be tracked, and git's reason for not telling.
    """
    folder = os.path.abspath(folder)
    is_left_out = copy_exclusion_matcher(folder, left_out)
    asks_git, is_like_git = selection is not Selection.WITHOUT_GIT, selection is Selection.LIKE_GIT

    def walk_selected(
        here: str,
        above: str,
        rules: list[gitignore.Rule] | None,
        tracked: _GitTrackedFiles,
        flags: int,
    ) -> Iterator[tuple[str, os.DirEntry[str]]]:
        """Walk the folder `here`, and yield the paths to copy, each with the prefix `above`.

        Paths that git tracks are always copied.  Other paths are filtered by `rules`, the inherited
        ignore rules, which have the regex `flags`.  If `rules` is None, only tracked paths are
        copied.
        """
        entries, marks = [], set()
        # Filter before sorting, since most of a large folder may be left out.
        for entry in _unsorted_entries_in(here):
            raise_if_stopped(stop)
            if entry.name == ".git" or entry.name.endswith(_STORE_MARKS):
                marks.add(entry.name)
            if entry.name != ".git" and not is_left_out(above + entry.name):
                entries.append(entry)
        if asks_git and ".git" in marks:
            # On a controller, the file `MIRRORED` lists the files that the user's computer
            # selected, and `tracked` reads that list.  `rules = None` restricts the copy to those
            # files.
            if is_mirrored(here):
                rules = None
            elif above and is_like_git:
                own, flags = _rules_of_repository(here)
                # Keep the rules from outside any repository, which were written for this copy.
                rules = own if tracked.folder else [*own, *(rules or ())]
            tracked = _GitTrackedFiles(here, tracked)
        rules = None if rules is None else rules + gitignore.read_rules(here, flags=flags)
        of_stores = _state_file_names(marks)
        for entry in sorted(entries, key=_NAME):
            raise_if_stopped(stop)
            path = above + entry.name
            if entry.name in of_stores:
                continue
            is_dir = entry.is_dir(follow_symlinks=False)
            is_ignored = rules is None or _is_generated(entry) or gitignore.is_ignored(entry, rules)
            if not is_ignored or entry.path in tracked.paths:
                yield path, entry
                if is_dir:
                    inherited = None if is_ignored else rules
                    try:
                        yield from walk_selected(entry.path, f"{path}/", inherited, tracked, flags)
                    except PermissionError:
                        _require_readable(entry.path, path)
                        raise
            elif tracked.refusal and not _is_generated(entry):
                on_unlisted(path, tracked.refusal)

    with explain_copy_errors():
        around = _GitTrackedFiles(
            folder if asks_git and _has_parent_repository(folder) else "", None
        )
        rules, flags = (
            _rules_of_repository(folder) if is_like_git else (gitignore.inherited_rules(folder), 0)
        )
        entries = walk_selected(folder, "", rules, around, flags)
        if first := next(entries, None):
            yield first
            yield from entries
        elif any(walk_selected(folder, "", [], around, flags)):
            advice = "to copy them, give it a .gitignore with the line `!*`"
            raise ProviderError(f"git ignores all files of {folder}; {advice}")


def newly_ignored_paths(folder: str, left_out: Sequence[str] = ()) -> set[str]:
    """Return the paths that git ignores, but that releases up to 0.11.0 copied.

    Most are in the user's global ignore list.  Leaving them out is no edit of the code.
    """
    if is_mirrored(folder):
        return mirrored_ignored_paths(folder)
    former = paths_to_copy(folder, left_out, selection=Selection.WITH_TRACKED)
    return {*former}.difference(paths_to_copy(folder, left_out))


def mirrored_ignored_paths(folder: str) -> set[str]:
    """Return the `newly_ignored_paths` that the user's computer has found, if it sent `folder`."""
    with suppress(OSError):
        return {*os.fsdecode(Path(folder, MIRRORED_IGNORED).read_bytes()).split("\0")[:-1]}
    return set()


def is_mirrored(folder: str) -> bool:
    """Return whether this is a controller's copy of a folder on the user's computer."""
    return os.path.exists(f"{folder}/{MIRRORED}")


def _require_readable(subfolder: str, path: str) -> None:
    """Raise ProviderError if the user may not read a subfolder, such as a database's volume."""
    if not os.access(subfolder, os.R_OK | os.X_OK):
        pattern = json.dumps(f"/{glob_escape(path)}/", ensure_ascii=False)
        raise ProviderError(
            f"the folder cannot be copied: you may not read {subfolder}; "
            f"to leave it out, add {pattern} to copy_exclude or to .gitignore"
        )


def tracked_paths(folder: str) -> set[str]:
    """Return the absolute paths of the files that git tracks in `folder`, and of their parents."""
    is_in_repository = os.path.lexists(f"{folder}/.git") or _has_parent_repository(folder)
    return _GitTrackedFiles(folder if is_in_repository else "", None).paths


def walk_all_paths(folder: str, stop: Event | None = None) -> Iterator[str]:
    """Yield the relative paths of everything in the folder, parents first, or raise OSError."""
    for entry in sorted(_unsorted_entries_in(folder), key=_NAME):
        raise_if_stopped(stop)
        yield entry.name
        if entry.is_dir(follow_symlinks=False):
            yield from (f"{entry.name}/{path}" for path in walk_all_paths(entry.path, stop))


def _unsorted_entries_in(folder: str) -> Iterator[os.DirEntry[str]]:
    """Yield the folder's files, subfolders and symlinks, but no sockets, pipes or devices."""
    with os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_symlink() or entry.is_file() or entry.is_dir():
                yield entry


def _is_generated(entry: os.DirEntry[str]) -> bool:
    """Return whether the entry is a `.git` folder, `__pycache__` or a virtual environment."""
    # Check regular files by name only, which saves a system call per file.
    is_file = entry.is_file(follow_symlinks=False)
    return entry.name == "__pycache__" if is_file else is_generated_folder(entry.path)


def _state_file_names(names: Collection[str]) -> set[str]:
    """Return the names that belong to a `Cluster(store=...)` state file, given a folder's `names`.

    These files keep changing, so they are not copied as code.

    A state file X is recognised by `X.lock` together with `X.code` or `X.logs`, so that every
    process leaves out the same files.  The empty lock file is still copied, because the file lists
    of stored results include it.
    """
    stores = (name.removesuffix(".lock") for name in names if name.endswith(".lock"))
    return {
        store + suffix
        for store in stores
        if f"{store}.code" in names or f"{store}.logs" in names
        for suffix in ("", ".changes", ".new", ".code", ".logs", ".calls")
    }


def mark_copy_exclude(patterns: Iterable[str]) -> list[str]:
    """Prefix each pattern of `copy_exclude`, so that it can be told from the other entries in a
    list of paths to leave out of the copy.
    """
    return [_EXCLUSION + pattern for pattern in patterns]


def without_copy_exclude(left_out: Sequence[str]) -> list[str]:
    """Remove the user's `copy_exclude` patterns from `left_out`, a list of the paths and patterns
    that are not copied to nodes.  Return the remaining entries.
    """
    return [entry for entry in left_out if not entry.startswith(_EXCLUSION)]


def copy_exclude_matcher(folder: str, left_out: Sequence[str]) -> Callable[[str], bool]:
    """Return a function that tests a path against the `copy_exclude` patterns in `left_out`."""
    marked = (entry for entry in left_out if entry.startswith(_EXCLUSION))
    return gitignore.pattern_matcher(folder, (entry.removeprefix(_EXCLUSION) for entry in marked))


def copy_exclusion_matcher(folder: str, left_out: Sequence[str]) -> Callable[[str], bool]:
    """Return a function that says whether a path, relative to `folder`, is excluded from copying.

    `left_out` lists the paths and patterns to exclude.  Our folder of records, `.cluster-results`,
    is always excluded.
    """
    is_excluded = copy_exclude_matcher(folder, left_out)
    real, is_covered = os.path.realpath(folder), _glob_matcher(left_out)
    exact = {os.path.relpath(os.path.realpath(path), real) for path in left_out if path[:1] == "/"}
    return lambda path: (
        path in exact
        or path.rpartition("/")[2] == PROJECT_COPY
        or is_covered(path)
        or is_excluded(path)
    )


def _glob_matcher(left_out: Sequence[str]) -> Callable[[str], bool]:
    """Return a function that says whether a glob in `left_out` matches a path or a parent of it.

    A sweep may add a glob for each task.  For speed, plain paths are therefore kept in a set, and
    the other globs are indexed by their literal prefix.
    """
    plain = set()
    by_start: dict[str, list[str]] = {}
    for glob in _relative_globs(left_out):
        start = re.split(r"/?[*?[]", "/".join(path_parts(glob)))[0]
        if start == glob:
            plain.add(glob)
        else:
            by_start.setdefault(start, []).append(glob)
    lengths = {*map(len, by_start)}

    def is_covered(path: str) -> bool:
        """Return whether a pattern matches the path or one of its parent folders."""
        above = path
        while above and above not in plain:
            above = above.rpartition("/")[0]
        globs = (glob for length in lengths for glob in by_start.get(path[:length], ()))
        return bool(above) or any(glob_covers(glob, path) for glob in globs)

    return is_covered


def _relative_globs(left_out: Sequence[str]) -> list[str]:
    """Return the entries of `left_out` that are relative globs, except catch-alls such as "*"."""
    return [
        pattern
        for pattern in left_out
        if not pattern.startswith(("/", _EXCLUSION)) and "".join(path_parts(pattern)).strip("*")
    ]


def files_to_copy(folder: Folder, left_out: Sequence[str] = ()) -> list[str]:
    """Return the relative paths of the files and symlinks in `folder` that are copied to nodes."""
    entries = entries_to_copy(folder, left_out)
    return [path for path, entry in entries if not entry.is_dir(follow_symlinks=False)]


def paths_matching_outputs(paths: Iterable[str], outputs: Sequence[str]) -> list[str]:
    """Return those `paths` that match a job's `outputs` patterns, and so are not sent to nodes."""
    return [*filter(_glob_matcher(outputs), paths)]


# -- git ------------------------------------------------------------------------------------------


class _GitRefused(OSError):
    """Raised if git refuses to read a repository, for example because another user owns it."""


class _GitTrackedFiles:
    """Lists the files that git tracks in a folder, on first use.

    The list matters only when a file matches an ignore rule, so git often need not run at all.
    """

    def __init__(self, folder: str, outer: _GitTrackedFiles | None) -> None:
        self.folder, self._outer = folder, outer
        self.refusal = ""
        """Git's error message, if it has refused to list `paths`.  Nothing is tracked then."""

    @cached_property
    def paths(self) -> set[str]:
        """Return the absolute paths of the files that git tracks, and of their parent folders."""
        tracked = set(self._outer.paths if self._outer else ())
        try:
            files = _git_ls_files(self.folder) if self.folder else None
        except _GitRefused as refused:
            files, self.refusal = None, str(refused)
        for file in files or ():
            path = file
            while path and (full_path := os.path.join(self.folder, path)) not in tracked:
                tracked.add(full_path)
                path = path.rpartition("/")[0]
        return tracked


def _rules_of_repository(folder: str) -> tuple[list[gitignore.Rule], int]:
    """Return all rules that git applies to `folder` before its `.gitignore`, and their regex flags.

    These are the user's global list, `info/exclude` and the ignore files of the parent folders.
    """
    top = gitignore.repository_top(folder)
    if not top or is_mirrored(folder):
        return [], 0
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    default = f"--default={home}/git/ignore"
    files = [_ask_git(top, "config", "--path", default, "core.excludesFile")]
    if os.path.isfile(f"{top}/.git"):
        # A worktree or submodule keeps its metadata elsewhere.
        files.append(_ask_git(top, "rev-parse", "--git-path", "info/exclude"))
    ignores_case = _ask_git(top, "config", "--bool", "core.ignoreCase") == "true"
    flags = re.IGNORECASE if ignores_case else 0
    rules = [rule for file in files for rule in gitignore.read_rules(top, file, flags)]
    return rules + gitignore.inherited_rules(folder, flags), flags


def _ask_git(folder: str, *words: str) -> str:
    """Return the line that git prints, or "" if git is not installed or refuses.

    Raises OSError if git times out or is killed.
    """
    with suppress(_GitRefused):
        return (_git_output(folder, *words) or "").removesuffix("\n")
    return ""


def _has_parent_repository(folder: str) -> bool:
    return any(os.path.lexists(above / ".git") for above in Path(folder).parents)


def run_git(folder: str, *words: str, seconds: float) -> subprocess.CompletedProcess[bytes]:
    """Run git with the arguments `words` in `folder`, which may be an untrusted repository.

    A repository's config can make git run other programs.  So hooks, the file system monitor and
    the fetching of missing objects are disabled.  If the command reads the working files, the
    caller must also disable filters and submodules.

    Environment variables such as GIT_DIR are removed, since they could point to another repository.

    Raises OSError if git cannot be started, and TimeoutExpired after `seconds`.
    """
    env = {k: v for k, v in os.environ.items() if k[:4] != "GIT_" or k.startswith("GIT_CONFIG_")}
    env |= {"GIT_OPTIONAL_LOCKS": "0", "GIT_NO_LAZY_FETCH": "1", "GIT_ALLOW_PROTOCOL": ""}
    git = "git", "--no-pager", "-c", "core.fsmonitor=", "-c", f"core.hooksPath={os.devnull}"
    return subprocess.run(
        [*git, "-C", folder, *words],
        input=b"",
        capture_output=True,
        env=env,
        timeout=seconds,
        check=False,
        # Start a new session, so that Ctrl-C does not kill git.
        start_new_session=True,
    )


def _git_ls_files(folder: str) -> list[str] | None:
    """Return the paths that git tracks in `folder`, or None if git is not installed.

    A project mirrored from another computer has no repository, so its paths are read from the file
    `MIRRORED`.  Raises OSError if git fails or times out.
    """
    with suppress(FileNotFoundError, NotADirectoryError):
        return os.fsdecode(Path(folder, MIRRORED).read_bytes()).split("\0")[:-1]
    listed = _git_output(folder, "ls-files", "-z", "--cached")
    return None if listed is None else listed.split("\0")[:-1]


def _git_output(folder: str, *words: str) -> str | None:
    """Run git in `folder`, and return its output, or None if git is not installed.

    Raises OSError if git fails or times out.
    """
    try:
        done = run_git(folder, *words, seconds=GIT_S)
    except FileNotFoundError, PermissionError:
        return None
    except subprocess.TimeoutExpired:
        raise OSError(
            f"git timed out after {GIT_S:g} s while listing the files of {folder}"
        ) from None
    if done.returncode < 0:
        raise OSError(f"git was killed while listing the files of {folder}")
    if done.returncode:
        raise _GitRefused(
            os.fsdecode(done.stderr).strip().partition("\n")[0].removeprefix("fatal: ")
        )
    return os.fsdecode(done.stdout)


def raise_if_stopped(stop: Event | None) -> None:
    """Raise InterruptedError, which is an OSError, if the `stop` event is set."""
    if stop is not None and stop.is_set():
        raise InterruptedError("the copy was cancelled before all files were read")


@contextmanager
def explain_copy_errors() -> Iterator[None]:
    """Turn an OSError into a ProviderError that says that the folder cannot be copied."""
    try:
        yield
    except OSError as error:
        advice = full_disk_advice(error) or "; check `copy`"
        raise ProviderError(f"the folder cannot be copied: {error}{advice}") from error
