"""Hands the packed `requirements` of a run from pass to pass, so that edits do not reach them.

The files are too large for a batch script, and may hold the password of an index.  So they lie in
the run's folder, encrypted with a key that travels with the other secrets of the passes.
"""

from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256, shake_256

import msgspec

from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors import requirements


def named_in(file: LoadedShape) -> dict[str, str]:
    """Return the path of each of the groups' `requirements`, by its digest."""
    lifecycles = filter(None, (group.boot.lifecycle for group in file.shape.groups))
    return {one.requirements_digest: one.requirements for one in lifecycles if one.requirements}


def save(folder: RunFolder, key: bytes, named: dict[str, str]) -> None:
    """Write those of the `named` files that the run's locked `folder` lacks.  Raises OSError."""
    for digest, path in named.items():
        name = _name_of(key, digest)
        if not (folder.path / name).exists() and (packed := requirements.with_digest(digest, path)):
            folder.write(name, _crypted(msgspec.json.encode(packed), key, digest), durable=True)


def restore(folder: RunFolder, key: bytes, digests: Iterable[str]) -> None:
    """Make the saved files known to this process.  A lost one is read from the project instead."""
    for digest in digests:
        with suppress(OSError, ValueError, msgspec.DecodeError):
            data = _crypted((folder.path / _name_of(key, digest)).read_bytes(), key, digest)
            requirements.remember(msgspec.json.decode(data, type=requirements.PackedEnvironment))


def _name_of(key: bytes, digest: str) -> str:
    return f"pass.requirements.{sha256(key + digest.encode()).hexdigest()[:16]}"


def _crypted(data: bytes, key: bytes, digest: str) -> bytes:
    """Encrypt or decrypt the data, with a stream of bytes that serves only this digest."""
    stream = shake_256(key + digest.encode()).digest(len(data))
    return (int.from_bytes(data) ^ int.from_bytes(stream)).to_bytes(len(data))
