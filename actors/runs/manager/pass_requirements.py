"""Hands the packed `requirements` of a run from pass to pass, so that edits do not reach them.

The files are too large for a batch script, and may hold the password of an index.  So they lie in
the run's folder, encrypted with a key that travels with the other secrets of the passes.
"""

from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256, shake_256

import msgspec

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.executors.sources import requirements


def requirements_paths_by_digest(file: LoadedShape) -> dict[str, str]:
    """Map the content hash of each group's `requirements` file to that file's path."""
    lifecycles = filter(None, (group.boot.lifecycle for group in file.shape.groups))
    return {one.requirements_digest: one.requirements for one in lifecycles if one.requirements}


def save_requirements(folder: RunFolder, key: bytes, named: dict[str, str]) -> None:
    """Save encrypted copies of `requirements` files in the run's folder, for later passes.

    `named` maps each content hash to a path.  Files that are already saved are skipped.  The caller
    must hold the folder's lock.  Raises OSError.
    """
    for digest, path in named.items():
        name = _encrypted_copy_name(key, digest)
        if not (folder.path / name).exists() and (
            packed := requirements.find_by_digest(digest, path)
        ):
            folder.write(
                name, _xor_with_keystream(msgspec.json.encode(packed), key, digest), durable=True
            )


def load_saved_requirements(folder: RunFolder, key: bytes, digests: Iterable[str]) -> None:
    """Load the `requirements` files that an earlier pass saved into this process's cache.

    A missing or damaged copy is skipped, so that file is later read from the project instead.
    """
    for digest in digests:
        with suppress(OSError, ValueError, msgspec.DecodeError):
            data = _xor_with_keystream(
                (folder.path / _encrypted_copy_name(key, digest)).read_bytes(), key, digest
            )
            requirements.cache_packed_requirements(
                msgspec.json.decode(data, type=requirements.PackedRequirements)
            )


def _encrypted_copy_name(key: bytes, digest: str) -> str:
    """Return the file name for the encrypted copy of the `requirements` with the hash `digest`."""
    return f"pass.requirements.{sha256(key + digest.encode()).hexdigest()[:16]}"


def _xor_with_keystream(data: bytes, key: bytes, digest: str) -> bytes:
    """Encrypt or decrypt a `requirements` file's content with `key`.

    The file's hash, `digest`, is mixed into the key, so that each file gets a different keystream.
    """
    stream = shake_256(key + digest.encode()).digest(len(data))
    return (int.from_bytes(data) ^ int.from_bytes(stream)).to_bytes(len(data))
