"""Finds and hashes the code in a `workdir` on this machine, to tell later if a result is stale.

Such a folder also holds data and whatever jobs have written.  So only the files that the command
names, and those that Git tracks, count as code.  Functions that read files raise OSError.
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

from cluster_reconciler.executors import fingerprints
from cluster_reconciler.executors.copied_files import matcher, run_git
from cluster_reconciler.executors.listings import NOT_COUNTED, Listing, is_incidental
from cluster_reconciler.executors.named_inputs import above
from cluster_reconciler.executors.node.trees.listing import version_of
from cluster_reconciler.executors.patterns import lazy_pattern
from cluster_reconciler.messages import BootSpec
from cluster_reconciler.messages.verdicts import CodeGaps, FolderDiff

GIT_S = 2.0
FILES_MAX = 10_000
"""With more tracked files, only the named count, because every start of a job looks at each."""
IGNORED_MAX = 1000
"""An untracked folder with more files is named as not checked, without a look at them."""
BYTES_MAX = 16 * 2**20
"""A larger file is compared by its size, so that tracked data does not delay a job's start."""

_SOURCE_SUFFIXES = (
    ".py", ".pyx", ".sh", ".bash", ".R", ".r", ".jl", ".js", ".ts", ".lua", ".pl", ".rb", ".m",
    ".c", ".cc", ".cpp", ".cu", ".h", ".hpp", ".go", ".rs", ".java", ".scala", ".sql",
)  # fmt: skip
_SETTINGS_SUFFIXES = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".gin")
_OF_TOOLS = {"__pycache__", "node_modules", ".git", ".idea", ".vscode", ".ipynb_checkpoints"}
_INTERPRETER = lazy_pattern(r"python[\d.]*|(?:ba|da|z)?sh|source|perl|ruby|node|julia|Rscript")
_REDIRECTION = lazy_pattern(r"\d*>+&?\s*[^\s;&|]+")
_BY_SIZE = "size "


def scripts_named(boot: BootSpec) -> tuple[str, ...]:
    """Return the paths at which the command and its setup may find a script.  No file is read."""
    return tuple(path for path, is_script in _paths_named(boot) if is_script)


def arguments_named(boot: BootSpec) -> tuple[str, ...]:
    """Return the other words of the command and its setup as paths.  Most of them name no file."""
    return tuple(path for path, is_script in _paths_named(boot) if not is_script)


def _paths_named(boot: BootSpec) -> list[tuple[str, bool]]:
    setup = boot.lifecycle.setup if boot.lifecycle else ""
    command = f"{boot.start_swactor_command} {shlex.join(boot.args)}"
    return sorted(_paths_in(setup) | _paths_in(command))


@lru_cache(maxsize=64)  # The tasks of a sweep share their command.
def _paths_in(line: str) -> frozenset[tuple[str, bool]]:
    """Return each path that a line of shell code may name, and whether that would be a script."""
    paths: set[tuple[str, bool]] = set()
    folders = ["."]
    previous = ";"
    for word in _words_of(line):
        scripts, arguments = [], []
        if previous == "cd":
            folders.append(os.path.join(folders[-1], word))
        elif previous == "-m":
            module = word.replace(".", "/")
            scripts = [f"{module}.py", f"{module}/__main__.py"]
        elif _is_script(word, previous):
            scripts = [word]
        elif not (_starts_command(previous) or _INTERPRETER.fullmatch(os.path.basename(word))):
            arguments = [word, word.partition("=")[2]]  # As in `--config=params.json`.
        for name in filter(None, (*scripts, *arguments)):
            places = (os.path.join(at, os.path.expanduser(name)) for at in folders)
            paths.update((os.path.normpath(place), bool(scripts)) for place in places)
        if re.search(r"\s", word) and word != line:  # As in `bash -c "python train.py"`.
            paths |= _paths_in(word)
        previous = word
    return frozenset(paths)


def _words_of(line: str) -> list[str]:
    text = _REDIRECTION.sub(" ", line).replace("\\\n", " ").replace("\n", ";")
    lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        return [*lexer]
    except ValueError:  # An apostrophe in a comment or a here-document.
        return re.findall(r"[;&|]|[^\s;&|\"']+", text)


def _is_script(word: str, previous: str) -> bool:
    if word.endswith(_SOURCE_SUFFIXES):
        return True
    if word.startswith(("-", "/")) or _INTERPRETER.fullmatch(os.path.basename(word)):
        return False
    if _starts_command(previous):
        return "/" in word
    return bool(_INTERPRETER.fullmatch(os.path.basename(previous)))


def _starts_command(previous: str) -> bool:
    return previous == "exec" or previous.endswith((";", "&", "|", "("))


def listing_of(
    folder: str, scripts: Iterable[str], left_out: Sequence[str], arguments: Iterable[str] = ()
) -> Listing:
    """Return the hash of each file of code, in the form of the listings of `copy`.

    `left_out` has the absolute paths of data and outputs, which are no code even if Git has them.
    """
    real = os.path.realpath(folder)
    listing: Listing = {}
    others = [*arguments]
    for path in _tracked(real, tuple(left_out)):
        full_path = f"{real}/{path}"
        with suppress(FileNotFoundError, NotADirectoryError):
            file_stat = os.lstat(full_path)
            if stat.S_ISLNK(file_stat.st_mode):
                listing[path] = f"-> {os.readlink(full_path)}"
                others.append(os.path.relpath(os.path.realpath(full_path), real))
            elif full_path in fingerprints.shape_files:
                listing[path] = NOT_COUNTED
            elif stat.S_ISREG(file_stat.st_mode):
                listing[path] = _hash_of(full_path, file_stat)
    others = [path for path in others if os.path.isfile(os.path.join(real, path))]
    if others:
        is_left_out = _matcher(real, [*left_out, *fingerprints.shape_files])
        targets = {path: os.path.realpath(os.path.join(real, path)) for path in others}
        others = [path for path in others if not is_left_out(os.path.relpath(targets[path], real))]
    for path in (*scripts, *others):
        if os.path.isfile(full_path := os.path.join(real, path)):
            listing[path] = _hash_of(full_path, os.stat(full_path))
    return listing


def fingerprint_of(listing: Listing) -> str:
    """Return one hash of the whole listing."""
    return hashlib.sha256(ascii(sorted(listing.items())).encode()).hexdigest()[:16]


class JobTimes(NamedTuple):
    """When the jobs of a run were running.  Nothing else tells their writes from a user's edits."""

    began: float
    """The start of the oldest job whose result is being checked."""
    ran_at: Callable[[float], bool]

    def may_have_written(self, path: str) -> bool:
        """Return whether the file was last changed while a job ran.  False if it is missing."""
        with suppress(OSError):
            file_stat = os.stat(path)
            # A download or `cp -p` sets an older time of modification.
            return self.ran_at(file_stat.st_mtime) or self.ran_at(file_stat.st_ctime)
        return False

    def is_edited(self, path: str) -> bool:
        """Return whether the file has changed since the jobs began, and none of them did that."""
        with suppress(OSError):
            if os.stat(path).st_ctime > self.began:
                return path.endswith(_SOURCE_SUFFIXES) or not self.may_have_written(path)
        return False


def gaps_of(
    folder: str,
    listing: Listing,
    left_out: Sequence[str],
    arguments: Iterable[str],
    times: JobTimes,
) -> CodeGaps:
    """Return what a job may have read, but is missing from `listing` or was too large to hash.

    That is code and settings in the folder, and any other file that the user has edited since the
    jobs began: in the folder, in the rest of its repository, or in a linked or named folder.
    """
    real = os.path.realpath(folder)
    finder = _GapFinder(real, listing, left_out, times)
    gaps = finder.large_files() | finder.linked_or_named_folders(arguments)
    try:
        files = _git_files(real)
    except OSError:
        return CodeGaps(_printable(gaps), lacks_git=True)
    gaps.update(filter(finder.is_gap, files.outside))
    if not _tracked(real, ()):
        return CodeGaps(_printable(gaps), lacks_git=True)
    gaps.update(filter(finder.is_untracked_gap, files.untracked))
    gaps.update(filter(finder.is_ignored_gap, files.ignored))
    return CodeGaps(_printable(gaps | _unlisted_submodules(real, listing)))


class _GitFiles(NamedTuple):
    """The paths that Git knows besides the tracked files of a folder, relative to that folder."""

    outside: Sequence[str] = ()
    """The rest of the repository, tracked or not, without what Git ignores there."""
    untracked: Sequence[str] = ()
    ignored: Sequence[str] = ()


def _git_files(folder: str) -> _GitFiles:
    """Ask Git for its paths.  There are none without a repository that tracks some file."""
    if not _is_in_git(folder):
        return _GitFiles()
    tracked = _git_paths(folder, "ls-files", "-z", "--cached", ":/")
    if not tracked:
        return _GitFiles()
    list_others = "ls-files", "-z", "--others", "--exclude-standard"
    others = _git_paths(folder, *list_others, ":/")
    return _GitFiles(
        outside=[path for path in (*tracked, *others) if path.startswith("../")],
        untracked=[path for path in others if not path.startswith("../")],
        ignored=_git_paths(folder, *list_others, "--ignored", "--directory"),
    )


class _GapFinder:
    """Decides which paths `gaps_of` names.  They are relative to `real`, the folder's real path."""

    def __init__(
        self, real: str, listing: Listing, left_out: Sequence[str], times: JobTimes
    ) -> None:
        self._real = real
        self._listing = listing
        self._times = times
        self._is_left_out = _matcher(real, left_out)
        self._is_environment = lru_cache(None)(lambda top: _is_environment(os.path.join(real, top)))

    def large_files(self) -> set[str]:
        """Return the listed files that were too large to hash, unless a job may have made them."""
        return {
            path
            for path, digest in self._listing.items()
            if digest.startswith(_BY_SIZE)
            if not self._times.may_have_written(os.path.join(self._real, path))
        }

    def linked_or_named_folders(self, arguments: Iterable[str]) -> set[str]:
        """Return the arguments and listed links that lead to a folder elsewhere with a gap."""
        links = (path for path, digest in self._listing.items() if digest.startswith("-> "))
        return {f"{path}/" for path in (*arguments, *links) if self._leads_to_gap(path)}

    def _leads_to_gap(self, path: str) -> bool:
        target = os.path.realpath(os.path.join(self._real, path))
        is_apart = os.path.commonpath([self._real, target]) not in {self._real, target}
        if is_apart and os.path.isdir(target):
            return self.is_gap(os.path.relpath(target, self._real))
        return False

    def is_untracked_gap(self, path: str) -> bool:
        """Return whether to name a path in the folder that Git neither tracks nor ignores."""
        full_path = f"{self._real}/{path}"
        # JSON holds results as often as settings.
        is_settings = path.endswith(".json") and not self._times.may_have_written(full_path)
        if is_settings and self._counts(path):
            return True
        # Git names a nested repository as a folder, and a submodule's files not at all.
        return self.is_gap(path, (*_SOURCE_SUFFIXES, *_SETTINGS_SUFFIXES, "/"))

    def is_ignored_gap(self, path: str) -> bool:
        """Return whether to name a path in the folder that Git ignores."""
        # Settings that Git ignores are mostly those that a job has saved beside its results.
        return self.is_gap(path, _SOURCE_SUFFIXES)

    def is_gap(self, path: str, suffixes: tuple[str, ...] = ()) -> bool:
        """Return whether to name the file or folder.  With one of `suffixes`, it needs no edit."""
        # Most of what lies outside belongs to other experiments.
        if path.endswith(suffixes) and not path.startswith("../"):
            return self._counts(path)
        full_path = f"{self._real}/{path}"
        if os.path.isdir(full_path):
            return self._holds_gap(path.removesuffix("/") + "/")
        return self._times.is_edited(full_path) and self._counts(path)

    def _holds_gap(self, top: str) -> bool:
        paths = [*islice(_files_below(self._real, top, self._counts), IGNORED_MAX + 1)]
        if len(paths) > IGNORED_MAX:
            return True
        # Links may loop.
        files = (path for path in paths if not os.path.isdir(f"{self._real}/{path}"))
        return any(self.is_gap(file, _SOURCE_SUFFIXES) for file in files)

    def _counts(self, path: str) -> bool:
        """Return whether the path may be the user's code, and nothing else checks it."""
        if path in self._listing:
            return False
        if os.path.normpath(f"{self._real}/{path}") in fingerprints.shape_files:
            return False
        if is_incidental(path, is_code=True):
            return False
        bare = path.removesuffix("/")
        if self._is_left_out(bare):
            return False
        return not any(map(self._is_environment, (*above(bare), bare)))


def _unlisted_submodules(folder: str, listing: Listing) -> set[str]:
    absent = (path for path in _tracked(folder, ()) if path not in listing)
    return {f"{path}/" for path in absent if os.path.exists(f"{folder}/{path}/.git")}


def _printable(paths: Iterable[str]) -> tuple[str, ...]:
    return tuple(path if path.isprintable() else ascii(path) for path in sorted(paths))


def _is_environment(folder: str) -> bool:
    """Return whether the folder holds installed packages, or the files of a tool."""
    if os.path.basename(folder) in _OF_TOOLS or os.path.basename(folder).endswith(".egg-info"):
        return True
    marks = "pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"
    return any(os.path.exists(f"{folder}/{mark}") for mark in marks)


def _files_below(real: str, top: str, counts: Callable[[str], bool]) -> Iterator[str]:
    """Yield the files in the folder `top` of `real`, as far as their folders count."""
    if counts(top):
        with suppress(OSError), os.scandir(f"{real}/{top}") as entries:
            for entry in entries:
                if entry.is_dir(follow_symlinks=False):
                    yield from _files_below(real, f"{top}{entry.name}/", counts)
                else:
                    yield f"{top}{entry.name}"


def edits_among(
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
    is_left_out = _matcher(folder, left_out)

    def counted(paths: Iterable[str]) -> Iterator[str]:
        return (path for path in paths if path in scripts or not is_left_out(path))

    def is_of_a_job(path: str) -> bool:
        full_path = os.path.join(folder, path)
        with suppress(OSError):
            is_source = path.endswith(_SOURCE_SUFFIXES) or (path in scripts and _is_text(full_path))
            return not is_source and times.may_have_written(full_path)
        return False

    changed = []
    removed = []
    # An added file may have been untracked before.
    unchecked = [*files.unchecked, *filterfalse(is_of_a_job, counted(files.added))]
    for path in counted(files.changed):
        if is_of_a_job(path):
            unchecked.append(path)
        else:
            changed.append(path)
    for path in filterfalse(is_of_a_job, counted(files.removed)):
        is_source = path.endswith(_SOURCE_SUFFIXES) or path in scripts
        # A file that is still there has only left Git, as in a copy of the project without it.
        if is_source and not os.path.lexists(os.path.join(folder, path)):
            removed.append(path)
        else:
            unchecked.append(path)
    return FolderDiff(tuple(changed), removed=tuple(removed), unchecked=tuple(sorted(unchecked)))


def _is_text(path: str) -> bool:
    """Tell a script from a program that the job may have compiled."""
    with open(path, "rb") as file:
        return b"\0" not in file.read(1024)


def _matcher(folder: str, left_out: Sequence[str]) -> Callable[[str], bool]:
    is_left_out = matcher(folder, left_out)
    return lambda path: any(map(is_left_out, (*above(path), path)))


def _hash_of(path: str, file_stat: os.stat_result) -> str:
    mark = " x" if file_stat.st_mode & stat.S_IXUSR else ""
    if file_stat.st_size > BYTES_MAX:
        return f"{_BY_SIZE}{file_stat.st_size}{mark}"
    if not file_stat.st_size:
        return mark
    is_settled = time.time_ns() - file_stat.st_ctime_ns > fingerprints.SETTLED_NS
    digest = _digest if is_settled else _digest.__wrapped__
    return digest(path, version_of(file_stat)) + mark


@lru_cache(maxsize=2 * FILES_MAX)
def _digest(path: str, _version: tuple[int, ...]) -> str:
    return fingerprints.digest_of(path, None).hex()[:32]


def _tracked(folder: str, left_out: tuple[str, ...]) -> tuple[str, ...]:
    """Return the paths that Git tracks in the folder, or none if it fails or they are too many.

    Git runs again only when its index has changed, and not for each task of a sweep.
    """
    if _is_in_git(folder):
        with suppress(OSError):
            return _tracked_in_index(folder, left_out, version_of(os.stat(_index_of(folder))))
    return ()


def _is_in_git(folder: str) -> bool:
    return any(os.path.lexists(top / ".git") for top in (Path(folder), *Path(folder).parents))


@lru_cache(maxsize=32)
def _index_of(folder: str) -> str:
    [path] = _git_paths(folder, "rev-parse", "--git-path", "index")
    return os.path.join(folder, path.removesuffix("\n"))


@lru_cache(maxsize=32)
def _tracked_in_index(
    folder: str, left_out: tuple[str, ...], _version: tuple[int, ...]
) -> tuple[str, ...]:
    paths = _git_paths(folder, "ls-files", "-z", "--cached")
    if len(paths) > FILES_MAX:
        return ()
    is_left_out = _matcher(folder, left_out)
    return tuple(path for path in paths if not (left_out and is_left_out(path)))


def _git_paths(folder: str, *words: str) -> list[str]:
    try:
        done = run_git(folder, *words, seconds=GIT_S)
        done.check_returncode()
    except subprocess.SubprocessError as error:
        raise OSError(f"git cannot list the files of {folder}") from error
    return [path for path in os.fsdecode(done.stdout).split("\0") if path]
