"""The optional part of a provider that copies `checkpoints` while their command runs."""

from collections.abc import Callable
from threading import Event
from typing import Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import AttemptIdentity, Saved


class CopyOrder(Struct, frozen=True):
    """What to copy, and where to."""

    life: int
    paths: tuple[str, ...]
    home: str
    """Each copy is a new folder in it.  Their names sort by time."""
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
