"""Decides which files can leave a job's code or data without making its result stale.

These are the files with secrets, which validation tells the user to leave out, and the files that
Git ignores but earlier releases copied.
"""

import os
from collections.abc import Callable, Collection
from contextlib import suppress
from hashlib import sha256

from msgspec.structs import replace

from cluster_reconciler.executors.made_from import Sources, env_file_digest
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction import secret_files
from cluster_reconciler.executors.sources import copied_files
from cluster_reconciler.executors.sources.fingerprints import KEY_BYTES
from cluster_reconciler.executors.sources.listings import Listing
from cluster_reconciler.messages.verdicts import FolderDiff


def without_left_out_files(
    files: FolderDiff, sources: Sources, old_listing: Callable[[], Listing]
) -> FolderDiff:
    """Return the changes to a `copy`, without the removal of secrets and of newly ignored files."""
    if not files.removed:
        return files
    secrets = {path for path in files.removed if _is_secret(sources.copy, path, sources)}
    secrets.update(_moved_env_files(sources, old_listing).keys() & files.removed)
    # The edit that leaves a secret out is no change either.
    changed = (p for p in files.changed if not (secrets and os.path.basename(p) == ".gitignore"))
    removed = [path for path in files.removed if path not in secrets]
    ignored: Collection[str] = ()
    if removed:
        with suppress(ProviderError):
            ignored = copied_files.newly_ignored_paths(sources.copy, sources.left_out)
    return replace(
        files, changed=tuple(changed), removed=tuple(p for p in removed if p not in ignored)
    )


def without_removed_secrets(files: FolderDiff, folder: str, sources: Sources) -> FolderDiff:
    """Return the changes to the input `folder`, without the secrets that were moved out of it."""
    secrets = {p for p in files.removed if p and _is_secret(folder, p, sources)}
    # The user was told to move a `.env` out of the input, so its content cannot be judged any more.
    removed = (p for p in files.removed if p not in secrets and os.path.basename(p) != ".env")
    return replace(files, removed=tuple(removed))


def _is_secret(folder: str, path: str, sources: Sources) -> bool:
    """Return whether the file `path`, which jobs no longer get from `folder`, has only secrets.

    A file that is gone counts only if its name leaves no doubt, as `id_rsa` does.
    """
    full = os.path.join(os.path.realpath(folder), path)
    if full in sources.secret_files:
        return True
    if secret_files.read_small_file(full):
        # Any group's `env_file` is left out by its absolute path, and can have any name.
        is_env_file = os.path.join(folder, path) in sources.left_out
        check = secret_files.has_only_secrets
        return check(full) or (is_env_file and check(full, is_env_file=True))
    return secret_files.has_name_of_credentials(full)


def env_digest_before_move(sources: Sources, old_listing: Callable[[], Listing]) -> str | None:
    """Return the digest of `env_file` without the files that a job got in its copy instead."""
    moved = _moved_env_files(sources, old_listing).values()
    others = tuple(file for file in sources.env_file if file not in moved)
    return env_file_digest(replace(sources, env_file=others))


def _moved_env_files(sources: Sources, old_listing: Callable[[], Listing]) -> dict[str, str]:
    """Return each `env_file` with secrets that an old copy had unchanged, by its path there."""
    by_hash = {
        sha256(secret_files.read_small_file(file)).digest()[:KEY_BYTES].hex(): file
        for file in sources.env_file
        if secret_files.describe_secret(file, is_env_file=True)
    }
    hashes = old_listing().items() if by_hash else ()
    return {
        path: file for path, hashed in hashes if (file := by_hash.get(hashed.removesuffix(" x")))
    }
