"""Backs off from a login program that waits for the user, since each start may open a browser."""

import math
import threading
from collections.abc import Callable
from contextvars import ContextVar

from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.transport.channel import Fault, ReachPhase

FIRST_PAUSE_S, PAUSE_MAX_S = 30.0, 120.0
"""The seconds between an unanswered prompt and the next try.  Only a try can show that the user has
logged in, so `PAUSE_MAX_S` is also how long that may go unnoticed.
"""
ON_PROMPT = ContextVar[Callable[[str], None]]("ON_PROMPT", default=lambda _message: None)
"""A callback that gets the message about a prompt while the call that has met it still waits."""


class LoginNeeded(Fault):
    """Raised when a program asks the user to log in, for example in a browser."""

    def __init__(self, program: str, prompt: str, command: str = "that program") -> None:
        """`prompt` comes from `quote_prompt`, and `command` is what the user can run to log in."""
        # The machine has refused nothing, so this is neither a fault of the phase LOGIN nor one
        # that `lasts`.  Both would make a rented machine count as unusable.
        super().__init__(
            ReachPhase.CONNECTION,
            f"{program} waits for a login: {prompt}; run {command} in a terminal, and log in",
        )


class LoginBackoff:
    """Lets one try through after each pause, while a login is needed.  It is thread-safe.

    Other faults cause no pause here, so an outage heals as quickly as its caller retries.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._fault: LoginNeeded | None = None
        self._since, self._pause = 0.0, FIRST_PAUSE_S

    def claim_try(self, pause_max: float = math.inf) -> LoginNeeded | None:
        """Return None if the caller may try now, or else the fault to report in place of a try."""
        with self._lock:
            if self._fault is not None:
                if monotonic() < self._since + min(self._pause, pause_max):
                    return self._fault
                self._since, self._pause = monotonic(), min(2 * self._pause, PAUSE_MAX_S)
            return None

    def record(self, fault: Fault | None) -> None:
        """Record how a try went.  A prompt starts the pause, and anything else ends the backoff."""
        with self._lock:
            if isinstance(fault, LoginNeeded):
                self._fault, self._since = fault, monotonic()
            else:
                self._fault, self._pause = None, FIRST_PAUSE_S
