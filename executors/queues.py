"""How the waits of nodes in a scheduler's queue are worded, so that `up` can tell them apart."""

from typing import Protocol, runtime_checkable

from cluster_reconciler.messages import AttemptIdentity

QUEUED = "the scheduler: "
"""Begins a `Wait` that may take any time, and that no default limit ends."""
NEVER_STARTS = "a change, since its machine cannot start: "
"""Begins a `Wait` that only the user can end."""


def is_queued(waits_for: str | None) -> bool:
    """Whether this wait of a node is for a scheduler."""
    return (waits_for or "").startswith(QUEUED)


def never_starts(waits_for: str | None) -> bool:
    """Whether the node has a lease whose machine will not start."""
    return (waits_for or "").startswith(NEVER_STARTS)


@runtime_checkable
class HearsLosses(Protocol):
    """Optional for `Notices`."""

    def lost(self, identity: AttemptIdentity, reason: str) -> None:
        """As `BootstrapContext.lost`, for a machine on which nothing was started yet."""
