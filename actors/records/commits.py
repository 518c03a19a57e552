"""Records the git commit and the uncommitted changes of each snapshot when it is taken, since both
may change before a job ends.
"""

import json
import os
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from cluster_reconciler.executors.code import fingerprint_in
from cluster_reconciler.executors.copied_files import (
    MIRRORED_COMMIT,
    MIRRORED_PATCH,
    MIRRORED_UNTRACKED,
    matcher,
    run_git,
)
from cluster_reconciler.executors.named_inputs import above
from cluster_reconciler.executors.origins import PROJECT_COPY, Commit, as_text
from cluster_reconciler.executors.redaction import patches
from cluster_reconciler.executors.redaction.secret_references import (
    ReferenceUnresolved,
    resolve_env,
)
from cluster_reconciler.executors.redaction.secret_words import secrets_of
from cluster_reconciler.executors.synced import write_whole
from cluster_reconciler.messages import BootSpec

if TYPE_CHECKING:  # A project without a repository does not need it.
    from cluster_reconciler.actors.records.untracked import UntrackedFiles, UntrackedPaths

PREFIX = "commit."
GIT_S = 2.0
_STATUS = ("status", "--porcelain=v2", "--branch", "-uno", "--ignore-submodules=dirty", "--", ".")
_DIFF = (
    "--literal-pathspecs",
    "diff-index",
    "--no-ext-diff",
    "--no-textconv",
    "--ignore-submodules=dirty",
)
PATCHES = "patches"
PATCH_BYTES_MAX = 2**20
PATCH_FILES_MAX = 200
_PATCH = ".patch"
_UNTRACKED = ".untracked.json"
_UNTRACKED_PATCH = ".untracked.patch"


class KeptChanges(msgspec.Struct, frozen=True):
    """Names the files with a job's uncommitted code.  The fields are those of `JobRecord`."""

    patch: str = ""
    untracked: str | None = None
    untracked_patch: str = ""


def note_commit(
    folder: str, snapshot: str, left_out: Sequence[str] = (), boots: Iterable[BootSpec] = ()
) -> None:
    """Save the folder's git commit and what it lacks beside its copy `snapshot`, if possible.

    The patches omit the paths in `left_out`, and any secrets used by the node settings `boots`.
    """
    if commit := commit_in(folder):
        boots = [*boots]
        with suppress(OSError, ReferenceUnresolved):  # Unknown secrets could not be left out.
            for suffix in _PATCH, _UNTRACKED, _UNTRACKED_PATCH:
                _file_of(snapshot, suffix).unlink(missing_ok=True)
            _file_of(snapshot).write_bytes(msgspec.json.encode(commit))
            if patch := patch_in(folder, commit, left_out, _secrets(boots)):
                write_whole(_file_of(snapshot, _PATCH), patch)
            _note_untracked(folder, snapshot, _secrets(boots))


def _note_untracked(folder: str, snapshot: str, secrets: Iterable[str]) -> None:
    """Save the names of the snapshot's untracked files, and their patch.  Raises OSError."""
    from cluster_reconciler.actors.records.untracked import untracked_in  # noqa: PLC0415

    if (paths := _untracked_paths(folder)) is None:
        return
    files, patch = untracked_in(snapshot, paths, secrets, PATCH_BYTES_MAX)
    if patch:
        write_whole(_file_of(snapshot, _UNTRACKED_PATCH), patch)
    names = msgspec.json.encode(as_text(msgspec.to_builtins(files))) if files.count else b""
    write_whole(_file_of(snapshot, _UNTRACKED), names)


def _untracked_paths(folder: str) -> "UntrackedPaths | None":
    """Return what Git does not track in the folder, even if it ignores that, or None if unknown."""
    from cluster_reconciler.actors.records.untracked import UntrackedPaths  # noqa: PLC0415

    with suppress(OSError, ValueError, subprocess.SubprocessError):
        if Path(folder, MIRRORED_COMMIT).exists():
            prefix, paths, is_ignored = json.loads(Path(folder, MIRRORED_UNTRACKED).read_bytes())
            return UntrackedPaths(prefix, frozenset(paths), is_ignored)
        prefix = os.fsdecode(_git(folder, "rev-parse", "--show-prefix").removesuffix(b"\n"))
        # With --directory, git does not enter a folder of data or a virtual environment.
        others = "ls-files", "-z", "--others", "--directory"
        listing = os.fsdecode(_git(folder, *others)).split("\0")[:-1]
        is_ignored = bool(listing) and not _git(folder, *others, "--exclude-standard")
        return UntrackedPaths(prefix, frozenset(map(os.path.normpath, listing)), is_ignored)
    return None


def untracked_note(folder: str, mirrored: Iterable[str]) -> bytes:
    """Return the content of `MIRRORED_UNTRACKED` for a mirror that has these paths of `folder`."""
    untracked = _untracked_paths(folder)
    if untracked is None:
        return b""
    paths = sorted(untracked.paths.intersection([".", *mirrored]))
    return json.dumps([untracked.prefix, paths, untracked.is_ignored]).encode()


def _secrets(boots: Iterable[BootSpec]) -> Iterator[str]:
    for boot in boots:
        yield from secrets_of(boot, resolve_env(boot.env, boot.env_file))


def keep_changes(snapshot: str, results: str) -> KeptChanges:
    """Copy what was saved about a snapshot's uncommitted code into the folder `results`."""
    patch = keep_patch(snapshot, results)
    with suppress(OSError, ValueError):
        untracked_patch = ""
        if _file_of(snapshot, _UNTRACKED_PATCH).exists():
            untracked_patch = _keep(snapshot, _UNTRACKED_PATCH, results)
        return KeptChanges(patch, _keep(snapshot, _UNTRACKED, results), untracked_patch)
    return KeptChanges(patch)


def keep_patch(snapshot: str, results: str) -> str:
    """Copy the git diff that was saved with a code snapshot into the folder `results`.

    Return the copy's path relative to `results`, or "" if there is no diff or copying fails.
    """
    with suppress(OSError, ValueError):
        return _keep(snapshot, _PATCH, results)
    return ""


def _keep(snapshot: str, suffix: str, results: str) -> str:
    """Copy a file from beside the snapshot, and return its name, or "" if it is empty."""
    content = _file_of(snapshot, suffix).read_bytes()
    if not content:
        return ""
    name = f"{PATCHES}/{sha256(content).hexdigest()[:16]}{suffix}"
    if not os.path.exists(f"{results}/{name}"):
        write_whole(f"{results}/{name}", content)
    return name


def read_untracked(name: str | None, results: str) -> "UntrackedFiles | None":
    """Return the list that a record's `untracked` names, or None if it is unknown or damaged."""
    from cluster_reconciler.actors.records.untracked import UntrackedFiles  # noqa: PLC0415

    if name == "":
        return UntrackedFiles(0, {})
    with suppress(OSError, ValueError):
        if name and (file := Path(results, name)).is_file():
            return msgspec.json.decode(file.read_bytes(), type=UntrackedFiles)
    return None


def patch_in(
    folder: str, commit: Commit, left_out: Sequence[str] = (), secrets: Iterable[str] = ()
) -> bytes:
    """Return the changes to the folder's tracked files since `commit`, as `git apply` takes them.

    Lines at the top name the files that were left out.  The result is empty if git fails.
    """
    if commit.is_dirty:
        with suppress(OSError, subprocess.SubprocessError):
            mirrored = Path(folder, MIRRORED_PATCH)
            if Path(folder, MIRRORED_COMMIT).exists():
                patch = mirrored.read_bytes()
            else:
                patch = _diff(folder, commit.id, left_out)
            return patches.shareable(patch, secrets, PATCH_BYTES_MAX)
    return b""


def _diff(folder: str, commit: str, left_out: Sequence[str]) -> bytes:
    counts = _git(folder, *_DIFF, "--numstat", "-z", "--relative", commit, "--", ".")
    is_left_out = matcher(folder, left_out)
    notes = b""
    paths = []
    for line in os.fsdecode(counts).split("\0")[:-1]:
        added, _, path = line.split("\t", 2)
        if any(map(is_left_out, (*above(path), path))):
            continue
        if added == "-":
            notes += patches.note(path, "binary or too large")
        else:
            paths.append(path)
    if others := paths[PATCH_FILES_MAX:]:
        notes += patches.note(f"{len(others)} more, from {others[0]} on", "too many files")
    if not paths:
        return notes
    return notes + _git(folder, *_DIFF, "--patch", commit, "--", *paths[:PATCH_FILES_MAX])


def commit_in(folder: str) -> Commit | None:
    """Return the folder's git commit, or None without a repository or if git is missing or slow."""
    path = Path(folder).expanduser().absolute()
    with suppress(OSError, ValueError):
        return msgspec.json.decode((path / MIRRORED_COMMIT).read_bytes(), type=Commit)
    if not any(os.path.exists(top / ".git") for top in (path, *path.parents)):
        return None
    with suppress(OSError, subprocess.SubprocessError):
        lines = _git(str(path), *_STATUS, f":(exclude,glob)**/{PROJECT_COPY}/**").splitlines()
        ids = [line.split()[-1].decode() for line in lines if line.startswith(b"# branch.oid ")]
        if ids and ids[0] != "(initial)":
            is_dirty = any(not line.startswith(b"#") for line in lines)
            return Commit(ids[0], is_dirty)
    return None


def _git(folder: str, *words: str) -> bytes:
    """Return the output of a git command, or raise OSError or SubprocessError.

    The `filter.*` commands in the git config are disabled, because they could run any program.
    """
    config = run_git(folder, "config", "-z", "--name-only", "--list", seconds=GIT_S)
    filters = [key for key in os.fsdecode(config.stdout).split("\0") if key.startswith("filter.")]
    if config.returncode or any("=" in key for key in filters):
        raise OSError("the filters of git cannot be turned off")
    large = f"core.bigFileThreshold={PATCH_BYTES_MAX}"  # Git takes larger files for binary.
    settings = ("status.aheadBehind=false", large, *(f"{key}=" for key in filters))
    options = (word for setting in settings for word in ("-c", setting))
    done = run_git(folder, *options, *words, seconds=GIT_S)
    done.check_returncode()
    return done.stdout


def commit_of(snapshot: str) -> Commit | None:
    """Return the git commit that was recorded for the snapshot, or None."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode(_file_of(snapshot).read_bytes(), type=Commit)
    return None


def _file_of(snapshot: str, suffix: str = "") -> Path:
    return Path(snapshot).with_name(PREFIX + fingerprint_in(snapshot) + suffix)
