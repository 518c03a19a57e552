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

import msgspec

from cluster_reconciler.executors.origins import PROJECT_COPY, Commit, escape_non_utf8
from cluster_reconciler.executors.redaction import patches
from cluster_reconciler.executors.redaction.secret_references import (
    ReferenceUnresolved,
    resolve_env,
)
from cluster_reconciler.executors.redaction.secret_words import node_secrets_to_mask
from cluster_reconciler.executors.sources.code import fingerprint_in
from cluster_reconciler.executors.sources.copied_files import (
    MIRRORED_COMMIT,
    MIRRORED_PATCH,
    MIRRORED_UNTRACKED,
    copy_exclusion_matcher,
    run_git,
)
from cluster_reconciler.executors.sources.named_inputs import parent_folders
from cluster_reconciler.executors.support.synced import write_atomically
from cluster_reconciler.messages import BootSpec
lazy from cluster_reconciler.actors.results.records.untracked import (
    UntrackedFiles,
    UntrackedPaths,
    build_untracked_patch,
)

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


class UncommittedCodeFiles(msgspec.Struct, frozen=True):
    """The paths of the saved files that show how a job's code differed from its Git commit.

    They are the patch of tracked files, the list of untracked files, and the patch of those.
    `JobRecord` has the same fields.
    """

    patch: str = ""
    untracked: str | None = None
    untracked_patch: str = ""


def save_commit_info(
    folder: str, snapshot: str, left_out: Sequence[str] = (), boots: Iterable[BootSpec] = ()
) -> None:
    """Save the folder's Git commit and uncommitted changes beside `snapshot`, if possible.

    The patches omit the paths in `left_out`, and any secrets used by the node settings `boots`.
    """
    if commit := current_commit(folder):
        boots = [*boots]
        # If a secret's value is unavailable (ReferenceUnresolved), save no patch.  Without the
        # value, there is no way to keep the secret out of the patch.
        with suppress(OSError, ReferenceUnresolved):
            for suffix in _PATCH, _UNTRACKED, _UNTRACKED_PATCH:
                _sidecar_path(snapshot, suffix).unlink(missing_ok=True)
            _sidecar_path(snapshot).write_bytes(msgspec.json.encode(commit))
            if patch := uncommitted_patch(folder, commit, left_out, _secrets(boots)):
                write_atomically(_sidecar_path(snapshot, _PATCH), patch)
            _save_untracked(folder, snapshot, _secrets(boots))


def _save_untracked(folder: str, snapshot: str, secrets: Iterable[str]) -> None:
    """Save the names of the snapshot's untracked files, and their patch.  Raises OSError."""
    if (paths := _untracked_paths(folder)) is None:
        return
    files, patch = build_untracked_patch(snapshot, paths, secrets, PATCH_BYTES_MAX)
    if patch:
        write_atomically(_sidecar_path(snapshot, _UNTRACKED_PATCH), patch)
    names = msgspec.json.encode(escape_non_utf8(msgspec.to_builtins(files))) if files.count else b""
    write_atomically(_sidecar_path(snapshot, _UNTRACKED), names)


def _untracked_paths(folder: str) -> UntrackedPaths | None:
    """Return the folder's untracked paths, including those that Git ignores, or None if unknown."""
    with suppress(OSError, ValueError, subprocess.SubprocessError):
        if Path(folder, MIRRORED_COMMIT).exists():
            prefix, paths, is_ignored = json.loads(Path(folder, MIRRORED_UNTRACKED).read_bytes())
            return UntrackedPaths(prefix, frozenset(paths), is_ignored)
        prefix = os.fsdecode(_git(folder, "rev-parse", "--show-prefix").removesuffix(b"\n"))
        # Pass --directory, so that Git lists an untracked folder without walking through it.  Such
        # a folder may be a large data set or a virtual environment.
        others = "ls-files", "-z", "--others", "--directory"
        listing = os.fsdecode(_git(folder, *others)).split("\0")[:-1]
        is_ignored = bool(listing) and not _git(folder, *others, "--exclude-standard")
        return UntrackedPaths(prefix, frozenset(map(os.path.normpath, listing)), is_ignored)
    return None


def encode_untracked_paths(folder: str, mirrored: Iterable[str]) -> bytes:
    """Return JSON that tells a controller which of the files sent to it are not in Git."""
    untracked = _untracked_paths(folder)
    if untracked is None:
        return b""
    paths = sorted(untracked.paths.intersection([".", *mirrored]))
    return json.dumps([untracked.prefix, paths, untracked.is_ignored]).encode()


def _secrets(boots: Iterable[BootSpec]) -> Iterator[str]:
    """Yield the secrets in these node settings and in their environment files."""
    for boot in boots:
        yield from node_secrets_to_mask(boot, resolve_env(boot.env, boot.env_file))


def copy_uncommitted_changes(snapshot: str, results: str) -> UncommittedCodeFiles:
    """Copy what was saved about a snapshot's uncommitted code into the folder `results`."""
    patch = copy_patch_to_results(snapshot, results)
    with suppress(OSError, ValueError):
        untracked_patch = ""
        if _sidecar_path(snapshot, _UNTRACKED_PATCH).exists():
            untracked_patch = _copy_to_results(snapshot, _UNTRACKED_PATCH, results)
        return UncommittedCodeFiles(
            patch, _copy_to_results(snapshot, _UNTRACKED, results), untracked_patch
        )
    return UncommittedCodeFiles(patch)


def copy_patch_to_results(snapshot: str, results: str) -> str:
    """Copy the git diff that was saved with a code snapshot into the folder `results`.

    Return the copy's path relative to `results`, or "" if there is no diff or copying fails.
    """
    with suppress(OSError, ValueError):
        return _copy_to_results(snapshot, _PATCH, results)
    return ""


def _copy_to_results(snapshot: str, suffix: str, results: str) -> str:
    """Copy a patch or file list that was saved with a code snapshot into the folder `results`.

    `suffix` selects the file.  Return the copy's relative path, or "" if the file is empty.
    """
    content = _sidecar_path(snapshot, suffix).read_bytes()
    if not content:
        return ""
    name = f"{PATCHES}/{sha256(content).hexdigest()[:16]}{suffix}"
    if not os.path.exists(f"{results}/{name}"):
        gitignore_untracked_patches(Path(results, name))
        write_atomically(f"{results}/{name}", content)
    return name


def gitignore_untracked_patches(file: Path) -> None:
    """Write a `.gitignore` beside `file`, if `file` is the folder's first patch of untracked files.

    Such a patch may contain an undetected secret.  If the folder already has such patches, nothing
    is written, because the user may be committing them.  Call this before writing `file`.  Raises
    OSError.
    """
    if not file.name.endswith(_UNTRACKED_PATCH):
        return
    ignore = file.with_name(".gitignore")
    pattern = f"*{_UNTRACKED_PATCH}"
    if not (os.path.lexists(ignore) or any(file.parent.glob(pattern))):
        write_atomically(ignore, f"{pattern}\n".encode())


def read_untracked(name: str | None, results: str) -> UntrackedFiles | None:
    """Read a job's list of files outside Git, or return None if it is unknown or damaged."""
    if name == "":
        return UntrackedFiles(0, {})
    with suppress(OSError, ValueError):
        if name and (file := Path(results, name)).is_file():
            return msgspec.json.decode(file.read_bytes(), type=UntrackedFiles)
    return None


def uncommitted_patch(
    folder: str, commit: Commit, left_out: Sequence[str] = (), secrets: Iterable[str] = ()
) -> bytes:
    """Return the changes to the folder's tracked files since `commit`, as `git apply` takes them.

    Lines at the top name the files that were left out.  The result is empty if git fails.
    """
    if commit.is_dirty:
        with suppress(OSError, subprocess.SubprocessError):
            if Path(folder, MIRRORED_COMMIT).exists():
                patch = _uploaded_git_diff(folder, left_out)
            else:
                patch = _git_diff(folder, commit.id, left_out)
            return patches.redact_patch(patch, secrets, PATCH_BYTES_MAX)
    return b""


def _uploaded_git_diff(folder: str, left_out: Sequence[str]) -> bytes:
    """On a controller, return the Git diff that was uploaded together with the code `folder`.

    Files that match `left_out` are removed from the diff.
    """
    untracked = _untracked_paths(folder)
    prefix = untracked.prefix if untracked else ""
    is_left_out = copy_exclusion_matcher(folder, left_out)
    patch = Path(folder, MIRRORED_PATCH).read_bytes()
    return patches.drop_unwanted_file_diffs(
        patch, lambda path: is_left_out(path.removeprefix(prefix))
    )


def _git_diff(folder: str, commit: str, left_out: Sequence[str]) -> bytes:
    """Return the diff against `commit`.  Binary files and those over the limit get only a note."""
    counts = _git(folder, *_DIFF, "--numstat", "-z", "--relative", commit, "--", ".")
    is_left_out = copy_exclusion_matcher(folder, left_out)
    notes = b""
    paths = []
    for line in os.fsdecode(counts).split("\0")[:-1]:
        added, _, path = line.split("\t", 2)
        if any(map(is_left_out, (*parent_folders(path), path))):
            continue
        if added == "-":
            notes += patches.omission_note(path, "binary or too large")
        else:
            paths.append(path)
    if others := paths[PATCH_FILES_MAX:]:
        notes += patches.omission_note(
            f"{len(others)} more changed files, starting with {others[0]}", "too many files"
        )
    if not paths:
        return notes
    return notes + _git(folder, *_DIFF, "--patch", commit, "--", *paths[:PATCH_FILES_MAX])


def current_commit(folder: str) -> Commit | None:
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
        raise OSError(
            "cannot record uncommitted changes safely: failed to disable Git's `filter.*` "
            "programs; check `git config --list`"
        )
    # Keep large files out of the patch: `git diff` treats a file above this size as binary, and
    # omits its content.
    large = f"core.bigFileThreshold={PATCH_BYTES_MAX}"
    settings = ("status.aheadBehind=false", large, *(f"{key}=" for key in filters))
    options = (word for setting in settings for word in ("-c", setting))
    done = run_git(folder, *options, *words, seconds=GIT_S)
    done.check_returncode()
    return done.stdout


def snapshot_commit(snapshot: str) -> Commit | None:
    """Return the git commit that was recorded for the snapshot, or None."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode(_sidecar_path(snapshot).read_bytes(), type=Commit)
    return None


def _sidecar_path(snapshot: str, suffix: str = "") -> Path:
    """Return the path of a file beside the snapshot that holds its Git commit or a patch."""
    return Path(snapshot).with_name(PREFIX + fingerprint_in(snapshot) + suffix)
