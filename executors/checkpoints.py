"""The optional part of a provider that copies `checkpoints` while their command runs."""

import time
from collections.abc import Callable
from threading import Event
from typing import Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import AttemptIdentity, Saved

COPY_NAME = r"\d{8}-\d{6}-[0-9a-f]{12}"


def name_of_copy(mark: str) -> str:
    """Return the folder name for a checkpoint copy: the time, then `mark` (twelve hex digits).

    A folder with any other form of name is the user's, and is never removed.
    """
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{mark}"


class CopyOrder(Struct, frozen=True):
    """A request to copy a running command's checkpoints to the reconciler's disk."""

    life: int
    paths: tuple[str, ...]
    home: str
    """The local folder in which each copy becomes a new subfolder, named by `name_of_copy`."""
    last: str
    """The path of the node's newest checkpoint copy, or empty if there is none."""
    patience: float
    """How many seconds to wait for the checkpoint files to stop changing."""
    cancelled: Event
    prune: Callable[[str], None]
    """A callback that takes the path of the new copy, and removes older copies."""


@runtime_checkable
class CopiesCheckpoints(Protocol):
    """Optional: a provider that can copy a node's `checkpoints` while its command runs.

    Other providers fetch checkpoints only at the end, like any output.  The two methods raise
    ProviderError.  They never run at the same time for the same running command, but may run
    concurrently with any other call.
    """

    def has_new_checkpoints(self, identity: AttemptIdentity, order: CopyOrder) -> bool:
        """Return whether the command has written checkpoints that differ from `order.last`.

        This is called every few seconds, even while no copy is due.  Return False if the machine
        does not answer.
        """

    def copy_checkpoints(self, identity: AttemptIdentity, order: CopyOrder) -> Saved:
        """Copy the checkpoints, and return once they are on disk.  Raise soon after a cancel."""
