"""Protects a run from a provider listing that wrongly shows none of its machines.  It does no I/O.

At first only one machine is given up, as a test.  If the loss is real, its replacement appears in
the listing, and the other machines are given up too.  That machine may never be replaced, so the
number of machines tested doubles over time.

The test must cost no work.  The source of cloud machines therefore leaves out those that may hold a
job's work, and the driver looks a machine up there before it believes the periodic check.
"""

from cluster_reconciler.messages import AttemptIdentity

DOUBLES_S = 300.0


class EmptyListingGuard:
    """Limits the damage when a provider suddenly lists none of a run's machines.

    An empty list may be a glitch in the provider's API, so replacing every machine would be rash.
    At first, only one machine is treated as lost.  The number doubles at intervals for as long as
    the list stays empty.  This class is not thread-safe.
    """

    def __init__(self) -> None:
        self._since = 0.0
        self.tried: set[AttemptIdentity] = set()
        self.spared: set[AttemptIdentity] = set()
        """The nodes whose machines are presumed alive although the provider's listing omits them.
        """

    @property
    def is_active(self) -> bool:
        """Return whether, since the last `reset`, any machine has been treated as lost because the
        provider listed no machines at all.
        """
        return bool(self.tried)

    def should_treat_as_lost(self, identity: AttemptIdentity, now: float) -> bool:
        """Decide whether to treat this node's machine as lost, given that the provider lists no
        machines at all.  `now` is the current time in seconds.
        """
        if not self.tried:
            self._since = now
        if len(self.tried) < 2 ** min((now - self._since) // DOUBLES_S, 64):
            self.tried.add(identity)
        if identity in self.tried:
            self.spared.discard(identity)
            return True
        self.spared.add(identity)
        return False

    def reset(self) -> None:
        """Reset this guard, because the provider's machine list is no longer unexpectedly empty.

        Call this when the list shows a machine again, or when the run expects no machines.
        """
        self.tried, self.spared = set(), set()

    def warning(self, kind: str) -> str | None:
        """Return a warning that the provider `kind` lists none of the run's machines, although some
        are presumed alive.  Return None if that is not the case.
        """
        if not self.spared:
            return None
        return (
            f"provider {kind} lists none of this run's machines, which may be a fault of the "
            "service; of the machines that hold no job's work, one is replaced as a trial, and "
            f"that number doubles every {DOUBLES_S / 60:g} minutes until a listing shows a "
            "machine; check the account there"
        )
