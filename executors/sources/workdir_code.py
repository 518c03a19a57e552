"""Finds and hashes the code in a `workdir` on this machine, to tell later if a result is stale.

Such a folder also holds data and whatever jobs have written.  So code is only what Git tracks, what
the command names, and what its scripts import.  Functions that read files raise OSError.
"""

import hashlib
import os
import re
import shlex
import stat
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import filterfalse, islice
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.node.trees.listing import version_from_stat
from cluster_reconciler.executors.sources import fingerprints
from cluster_reconciler.executors.sources.copied_files import copy_exclusion_matcher, run_git
from cluster_reconciler.executors.sources.imported_modules import with_imported_modules
from cluster_reconciler.executors.sources.listings import (
    NOT_COUNTED,
    SOURCE_SUFFIXES,
    Listing,
    is_editor_or_desktop_file,
)
from cluster_reconciler.executors.sources.named_inputs import parent_folders
from cluster_reconciler.executors.support.patterns import lazy_pattern
from cluster_reconciler.messages import BootSpec
from cluster_reconciler.messages.verdicts import CodeGaps, FolderDiff

GIT_S = 2.0
FILES_MAX = 10_000
"""With more tracked files than this, only the files that the command names count as code, because
every start of a job checks each file.
"""
IGNORED_MAX = 1000
"""An untracked folder with more files than this is reported as unchecked, without
examining them.
"""
BYTES_MAX = 16 * 2**20
"""A larger file is compared by its size, so that tracked data does not delay a job's start."""

_SETTINGS_SUFFIXES = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".gin")
_TOOL_FOLDERS = {"__pycache__", "node_modules", ".git", ".idea", ".vscode", ".ipynb_checkpoints"}
_INTERPRETER = lazy_pattern(r"python[\d.]*|(?:ba|da|z)?sh|source|perl|ruby|node|julia|Rscript")
_REDIRECTION = lazy_pattern(r"\d*>+&?\s*[^\s;&|]+")
_BY_SIZE = "size "


def script_paths(boot: BootSpec) -> tuple[str, ...]:
    """Return the paths at which the command and its setup may find a script.  No file is read."""
    return tuple(path for path, is_script in _paths_in_commands(boot) if is_script)


def argument_paths(boot: BootSpec) -> tuple[str, ...]:
    """Return the arguments of the node's command and `setup` as possible paths, except for scripts.
    Most of them will not exist as files.
    """
    return tuple(path for path, is_script in _paths_in_commands(boot) if not is_script)


def paths_named_in(line: str) -> set[str]:
    """Return the words of a shell command line as possible paths.  No file is read."""
    return {path for path, _ in _paths_in_shell_line(line)}


def hash_named_files(folder: str, line: str, *, scripts_only: bool = False) -> Listing:
    """Return a hash of each readable file in `folder` that a shell command line names."""
    listing: Listing = {}
    for path, is_script in _paths_in_shell_line(line):
        with suppress(OSError, ValueError):
            if (is_script or not scripts_only) and os.path.isfile(at := os.path.join(folder, path)):
                listing[path] = _file_fingerprint(at, os.stat(at))
    return listing


def _paths_in_commands(boot: BootSpec) -> list[tuple[str, bool]]:
    """Return each path that the node's command or `setup` may name, and whether it is a script."""
    setup = boot.lifecycle.setup if boot.lifecycle else ""
    command = f"{boot.start_swactor_command} {shlex.join(boot.args)}"
    return sorted(_paths_in_shell_line(setup) | _paths_in_shell_line(command))


# Cached, because the tasks of a sweep share their command.
@lru_cache(maxsize=64)
def _paths_in_shell_line(line: str) -> frozenset[tuple[str, bool]]:
    """Return each path that a line of shell code may name, and whether that would be a script."""
    paths: set[tuple[str, bool]] = set()
    folders = ["."]
    previous = ";"
    for word in _split_shell_line(line):
        scripts, arguments = [], []
        if previous == "cd":
            folders.append(os.path.join(folders[-1], word))
        elif previous == "-m":
            module = word.replace(".", "/")
            scripts = [f"{module}.py", f"{module}/__main__.py"]
        elif _is_script(word, previous):
            scripts = [word]
        elif not (_is_command_boundary(previous) or _INTERPRETER.fullmatch(os.path.basename(word))):
            # A path may also follow an equals sign, as in `--config=params.json`.
            arguments = [word, word.partition("=")[2]]
        for name in filter(None, (*scripts, *arguments)):
            places = (os.path.join(at, os.path.expanduser(name)) for at in folders)
            paths.update((os.path.normpath(place), bool(scripts)) for place in places)
        # A quoted word may be a command line itself, as in `bash -c "python train.py"`.
        if re.search(r"\s", word) and word != line:
            paths |= _paths_in_shell_line(word)
        previous = word
    return frozenset(paths)


def _split_shell_line(line: str) -> list[str]:
    text = _REDIRECTION.sub(" ", line).replace("\\\n", " ").replace("\n", ";")
    lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        return [*lexer]
    except ValueError:
        # Fall back on a simple split.  `shlex` fails on an unmatched quote, such as an apostrophe
        # in a comment or a here-document.
        return re.findall(r"[;&|]|[^\s;&|\"']+", text)


def _is_script(word: str, previous: str) -> bool:
    """Guess whether a shell word names a script, from its suffix and the word before it."""
    if word.endswith(SOURCE_SUFFIXES):
        return True
    if word.startswith(("-", "/")) or _INTERPRETER.fullmatch(os.path.basename(word)):
        return False
    if _is_command_boundary(previous):
        return "/" in word
    return bool(_INTERPRETER.fullmatch(os.path.basename(previous)))


def _is_command_boundary(previous: str) -> bool:
    """Return whether the shell word after `previous` is the name of a command."""
    return previous == "exec" or previous.endswith((";", "&", "|", "("))


def hash_code_files(
    folder: str, scripts: Iterable[str], left_out: Sequence[str], arguments: Iterable[str] = ()
) -> Listing:
    """Return a hash of each code file in a `workdir`, by path.  This covers the files that Git
    tracks, the command's `scripts` and `arguments`, and the modules that those scripts import.

    `left_out` has the absolute paths of data and outputs, which are skipped even if Git tracks
    them.
    """
    real = os.path.realpath(folder)
    listing: Listing = {}
    others = [*arguments]
    for path in _git_tracked_paths(real, tuple(left_out)):
        full_path = f"{real}/{path}"
        with suppress(FileNotFoundError, NotADirectoryError):
            file_stat = os.lstat(full_path)
            if stat.S_ISLNK(file_stat.st_mode):
                listing[path] = f"-> {os.readlink(full_path)}"
                others.append(os.path.relpath(os.path.realpath(full_path), real))
            elif full_path in fingerprints.shape_files:
                listing[path] = NOT_COUNTED
            elif stat.S_ISREG(file_stat.st_mode):
                listing[path] = _file_fingerprint(full_path, file_stat)
    others = [path for path in others if os.path.isfile(os.path.join(real, path))]
    if others:
        is_left_out = _exclusion_matcher(real, [*left_out, *fingerprints.shape_files])
        targets = {path: os.path.realpath(os.path.join(real, path)) for path in others}
        others = [path for path in others if not is_left_out(os.path.relpath(targets[path], real))]
    for path in (*with_imported_modules(real, scripts), *others):
        if os.path.isfile(full_path := os.path.join(real, path)):
            listing[path] = _file_fingerprint(full_path, os.stat(full_path))
    return listing


def combine_code_hashes(listing: Listing) -> str:
    """Combine the paths and hashes of a `workdir`'s code files into one hash."""
    return hashlib.sha256(ascii(sorted(listing.items())).encode()).hexdigest()[:16]


class JobTimes(NamedTuple):
    """The times at which a run's jobs were running, used to guess whether a job or the user changed
    a file.
    """

    began: float
    """The start of the oldest job whose result is being checked."""
    ran_at: Callable[[float], bool]

    def may_have_written(self, path: str) -> bool:
        """Return whether the file was last changed while a job ran.  False if it is missing."""
        with suppress(OSError):
            file_stat = os.stat(path)
            # Check ctime too, because a download or `cp -p` sets an older modification time.
            return self.ran_at(file_stat.st_mtime) or self.ran_at(file_stat.st_ctime)
        return False

    def was_edited_by_user(self, path: str) -> bool:
        """Return whether the file has changed since the jobs began, and none of them did that."""
        with suppress(OSError):
            if os.stat(path).st_ctime > self.began:
                return path.endswith(SOURCE_SUFFIXES) or not self.may_have_written(path)
        return False


def find_unchecked_code(
    folder: str,
    listing: Listing,
    left_out: Sequence[str],
    arguments: Iterable[str],
    times: JobTimes,
) -> CodeGaps:
    """Find the files that may affect a job, but whose edits would not make its result stale because
    `listing` has no hash of them.

    These are code and settings files in `folder`, and other files that the user has edited since
    the jobs began.  The search includes the rest of the Git repository, and folders that a symlink
    or an argument points to.
    """
    real = os.path.realpath(folder)
    finder = _UncheckedCodeFinder(real, listing, left_out, times)
    gaps = finder.files_too_large_to_hash() | finder.external_folders_to_report(arguments)
    try:
        files = _untracked_and_outside_files(real)
    except OSError:
        return CodeGaps(_sorted_printable_paths(gaps), lacks_git=True)
    gaps.update(filter(finder.should_report_as_unchecked, files.outside))
    if not _git_tracked_paths(real, ()):
        return CodeGaps(_sorted_printable_paths(gaps), lacks_git=True)
    gaps.update(filter(finder.should_report_untracked, files.untracked))
    gaps.update(filter(finder.should_report_ignored, files.ignored))
    return CodeGaps(_sorted_printable_paths(gaps | _unhashed_submodules(real, listing)))


class _UntrackedAndOutsideFiles(NamedTuple):
    """A folder's untracked and ignored files, and the files elsewhere in its Git repository.  Paths
    are relative to that folder.
    """

    outside: Sequence[str] = ()
    """The rest of the repository, tracked or not, without what Git ignores there."""
    untracked: Sequence[str] = ()
    ignored: Sequence[str] = ()


def _untracked_and_outside_files(folder: str) -> _UntrackedAndOutsideFiles:
    """List the folder's untracked and ignored files, and the files in the rest of its repository.
    The lists are empty if there is no repository, or if it tracks no file.
    """
    if not _is_in_git(folder):
        return _UntrackedAndOutsideFiles()
    tracked = _run_git_for_paths(folder, "ls-files", "-z", "--cached", ":/")
    if not tracked:
        return _UntrackedAndOutsideFiles()
    list_others = "ls-files", "-z", "--others", "--exclude-standard"
    others = _run_git_for_paths(folder, *list_others, ":/")
    return _UntrackedAndOutsideFiles(
        outside=[path for path in (*tracked, *others) if path.startswith("../")],
        untracked=[path for path in others if not path.startswith("../")],
        ignored=_run_git_for_paths(folder, *list_others, "--ignored", "--directory"),
    )


class _UncheckedCodeFinder:
    """Finds files that a job may have read, but that the hash of its `workdir` does not cover.

    An edit of such an "unchecked" file would not make the job's result stale, so these files are
    reported to the user.  Paths are relative to `real`, the real path of the `workdir`.
    """

    def __init__(
        self, real: str, listing: Listing, left_out: Sequence[str], times: JobTimes
    ) -> None:
        self._real = real
        self._listing = listing
        self._times = times
        self._is_left_out = _exclusion_matcher(real, left_out)
        self._is_environment = lru_cache(None)(
            lambda top: _is_environment_or_tool_folder(os.path.join(real, top))
        )

    def files_too_large_to_hash(self) -> set[str]:
        """Return the code files that are compared only by size, because they are too large to hash.
        Files that a job may have written are left out.
        """
        return {
            path
            for path, digest in self._listing.items()
            if digest.startswith(_BY_SIZE)
            if not self._times.may_have_written(os.path.join(self._real, path))
        }

    def external_folders_to_report(self, arguments: Iterable[str]) -> set[str]:
        """Return the command arguments and tracked symlinks that point to a folder outside the
        `workdir`, if that folder has files that may affect a job but are not hashed.
        """
        links = (path for path, digest in self._listing.items() if digest.startswith("-> "))
        return {f"{path}/" for path in (*arguments, *links) if self._is_external_code_folder(path)}

    def _is_external_code_folder(self, path: str) -> bool:
        """Return whether `path` resolves to a folder outside the `workdir` with files that may
        affect a job but are not hashed.
        """
        target = os.path.realpath(os.path.join(self._real, path))
        is_apart = os.path.commonpath([self._real, target]) not in {self._real, target}
        if is_apart and os.path.isdir(target):
            return self.should_report_as_unchecked(os.path.relpath(target, self._real))
        return False

    def should_report_untracked(self, path: str) -> bool:
        """Return whether a path that Git neither tracks nor ignores may be code or settings that
        the hash of the `workdir` misses.
        """
        full_path = f"{self._real}/{path}"
        # Treat a JSON file as settings only if it was not written while a job ran, because JSON
        # files are just as often results.
        is_settings = path.endswith(".json") and not self._times.may_have_written(full_path)
        if is_settings and self._may_be_unchecked_code(path):
            return True
        # The suffix "/" matches a nested repository, which Git lists as a single untracked folder.
        return self.should_report_as_unchecked(path, (*SOURCE_SUFFIXES, *_SETTINGS_SUFFIXES, "/"))

    def should_report_ignored(self, path: str) -> bool:
        """Return whether a path that Git ignores may be code that the hash of the
        `workdir` misses.
        """
        # Pass only the suffixes of source code.  A Git-ignored settings file, such as a `.yaml`, is
        # usually something that a job saved beside its results.
        return self.should_report_as_unchecked(path, SOURCE_SUFFIXES)

    def should_report_as_unchecked(self, path: str, suffixes: tuple[str, ...] = ()) -> bool:
        """Return whether this file or folder may affect a job although the `workdir` hash misses
        it.

        A file in the `workdir` counts if it ends with one of `suffixes`.  Any other file counts
        only if the user has edited it since the jobs began.
        """
        # A path that starts with "../" is outside the `workdir`.  Its suffix proves little, because
        # most source files there belong to other experiments.
        if path.endswith(suffixes) and not path.startswith("../"):
            return self._may_be_unchecked_code(path)
        full_path = f"{self._real}/{path}"
        if os.path.isdir(full_path):
            return self._contains_unchecked_code(path.removesuffix("/") + "/")
        return self._times.was_edited_by_user(full_path) and self._may_be_unchecked_code(path)

    def _contains_unchecked_code(self, top: str) -> bool:
        """Return whether the folder `top` has a file that may affect a job but is not hashed.  A
        folder that is too large to search counts too.
        """
        paths = [
            *islice(_files_below(self._real, top, self._may_be_unchecked_code), IGNORED_MAX + 1)
        ]
        if len(paths) > IGNORED_MAX:
            return True
        # Skip symlinks to folders, which may form a loop.
        files = (path for path in paths if not os.path.isdir(f"{self._real}/{path}"))
        return any(self.should_report_as_unchecked(file, SOURCE_SUFFIXES) for file in files)

    def _may_be_unchecked_code(self, path: str) -> bool:
        """Return whether the path may be the user's code, although the hash of the `workdir` does
        not cover it.  Shape files, excluded paths and installed packages do not count.
        """
        if path in self._listing:
            return False
        if os.path.normpath(f"{self._real}/{path}") in fingerprints.shape_files:
            return False
        if is_editor_or_desktop_file(path, is_code=True):
            return False
        bare = path.removesuffix("/")
        if self._is_left_out(bare):
            return False
        return not any(map(self._is_environment, (*parent_folders(bare), bare)))


def _unhashed_submodules(folder: str, listing: Listing) -> set[str]:
    """Return the paths of the folder's Git submodules that have no hash in `listing`."""
    absent = (path for path in _git_tracked_paths(folder, ()) if path not in listing)
    return {f"{path}/" for path in absent if os.path.exists(f"{folder}/{path}/.git")}


def _sorted_printable_paths(paths: Iterable[str]) -> tuple[str, ...]:
    return tuple(path if path.isprintable() else ascii(path) for path in sorted(paths))


def _is_environment_or_tool_folder(folder: str) -> bool:
    """Return whether the folder holds installed packages, or the files of a tool."""
    if os.path.basename(folder) in _TOOL_FOLDERS or os.path.basename(folder).endswith(".egg-info"):
        return True
    marks = "pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"
    return any(os.path.exists(f"{folder}/{mark}") for mark in marks)


def _files_below(real: str, top: str, counts: Callable[[str], bool]) -> Iterator[str]:
    """Yield the files below the subfolder `top` of `real`, skipping each folder for which `counts`
    returns False.
    """
    if counts(top):
        with suppress(OSError), os.scandir(f"{real}/{top}") as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    yield from _files_below(real, f"{top}{entry.name}/", counts)
                else:
                    yield f"{top}{entry.name}"


def filter_user_edits(
    files: FolderDiff,
    folder: str,
    scripts: Sequence[str],
    left_out: Sequence[str],
    times: JobTimes,
) -> FolderDiff:
    """Keep those changes of `files` that are the user's edits, and mark the doubtful as unchecked.

    A job may rewrite or remove a file that Git tracks, such as a table of results.  Nothing tells
    who has written a file, so only source code counts if it has changed while a job ran.
    """
    is_left_out = _exclusion_matcher(folder, left_out)

    def relevant_paths(paths: Iterable[str]) -> Iterator[str]:
        """Yield the paths that are the command's scripts, or that `left_out` does not exclude."""
        return (path for path in paths if path in scripts or not is_left_out(path))

    def may_be_job_output(path: str) -> bool:
        """Return whether the file is not source code, and last changed while a job was running."""
        full_path = os.path.join(folder, path)
        with suppress(OSError):
            is_source = path.endswith(SOURCE_SUFFIXES) or (path in scripts and _is_text(full_path))
            return not is_source and times.may_have_written(full_path)
        return False

    changed = []
    removed = []
    # A file in `files.added` is not necessarily new: Git might only have begun to track it.  So
    # list it as `unchecked`, not as changed.
    unchecked = [*files.unchecked, *filterfalse(may_be_job_output, relevant_paths(files.added))]
    for path in relevant_paths(files.changed):
        if may_be_job_output(path):
            unchecked.append(path)
        else:
            changed.append(path)
    for path in filterfalse(may_be_job_output, relevant_paths(files.removed)):
        is_source = path.endswith(SOURCE_SUFFIXES) or path in scripts
        # Count a source file as removed only if it is really gone.  Git may just have stopped
        # tracking it, as in a copy of the project without `.git`.
        if is_source and not os.path.lexists(os.path.join(folder, path)):
            removed.append(path)
        else:
            unchecked.append(path)
    return FolderDiff(tuple(changed), removed=tuple(removed), unchecked=tuple(sorted(unchecked)))


def _is_text(path: str) -> bool:
    """Return whether the file looks like text.  This distinguishes a script from a binary that a
    job may have compiled.
    """
    with open(path, "rb") as file:
        return b"\0" not in file.read(1024)


def _exclusion_matcher(folder: str, left_out: Sequence[str]) -> Callable[[str], bool]:
    """Return a function that tests whether a path, or one of its parent folders, is
    in `left_out`.
    """
    is_left_out = copy_exclusion_matcher(folder, left_out)
    return lambda path: any(map(is_left_out, (*parent_folders(path), path)))


def _file_fingerprint(path: str, file_stat: os.stat_result) -> str:
    """Return a text that identifies the file's content and executable bit.  A large file is
    identified only by its size.
    """
    mark = " x" if file_stat.st_mode & stat.S_IXUSR else ""
    if file_stat.st_size > BYTES_MAX:
        return f"{_BY_SIZE}{file_stat.st_size}{mark}"
    if not file_stat.st_size:
        return mark
    is_settled = time.time_ns() - file_stat.st_ctime_ns > fingerprints.SETTLED_NS
    digest = _cached_content_hash if is_settled else _cached_content_hash.__wrapped__
    return digest(path, version_from_stat(file_stat)) + mark


@lru_cache(maxsize=2 * FILES_MAX)
def _cached_content_hash(path: str, _version: tuple[int, ...]) -> str:
    """Return the hash of a file's content.  `_version` is only a cache key, so that a changed file
    is read again.
    """
    return fingerprints.digest_of(path, None).hex()[:32]


def _git_tracked_paths(folder: str, left_out: tuple[str, ...]) -> tuple[str, ...]:
    """Return the paths that Git tracks in the folder, or none if it fails or they are too many.

    Git runs again only when its index has changed, and not for each task of a sweep.
    """
    if _is_in_git(folder):
        with suppress(OSError):
            return _cached_git_tracked_paths(
                folder, left_out, version_from_stat(os.stat(_git_index_path(folder)))
            )
    return ()


def _is_in_git(folder: str) -> bool:
    """Return whether the folder or one of its parents has a `.git` entry."""
    return any(os.path.lexists(top / ".git") for top in (Path(folder), *Path(folder).parents))


@lru_cache(maxsize=32)
def _git_index_path(folder: str) -> str:
    [path] = _run_git_for_paths(folder, "rev-parse", "--git-path", "index")
    return os.path.join(folder, path.removesuffix("\n"))


@lru_cache(maxsize=32)
def _cached_git_tracked_paths(
    folder: str, left_out: tuple[str, ...], _version: tuple[int, ...]
) -> tuple[str, ...]:
    """Return the paths that Git tracks in `folder`, except `left_out`, or () if they are too many.

    `_version` is only a cache key, which changes when Git's index does.
    """
    paths = _run_git_for_paths(folder, "ls-files", "-z", "--cached")
    if len(paths) > FILES_MAX:
        return ()
    is_left_out = _exclusion_matcher(folder, left_out)
    return tuple(path for path in paths if not (left_out and is_left_out(path)))


def _run_git_for_paths(folder: str, *words: str) -> list[str]:
    """Run a Git command in `folder`, and return the NUL-separated paths that it prints."""
    try:
        done = run_git(folder, *words, seconds=GIT_S)
        done.check_returncode()
    except subprocess.SubprocessError as error:
        raise OSError(f"git cannot list the files of {folder}; check `git status` there") from error
    return [path for path in os.fsdecode(done.stdout).split("\0") if path]
