"""A clock that a test steps, for code that runs on real threads.

Set the timer under test to `NEVER`, and fire it with `advance`.  Short polling intervals keep
working in between, because the clock also follows real time unless the test calls `pause`.
"""

import threading
import time
from datetime import timedelta

from cluster_reconciler.actors.runtime import assembly
from cluster_reconciler.actors.system import timers
from cluster_reconciler.actors.system.clock import SystemClock
from tests.kits.waiting import until

POLL_S = 0.01
"""A waiting thread notices a step of the clock within this real time."""


class SteppedClock:
    def __init__(self):
        self._lock = threading.Lock()
        self._offset, self._paused_at = 0.0, None

    def monotonic(self):
        with self._lock:
            return (self._paused_at or time.monotonic()) + self._offset

    def advance(self, seconds):
        with self._lock:
            self._offset += seconds

    def advance_until(self, condition, step):
        """Advance by `step` seconds at a time until the condition holds, and return its value.

        Use this where the test cannot see when another thread sets the timer.
        """
        return until(lambda: condition() or self.advance(step))

    def pause(self):
        """Stop following real time, so that only `advance` moves the clock."""
        with self._lock:
            self._paused_at = time.monotonic()

    def resume(self):
        with self._lock:
            self._offset -= time.monotonic() - self._paused_at
            self._paused_at = None

    def for_actors(self):
        """Return a view of this clock that tells the time as a datetime."""
        return SystemClock(monotonic=self.monotonic)

    def drive_clusters(self, monkeypatch):
        """Make the clusters that start from now on use this clock for their timeouts."""
        monkeypatch.setattr(assembly, "SystemClock", self.for_actors)
        for name in "FIRST_WAIT", "LONGEST_WAIT":
            monkeypatch.setattr(timers, name, timedelta(seconds=POLL_S))
