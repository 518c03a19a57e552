"""Limits the rate of calls to a service."""

import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager

from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.clock import monotonic, wait_for_event

MARGIN = 1.02
"""The factor by which API calls are spaced further apart than the rate limit requires, because
varying network delays can make them arrive closer together.
"""
THROTTLED_S = 2.0
"""The least seconds to pause after a service throttles a call without saying for how long."""
CLOSED = "the provider is closed: create a new provider object"


class NoTurn(Throttled):
    """Raised when a call would wait too long under our own, client-side rate limit."""


class CallRateLimiter:
    """Keeps a minimum interval between the calls of one method of a service.  Thread-safe."""

    def __init__(self, seconds: float, closed: threading.Event) -> None:
        """Allow one call every `seconds`.  Setting `closed` ends all waits."""
        self.seconds = seconds * MARGIN
        self.free_at = -math.inf
        """The earliest monotonic time at which the next call may begin."""
        self._closed = closed
        self._lock = threading.Lock()
        self._first = threading.Lock()
        self._waiting = 0
        self._fastest = math.inf
        self._refusal = -math.inf, ""
        """The API's latest rate-limit error, as a pair: the time at which calls may resume, and the
        error message.
        """

    @contextmanager
    def wait_for_turn(self, timeout: float, *, is_shared: bool = True) -> Iterator[None]:
        """Wait until the rate limit allows another API call, which the caller makes in the `with`
        block.

        If the wait would be longer than `timeout` seconds, raise Throttled without waiting.

        The API may still reject the call as too frequent, so that the block raises Throttled.
        Later calls are then delayed too, unless `is_shared` is false.
        """
        began = self._wait_for_rate_limit(timeout)
        try:
            yield
        except Throttled as refusal:
            after = refusal.error.retry_after
            pause = max(self.seconds, THROTTLED_S) if after is None else after.total_seconds()
            self._refusal = monotonic() + (pause if is_shared else 0.0), str(refusal)
            self._delay_calls_until(self._refusal[0])
            raise
        finally:
            # A slow request (as on a new connection) may have reached the API late.  Delay the next
            # call, so that the two do not arrive closer together than the rate limit allows.
            took = monotonic() - began
            late = took - self._fastest if self._fastest < math.inf else took
            self._fastest = min(self._fastest, took)
            self._delay_calls_until(began + self.seconds + min(max(late, 0.0), self.seconds / 4))

    def allow_next_call_now(self) -> None:
        """Let the next call begin at once, as an exception to the rate limit."""
        with self._lock:
            self.free_at = -math.inf

    def _wait_for_rate_limit(self, timeout: float) -> float:
        """Block until the next API call is allowed, and return the monotonic time of that turn.

        Raises NoTurn if the wait would be longer than about `timeout` seconds.
        """
        with self._lock:
            now = monotonic()
            self._raise_if_past_deadline(
                max(self.free_at, now) + self._waiting * self.seconds, now + timeout
            )
            self._waiting += 1
        try:
            with self._first:
                while (left := self.free_at - monotonic()) > 0:
                    self._raise_if_past_deadline(self.free_at, now + timeout + self.seconds)
                    if wait_for_event(self._closed, left):
                        raise ProviderError(CLOSED)
                began = monotonic()
                self._delay_calls_until(began + self.seconds)
                return began
        finally:
            with self._lock:
                self._waiting -= 1

    def _raise_if_past_deadline(self, turn_at: float, deadline: float) -> None:
        """Raise NoTurn if the rate limit allows the next call only after `deadline`."""
        if turn_at > deadline:
            until, words = self._refusal
            reason = words if until > deadline else "the service's rate limit allows no call now"
            raise NoTurn(reason, retry_after=max(0.0, turn_at - monotonic()))

    def _delay_calls_until(self, at: float) -> None:
        """Allow no API call before the monotonic time `at`.  An existing longer delay stays."""
        with self._lock:
            self.free_at = max(self.free_at, at)


class BurstRateLimit:
    """Allows a burst of calls, and then one call every `seconds`.  The caller must hold a lock."""

    def __init__(self, seconds: float, at_once: int) -> None:
        self._seconds = seconds
        self._ahead = seconds * (at_once - 1)
        self._used_until = -math.inf

    def seconds_until_allowed(self) -> float:
        """Return the seconds until the next call is allowed."""
        return max(0.0, self._used_until - self._ahead - monotonic())

    def use(self, calls: int = 1) -> None:
        """Count this many calls against the rate limit.  A negative number takes back calls that
        were counted earlier.
        """
        self._used_until = max(self._used_until, monotonic()) + calls * self._seconds


def run_in_background[T](name: str, call: Callable[[], T]) -> Future[T]:
    """Run the call on a new daemon thread, and return a future for its result."""
    answer: Future[T] = Future()

    def run_and_set_result() -> None:
        try:
            answer.set_result(call())
        except BaseException as error:  # noqa: BLE001 - who reads the answer raises it
            answer.set_exception(error)

    threading.Thread(target=run_and_set_result, name=name, daemon=True).start()
    return answer
