"""The optional part of a provider that copies `checkpoints` while their command runs."""

import time
from collections.abc import Callable
from threading import Event
from typing import Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import AttemptIdentity, Saved

COPY_NAME = r"\d{8}-\d{6}-[0-9a-f]{12}"


def new_checkpoint_folder_name(mark: str) -> str:
    """Return a folder name for a new copy of a job's checkpoints, as `YYYYMMDD-HHMMSS-MARK`.

    `mark` must be twelve hex digits.  When old copies are deleted, only folders with such a name
    are touched, since any other folder may be the user's.
    """
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{mark}"


class CopyOrder(Struct, frozen=True):
    """A request to copy a running command's checkpoints to the reconciler's disk."""

    life: int
    paths: tuple[str, ...]
    home: str
    """The local folder in which each copy becomes a new subfolder, named by
    `new_checkpoint_folder_name`."""
    last: str
    """The path of the node's newest checkpoint copy, or empty if there is none."""
    patience: float
    """How many seconds to wait for the checkpoint files to stop changing."""
    cancelled: Event
    prune: Callable[[str], None]
    """A callback that takes the path of the new copy, and removes older copies."""
    progressed: Callable[[], None] = lambda: None
    """A callback for whenever data arrives.  A long copy that never calls it is reported as stuck.
    """


@runtime_checkable
class CopiesCheckpoints(Protocol):
    """An optional interface for providers that can fetch checkpoint files from a running job.

    Without it, checkpoints are fetched only when the job ends, along with its other outputs.

    Both methods report failure with ProviderError.  For any one running command, the reconciler
    makes only one of these calls at a time.  Other provider calls may run concurrently.
    """

    def has_new_checkpoints(self, identity: AttemptIdentity, order: CopyOrder) -> bool:
        """Return whether the node's checkpoint files have changed since the last copy,
        `order.last`.

        The reconciler polls this method every few seconds, even when it is too early for another
        copy.  An implementation should return False if the machine does not answer.
        """

    def copy_checkpoints(self, identity: AttemptIdentity, order: CopyOrder) -> Saved:
        """Copy a running node's checkpoint files to the local disk, and block until that is done.

        If the caller cancels `order` meanwhile, an implementation must stop promptly and raise.
        """
