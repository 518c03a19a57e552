"""Tracks whether a run is running, ending, or being left to the next reconciler."""

import threading
from enum import Enum, auto


class ServicePhase(Enum):
    """Whether a run is still running, or how far its shutdown has got.

    A shutdown goes from RUNNING to ENDING (changes are refused) to SEALED (job results are saved).
    If the reconciler exits but the nodes keep running, RUNNING is followed by LEAVING.
    """

    RUNNING = auto()
    """The initial phase, in which the run accepts changes."""
    ENDING = auto()
    """The run's nodes are to be removed, so the run refuses changes."""
    SEALED = auto()
    """The run is shutting down, and its job results have been saved so that its nodes can be
    removed.
    """
    LEAVING = auto()
    """The reconciler exits, and leaves the nodes running for the next reconciler."""


_NEXT = {
    ServicePhase.RUNNING: {ServicePhase.ENDING, ServicePhase.SEALED, ServicePhase.LEAVING},
    ServicePhase.ENDING: {ServicePhase.SEALED},
}


class RunPhaseTracker:
    """Tracks whether a run is running or shutting down, for all its components.  It is
    thread-safe.
    """

    def __init__(self) -> None:
        self.now = ServicePhase.RUNNING
        self._lock = threading.Lock()

    @property
    def is_ending(self) -> bool:
        """Return whether the run's nodes are to be removed."""
        return self.now in {ServicePhase.ENDING, ServicePhase.SEALED}

    def advance(self, phase: ServicePhase) -> bool:
        """Move the run on to `phase`, for example from RUNNING to ENDING.

        Return False if the run is already in that phase or can no longer reach it.
        """
        with self._lock:
            if is_next := phase in _NEXT.get(self.now, ()):
                self.now = phase
            return is_next
