"""Finds and hashes the code in a `workdir` on this machine, to tell later if a result is stale.

Such a folder also holds data and whatever jobs have written.  So only the scripts that the command
names, and the files that Git tracks, count as code.  Functions that read files raise OSError.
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
from itertools import islice
from pathlib import Path

from cluster_reconciler.executors import fingerprints
from cluster_reconciler.executors.copied_files import matcher, run_git
from cluster_reconciler.executors.listings import NOT_COUNTED, Listing
from cluster_reconciler.executors.named_inputs import above
from cluster_reconciler.executors.node.trees.listing import version_of
from cluster_reconciler.messages import BootSpec
from cluster_reconciler.messages.verdicts import CodeGaps, Difference

GIT_S = 2.0
FILES_MAX = 10_000
"""With more tracked files, only the scripts count, because every start of a job looks at each."""
IGNORED_MAX = 1000
"""An ignored folder with more files is named as not checked, without a look at them."""
BYTES_MAX = 16 * 2**20
"""A larger file is compared by its size, so that tracked data does not delay a job's start."""

_SOURCE_SUFFIXES = (
    ".py", ".pyx", ".sh", ".bash", ".R", ".r", ".jl", ".js", ".ts", ".lua", ".pl", ".rb", ".m",
    ".c", ".cc", ".cpp", ".cu", ".h", ".hpp", ".go", ".rs", ".java", ".scala", ".sql",
)  # fmt: skip
_SETTINGS_SUFFIXES = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".gin", ".json")
_OF_TOOLS = {"__pycache__", "node_modules", ".git", ".idea", ".vscode", ".ipynb_checkpoints"}
_INTERPRETER = re.compile(r"python[\d.]*|(?:ba|da|z)?sh|source|perl|ruby|node|julia|Rscript")
_REDIRECTION = re.compile(r"\d*>+&?\s*[^\s;&|]+")
_BY_SIZE = "size "


def scripts_named(boot: BootSpec) -> tuple[str, ...]:
    """Return the paths at which the command and its setup may find a script.  No file is read."""
    setup = boot.lifecycle.setup if boot.lifecycle else ""
    command = f"{boot.start_swactor_command} {shlex.join(boot.args)}"
    return tuple(sorted({*_scripts_in(setup), *_scripts_in(command)}))


@lru_cache(maxsize=64)  # The tasks of a sweep share their command.
def _scripts_in(line: str) -> frozenset[str]:
    scripts: set[str] = set()
    folders = ["."]
    previous = ";"
    for word in _words_of(line):
        names = []
        if previous == "cd":
            folders.append(os.path.join(folders[-1], word))
        elif previous == "-m":
            module = word.replace(".", "/")
            names = [f"{module}.py", f"{module}/__main__.py"]
        elif _is_script(word, previous):
            names = [word]
        scripts.update(os.path.normpath(os.path.join(at, name)) for at in folders for name in names)
        if re.search(r"\s", word) and word != line:  # As in `bash -c "python train.py"`.
            scripts |= _scripts_in(word)
        previous = word
    return frozenset(scripts)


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
    if previous == "exec" or previous.endswith((";", "&", "|", "(")):
        return "/" in word
    return bool(_INTERPRETER.fullmatch(os.path.basename(previous)))


def listing_of(folder: str, scripts: Iterable[str], left_out: Sequence[str]) -> Listing:
    """Return the hash of each file of code, in the form of the listings of `copy`.

    `left_out` has the absolute paths of data and outputs, which are no code even if Git has them.
    """
    real = os.path.realpath(folder)
    listing: Listing = {}
    for path in _tracked(real, tuple(left_out)):
        full_path = f"{real}/{path}"
        with suppress(FileNotFoundError, NotADirectoryError):
            file_stat = os.lstat(full_path)
            if stat.S_ISLNK(file_stat.st_mode):
                listing[path] = f"-> {os.readlink(full_path)}"
            elif full_path in fingerprints.shape_files:
                listing[path] = NOT_COUNTED
            elif stat.S_ISREG(file_stat.st_mode):
                listing[path] = _hash_of(full_path, file_stat)
    for path in scripts:
        if os.path.isfile(full_path := os.path.join(real, path)):
            listing[path] = _hash_of(full_path, os.stat(full_path))
    return listing


def fingerprint_of(listing: Listing) -> str:
    """Return one hash of the whole listing."""
    return hashlib.sha256(ascii(sorted(listing.items())).encode()).hexdigest()[:16]


def gaps_of(
    folder: str, listing: Listing, left_out: Sequence[str], is_edit: Callable[[float], bool]
) -> CodeGaps:
    """Return what may be code in the folder, but is missing from `listing` or was not read.

    Any other file that Git does not track is named too, if `is_edit` takes the time of its last
    change for that of an edit by the user.
    """
    real = os.path.realpath(folder)
    unread = [path for path, digest in listing.items() if digest.startswith(_BY_SIZE)]
    if not _tracked(real, ()):
        return CodeGaps(tuple(unread), lacks_git=True)
    untracked = "ls-files", "-z", "--others", "--exclude-standard"
    try:
        others = _git_paths(real, *untracked)
        ignored = _git_paths(real, *untracked, "--ignored", "--directory")
    except OSError:
        return CodeGaps(tuple(unread), lacks_git=True)
    is_left_out = _matcher(real, left_out)
    is_environment = lru_cache(None)(lambda top: _is_environment(f"{real}/{top}"))

    def counts(path: str) -> bool:
        if path in listing or f"{real}/{path}" in fingerprints.shape_files:
            return False
        path = path.removesuffix("/")
        return not (is_left_out(path) or any(map(is_environment, (*above(path), path))))

    def is_gap(path: str, suffixes: tuple[str, ...]) -> bool:
        with suppress(OSError):
            if path.endswith(suffixes) or is_edit(os.lstat(f"{real}/{path}").st_mtime):
                return counts(path)
        return False

    def has_gap(top: str) -> bool:
        paths = [*islice(_files_below(real, top, counts), IGNORED_MAX + 1)]
        return len(paths) > IGNORED_MAX or any(is_gap(path, _SOURCE_SUFFIXES) for path in paths)

    # Git names a nested repository as a folder, and a submodule's files not at all.
    suffixes = (*_SOURCE_SUFFIXES, *_SETTINGS_SUFFIXES, "/")
    unread += (path for path in others if is_gap(path, suffixes))
    # Settings that Git ignores are mostly those that a job has saved beside its results.
    for path in ignored:
        if has_gap(path) if path.endswith("/") else is_gap(path, _SOURCE_SUFFIXES):
            unread.append(path)
    absent = (path for path in _tracked(real, ()) if path not in listing)
    unread += (f"{path}/" for path in absent if os.path.exists(f"{real}/{path}/.git"))
    return CodeGaps(tuple(path if path.isprintable() else ascii(path) for path in sorted(unread)))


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
    files: Difference,
    folder: str,
    scripts: Sequence[str],
    left_out: Sequence[str],
    job_ran_at: Callable[[float], bool],
) -> Difference:
    """Keep those changes of `files` that are the user's edits, and mark the doubtful as unchecked.

    A job may rewrite or remove a file that Git tracks, such as a table of results.  Nothing tells
    who has written a file, so only source code counts if it has changed while a job ran.
    """
    is_left_out = _matcher(folder, left_out)

    def counted(paths: Iterable[str]) -> Iterator[str]:
        return (path for path in paths if path in scripts or not is_left_out(path))

    changed = []
    removed = []
    unchecked = [*files.unchecked, *counted(files.added)]  # They may have been untracked before.
    for path in counted(files.changed):
        full_path = os.path.join(folder, path)
        is_doubtful = False
        with suppress(OSError):
            is_source = path.endswith(_SOURCE_SUFFIXES) or (path in scripts and _is_text(full_path))
            is_doubtful = not is_source and job_ran_at(os.lstat(full_path).st_mtime)
        if is_doubtful:
            unchecked.append(path)
        else:
            changed.append(path)
    for path in counted(files.removed):
        is_source = path.endswith(_SOURCE_SUFFIXES) or path in scripts
        # A file that is still there has only left Git, as in a copy of the project without it.
        if is_source and not os.path.lexists(os.path.join(folder, path)):
            removed.append(path)
        else:
            unchecked.append(path)
    return Difference(tuple(changed), removed=tuple(removed), unchecked=tuple(sorted(unchecked)))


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
    if any(os.path.lexists(top / ".git") for top in (Path(folder), *Path(folder).parents)):
        with suppress(OSError):
            return _tracked_in_index(folder, left_out, version_of(os.stat(_index_of(folder))))
    return ()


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
