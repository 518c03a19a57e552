"""Hashes all names and contents of a fetched folder, so that equal results can be recognized."""

import errno
import os
import sys
from collections.abc import Callable, Iterator
from hashlib import sha256

from cluster_reconciler.executors.origins import DIGEST_PREFIX

PIECE_BYTES = 2**20
_ZEROS = bytes(PIECE_BYTES)


def digest_of_folder(folder: str, go_on: Callable[[], None]) -> str:
    """Return a digest of everything in the folder except times and modes.  Raises OSError.

    `go_on` is called for each entry and each piece of a file, and may raise to end the work.
    """
    digest = sha256()
    prefixes = [""]
    while prefixes:
        prefix = prefixes.pop()
        for entry in sorted(os.scandir(f"{folder}/{prefix}"), key=lambda entry: entry.name):
            go_on()
            path = prefix + entry.name
            content: str | bytes | None = None
            if entry.is_symlink():
                content = os.readlink(entry)
            elif entry.is_dir():
                prefixes.append(f"{path}/")
            elif entry.is_file():
                content = _digest_of_file(entry.path, go_on)
            digest.update(ascii((path, content)).encode())
    return DIGEST_PREFIX + digest.hexdigest()


def _digest_of_file(path: str, go_on: Callable[[], None]) -> bytes:
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        digest = sha256(b"%d " % size)
        for offset in _offsets_with_data(file.fileno(), size):
            go_on()
            piece = os.pread(file.fileno(), PIECE_BYTES, offset)
            # Skip zeros, so that they give the same digest as a hole in a sparse file.
            if not _ZEROS.startswith(piece):
                digest.update(b"%d " % offset)
                digest.update(piece)
    return digest.digest()


def _offsets_with_data(descriptor: int, size: int) -> Iterator[int]:
    """Yield the offset of each chunk of the file, skipping the holes of a sparse file."""
    # On macOS, SEEK_DATA may skip real data, so read the whole file.
    if sys.platform != "linux":
        yield from range(0, size, PIECE_BYTES)
        return
    offset = 0
    while offset < size:
        try:
            data = os.lseek(descriptor, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            # This file system does not support SEEK_DATA, so assume that there is data here.
            data = offset
        offset = data - data % PIECE_BYTES
        yield offset
        offset += PIECE_BYTES
