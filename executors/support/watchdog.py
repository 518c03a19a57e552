"""The thread that notices when background work is overdue.

It counts its own ticks and reads no clock.  So the time in which the process is suspended, or gets
no CPU, makes no work late.

The process has one watchdog, which runs while there is anything to watch.  It therefore already
exists when the system begins to refuse threads, and can start the refused work later.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress

from cluster_reconciler.executors.support.log import logger

TICK_S = 0.5

Check = Callable[[], None]


class Watchdog:
    """Calls each registered check every `TICK_S` seconds.  It is thread-safe."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the checks and the thread, as a forked child process must."""
        self._checks: set[Check] = set()
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._thread: threading.Thread | None = None

    def add(self, check: Check) -> None:
        """Call `check` at every tick.  It must not block."""
        with self._lock:
            self._checks.add(check)
            if self._thread is None:
                self._start_thread()

    def discard(self, check: Check) -> None:
        """Stop calling `check`.  A tick that has begun may still call it."""
        with self._lock:
            self._checks.discard(check)

    def end_if_idle(self) -> None:
        """End the thread now if it has nothing to watch, and not only at its next tick."""
        with self._lock:
            thread = self._thread
            if self._checks or thread is None:
                return
            self._thread = None
            self._changed.notify_all()
        thread.join(TICK_S)

    def tick(self) -> None:
        """Call each check once."""
        for check in self._checks.copy():
            try:
                check()
            except Exception as error:  # noqa: BLE001 - the other work must still be watched
                logger.error("internal error while checking background work: {!r}", error)

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._run, name="watchdog", daemon=True)
        # If the thread cannot start, the next `add` tries again.
        with suppress(RuntimeError):
            thread.start()
            self._thread = thread

    def _run(self) -> None:
        thread = threading.current_thread()
        while True:
            with self._lock:
                if self._changed.wait_for(lambda: self._thread is not thread, TICK_S):
                    return
                if not self._checks:
                    self._thread = None
                    return
            self.tick()


WATCHDOG = Watchdog()
os.register_at_fork(after_in_child=WATCHDOG.reset)
