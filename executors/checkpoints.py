"""The optional part of a provider that copies `checkpoints` while their command runs."""

import time
from collections.abc import Callable
from threading import Event
from typing import Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import AttemptIdentity, Saved

COPY_NAME = r"\d{8}-\d{6}-[0-9a-f]{12}"


def name_of_copy(mark: str) -> str:
    """For twelve hexadecimal digits.  A folder with another name is the user's, and stays."""
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{mark}"


class CopyOrder(Struct, frozen=True):
    """What to copy, and where to."""

    life: int
    paths: tuple[str, ...]
    home: str
    """Each copy is a new folder in it, with a `name_of_copy`."""
    last: str
    """The node's newest copy, or empty."""
    patience: float
    """For how many seconds to wait until the files are at rest."""
    cancelled: Event
    prune: Callable[[str], None]
    """Call it with the new copy.  It removes older ones."""


@runtime_checkable
class CopiesCheckpoints(Protocol):
    """Optional: without it, `checkpoints` are only more `outputs`.  These calls may run beside any
    other, but not beside each other for one life.  They raise ProviderError."""

    def has_new_checkpoints(self, identity: AttemptIdentity, order: CopyOrder) -> bool:
        """Whether the life has written others than those in `last`.  It is asked every few
        seconds, also while no copy is due.  False if the machine does not answer."""

    def copy_checkpoints(self, identity: AttemptIdentity, order: CopyOrder) -> Saved:
        """Returns when a whole copy is synced to the disk, and raises soon after a cancel."""
