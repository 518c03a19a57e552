"""Limits the wait for a lock that hung background work may hold."""

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager

STEP_S = 0.5

WAIT_MIN_S = 5.0


@contextmanager
def held(lock: "threading.Lock | threading.RLock", seconds: float = 0.0) -> Iterator[None]:
    """Hold the lock.  Raises TimeoutError after `seconds` of waiting, but at least `WAIT_MIN_S`."""
    # Wait in short steps, so that the time in which the process is suspended does not count.
    steps = range(math.ceil(max(seconds, WAIT_MIN_S) / STEP_S))
    if not any(lock.acquire(timeout=STEP_S) for _ in steps):
        raise TimeoutError("it waits for earlier work that is stuck")
    try:
        yield
    finally:
        lock.release()
