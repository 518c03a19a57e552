"""Recognises a machine whose connections keep ending just after they begin.

Such a machine answers every login, so no single outage lasts long enough to time out.  That happens
when its agent is killed at each start, as in a container whose memory is full.
"""

from cluster_reconciler.executors.node.keeper.command import KILLED

STABLE_S = 5.0
"""The seconds for which a connection must last to show that the machine works."""
SHORT_MIN = 3
"""How many shorter connections in a row make a machine count as flapping."""


class ShortConnections:
    """Counts a machine's connections in a row that have ended within `STABLE_S`."""

    def __init__(self) -> None:
        self._count = self._kills = 0
        self._first_began = 0.0

    @property
    def flapping_since(self) -> float | None:
        """Return the monotonic time at which the machine began to flap, or None if it does not."""
        return self._first_began if self._count >= SHORT_MIN else None

    def add(self, began: float, exit_code: int | None) -> None:
        """Count a short connection, and the exit code of its program if that is known."""
        if not self._count:
            self._first_began = began
        self._count += 1
        self._kills = self._kills + 1 if exit_code == KILLED else 0

    def clear(self) -> None:
        """Start counting anew, because a connection has lasted."""
        self._count = self._kills = 0

    def explain(self, last_output: str) -> str:
        """Return the cause of the flapping and what to do.  `last_output` is quoted, if any."""
        cause = "each connection ends within seconds of the login"
        if self._kills >= SHORT_MIN:
            return (
                f"{cause}, with exit code {KILLED}, so the machine has probably run out of memory; "
                "give the node more memory, or keep less in /dev/shm, which counts as memory"
            )
        quoted = f" ({last_output})" if last_output else ""
        return f"{cause}{quoted}; check the machine's memory, process limits and network"
