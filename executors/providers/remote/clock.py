"""The clock of the remote providers, which tests replace to fire a timer without waiting for it.

There is one clock for the whole process, because times such as `Link.down_since` are compared
across modules.  Read the time and wait with the functions of this module.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent import futures


class WaitingClock:
    """The clock that remote providers use to tell the time and to wait.  Tests replace it."""

    def monotonic(self) -> float:
        """Return the time in seconds, which never goes back."""
        return time.monotonic()

    def wait(self, block: Callable[[float], bool], seconds: float) -> bool:
        """Wait for at most `seconds` with a function like `Event.wait`, and return its result."""
        return block(seconds)

    def new_event_loop(self) -> asyncio.AbstractEventLoop:
        """Create an event loop whose sleeps and timeouts follow this clock."""
        return asyncio.new_event_loop()


current = WaitingClock()
"""The clock that all remote providers use.  Tests may replace it, but only while no provider
exists.
"""


def monotonic() -> float:
    """Return the time in seconds like `time.monotonic`, but from a clock that tests can replace."""
    return current.monotonic()


def wait_with(block: Callable[[float], bool], seconds: float) -> bool:
    """Call `block(seconds)` through this module's clock, so that tests can skip the wait.

    `block` is a function like `Condition.wait`.  Return False on a timeout.
    """
    return current.wait(block, seconds)


def wait_for_event(event: threading.Event, seconds: float) -> bool:
    """Wait for at most `seconds`, and return whether the event is set."""
    return wait_with(event.wait, seconds)


def wait_for_future[T](future: futures.Future[T], seconds: float) -> bool:
    """Wait for at most `seconds`, and return whether the future is done."""
    return wait_with(lambda timeout: bool(futures.wait([future], timeout).done), seconds)


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop whose sleeps and timeouts use this module's clock, which tests can
    replace.
    """
    return current.new_event_loop()
