"""Writes files durably, so that they survive a crash of the machine."""

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
lazy import ctypes

SINGLY_MAX = 32
"""The most files to sync one by one.  For more, syncing their whole file system is faster."""


def write_synced(path: Path | str, flags: int, data: bytes) -> None:
    """Write `data` to a file that only its owner may read, and fsync it, or raise OSError."""
    descriptor = os.open(path, os.O_WRONLY | flags, 0o600)
    try:
        while data:
            data = data[os.write(descriptor, data) :]
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_atomically(
    path: Path | str, data: bytes, *, mode: int = 0o666, sync: bool = True, make_folder: bool = True
) -> None:
    """Create or replace a file, or raise OSError.  Nobody sees the file partly written, even if
    several processes write it at once.

    Args:
        mode: the file's permissions, to which the umask applies.
        sync: whether to flush the data to disk first, so that a crash cannot leave the file partly
            written either.  For the replacement itself to survive a crash, call `sync_folder` too.
        make_folder: whether to create the file's folder if it is missing.
    """
    if make_folder:
        os.makedirs(os.path.dirname(path), exist_ok=True)
    new = f"{path}.{os.urandom(6).hex()}.new"
    try:
        with open(new, "xb", opener=partial(os.open, mode=mode)) as file:
            file.write(data)
            if sync:
                file.flush()
                os.fsync(file.fileno())
        os.replace(new, path)
    finally:
        with suppress(OSError):
            os.unlink(new)


def sync_folder(path: Path | str, *, is_optional: bool = False) -> None:
    """Flush the folder's directory entries to disk, or raise OSError.  With `is_optional` a failed
    flush is ignored, because some file systems do not support it.
    """
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError:
        if not is_optional:
            raise
    finally:
        os.close(descriptor)


def sync_files(paths: Sequence[str]) -> None:
    """Flush these files to disk, or raise OSError.  They must all be on one file system."""
    for path in paths:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            if len(paths) > SINGLY_MAX and _sync_file_system(descriptor):
                return
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def _sync_file_system(descriptor: int) -> bool:
    """Sync the file system that holds this file.  Return False if the system lacks `syncfs`."""
    syncfs = getattr(ctypes.CDLL(None, use_errno=True), "syncfs", None)
    if syncfs is not None and syncfs(descriptor):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return syncfs is not None
