"""Counts the calls to providers, with their errors and durations.

They are always counted, so that metrics which are turned on after the start miss nothing.
"""

import threading
from bisect import bisect_left
from collections.abc import Callable
from time import monotonic

from msgspec import Struct, field
from msgspec.structs import replace

OPERATIONS = (
    "prepare_lease",
    "create_lease",
    "find_lease",
    "lookup_endpoint",
    "start_bootstrap",
    "find_bootstrap",
    "accept_convergence",
    "cancel_bootstrap",
    "stop_command",
    "fetch_outputs",
    "destroy_lease",
    "list_leases",
)
"""The names of the provider methods whose calls are counted and timed for the metrics."""

BOUNDS_S = (0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 30.0, 120.0, 600.0)
"""The upper bounds, in seconds, of the histogram buckets for the duration of provider calls."""


class CallStatistics(Struct, gc=False):
    """The statistics of the calls to one method of one provider."""

    running: int = 0
    errors: int = 0
    seconds: float = 0.0
    ended: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS_S) + 1))
    """A histogram of the durations of finished calls: one count for each bound in `BOUNDS_S`, and a
    last one for slower calls.
    """


class CallCounts:
    """Counts and times the calls to one provider.  It is thread-safe."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._calls = {operation: CallStatistics() for operation in OPERATIONS}
        self.was_called = False

    def call_and_count[T](self, operation: str, call: Callable[[], T]) -> T:
        """Make the call and record its duration.  Any exception counts as an error."""
        calls, began, has_failed = self._calls[operation], self._clock(), True
        with self._lock:
            calls.running += 1
            self.was_called = True
        try:
            answer = call()
            has_failed = False
            return answer
        finally:
            seconds = self._clock() - began
            bucket = bisect_left(BOUNDS_S, seconds)
            with self._lock:
                calls.running -= 1
                calls.errors += has_failed
                calls.seconds += seconds
                calls.ended[bucket] += 1

    def read(self) -> dict[str, CallStatistics]:
        """Return a copy of the statistics, by the name of the provider's method."""
        with self._lock:
            return {
                name: replace(calls, ended=[*calls.ended]) for name, calls in self._calls.items()
            }
