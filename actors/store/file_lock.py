"""Locks a file for this process alone, so that no forked child keeps the lock alive."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_descriptors: dict[object, int] = {}


@contextmanager
def locked_file(path: Path) -> Iterator[None]:
    """Create the file if needed, and lock it during the block.

    Raises BlockingIOError if it is locked already, or another OSError if it cannot be locked.
    """
    key = object()
    _descriptors[key] = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(_descriptors[key], fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        if (descriptor := _descriptors.pop(key, None)) is not None:
            # Unlock first, because a child that was just forked may still have the descriptor.
            with suppress(OSError):
                fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)


def _close_inherited_locks() -> None:
    while _descriptors:
        os.close(_descriptors.popitem()[1])


os.register_at_fork(after_in_child=_close_inherited_locks)
