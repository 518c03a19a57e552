"""Backs off from logins that need the user.

Sites lock out users whose logins fail often, and each try may open a browser or ring a phone.
"""

import math
import threading
from collections.abc import Callable
from contextvars import ContextVar

from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.transport.channel import Fault, ReachPhase
from cluster_reconciler.executors.support import login_requests

FIRST_PAUSE_S, PAUSE_MAX_S = 30.0, 120.0
"""The seconds between an unanswered prompt and the next try.  Only a try can show that the user has
logged in, so `PAUSE_MAX_S` is also how long that may go unnoticed.
"""
FIRST_REFUSED_PAUSE_S, REFUSED_PAUSE_MAX_S = 5.0, 300.0
PUSHES_MAX = 3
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


class LoginNotApproved(Fault):
    """Raised when a keyboard-interactive step asks no question, but does not let us in."""


class PushUnanswered(LoginNotApproved):
    """Raised when a second factor that asks no question, such as a push, is kept waiting."""


class LoginBackoff:
    """Lets one try through after each pause, while a login is needed or refused.  Thread-safe.

    Other faults cause no pause here, so an outage heals as quickly as its caller retries.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._fault: Fault | None = None
        self._since, self._factor, self._pushes = 0.0, 1.0, 0
        self._requests = login_requests.count

    def claim_try(self, pause_max: float = math.inf) -> Fault | None:
        """Return None if the caller may try now, or else the fault to report in place of a try."""
        with self._lock:
            seen, self._requests = self._requests, login_requests.count
            if (fault := self._fault) is None or seen != self._requests:
                return None
            if self._pushes >= PUSHES_MAX:
                stop = f"logins have stopped after {PUSHES_MAX} tries"
                text = f"{stop}: {fault.text}, or run `hosts resume` to try again"
                return PushUnanswered(fault.phase, text, lasts=True)
            pause = min(self._factor * FIRST_REFUSED_PAUSE_S, REFUSED_PAUSE_MAX_S)
            if isinstance(fault, LoginNeeded):
                pause = min(self._factor * FIRST_PAUSE_S, PAUSE_MAX_S)
            if monotonic() < self._since + min(pause, pause_max):
                return fault
            self._since, self._factor = monotonic(), 2 * self._factor
            return None

    def record(self, fault: Fault | None) -> None:
        """Record how a try went.  A prompt or a refusal starts a pause.

        An outage ends the pause but keeps its length, because a ban looks like an outage.
        """
        with self._lock:
            self._fault, self._since = fault if needs_login(fault) else None, monotonic()
            self._pushes += isinstance(fault, PushUnanswered)
            if fault is None:
                self._factor, self._pushes = 1.0, 0


def needs_login(fault: Fault | None) -> bool:
    """Return whether the fault is a prompt or a failed login, as opposed to an outage."""
    return fault is not None and (isinstance(fault, LoginNeeded) or fault.phase is ReachPhase.LOGIN)
