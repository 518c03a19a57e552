"""Lets provider calls in tests take simulated time.

Such a call must not block the thread that moves the clock, so each call has a thread of its own.
Only one of all these threads runs at a time, which keeps the order the same in every run.
"""

import threading
import weakref
from collections.abc import Callable
from datetime import datetime, timedelta

from cluster_reconciler.decider import later

HAND_OVER_LIMIT = 60.0
"""The seconds of real time that a test waits for a simulated provider call to finish or pause,
before it fails the call as hung.
"""


class _Worker:
    """A thread that runs simulated provider calls, but only while the test hands control to it."""

    def __init__(self) -> None:
        self.number = 0
        """The sequence number of the simulated call that this thread runs.  Calls that are due at
        the same time resume in this order.
        """
        self.work: Callable[[], object] | None = None
        """The function to run next, or None to end the thread."""
        self.until: datetime | None = None
        self.error: BaseException | None = None
        self.ended = False
        self.go = threading.Lock()
        """The lock that the test releases to let this worker run.  The worker releases the `back`
        lock to return control.
        """
        self.back = threading.Lock()
        self.go.acquire()
        self.back.acquire()
        threading.Thread(target=self.loop, name="paused-calls", daemon=True).start()

    def loop(self) -> None:
        """Call `self.work` each time the test wakes this thread, until `self.work` is None."""
        _current.worker = self
        while True:
            self.go.acquire()
            if self.work is None:
                return
            try:
                self.work()
            except BaseException as error:  # noqa: BLE001 - raised again in `_step`
                self.error = error
            self.ended = True
            self.back.release()


_current = threading.local()
"""Holds each thread's own `_Worker` object, so that `pause` knows which simulated call to suspend.
"""


def _stop_workers(idle: list[_Worker]) -> None:
    while idle:
        worker = idle.pop()
        worker.work = None
        worker.go.release()


class PausableCallRunner:
    """Runs functions on worker threads, so that they can sleep in a test's simulated time.

    A function sleeps by calling `pause`.  All other methods are for the test's own thread.
    """

    def __init__(self, now: Callable[[], datetime]) -> None:
        self._now = now
        self._workers: dict[int, _Worker] = {}
        """The paused workers, in the order in which they paused."""
        self._idle: list[_Worker] = []
        self._begun = 0
        weakref.finalize(self, _stop_workers, self._idle)

    def run(self, work: Callable[[], object]) -> None:
        """Run `work` in a worker thread until it returns or calls `pause`.  Re-raise its errors."""
        self._begun += 1
        worker = self._idle.pop() if self._idle else _Worker()
        worker.number, worker.work = self._begun, work
        self._run_until_pause(worker)

    def pause(self, seconds: float) -> None:
        """Block the calling worker thread for `seconds` of simulated time.

        The rest of the simulation continues meanwhile.
        """
        worker: _Worker = _current.worker
        worker.until = later(self._now(), timedelta(seconds=seconds))
        self._workers[worker.number] = worker
        worker.back.release()
        worker.go.acquire()

    @property
    def due_at(self) -> datetime | None:
        """Return the simulated time at which the next paused call resumes, or None if there is
        none.
        """
        return min((s.until for s in self._workers.values() if s.until is not None), default=None)

    def resume_due(self) -> bool:
        """Wake the functions whose `pause` is over, earliest first.  Return whether any woke."""
        now = self._now()
        due = [s for s in self._workers.values() if s.until is not None and s.until <= now]
        for worker in sorted(due, key=lambda s: (s.until, s.number)):
            self._resume(worker)
        return bool(due)

    def finish_all(self) -> None:
        """Wake every function that is sleeping in `pause`, let it finish, and end the threads."""
        while self._workers:
            self._resume(next(iter(self._workers.values())))
        _stop_workers(self._idle)

    def _resume(self, worker: _Worker) -> None:
        """Wake a thread that sleeps in `pause`, and wait until its work ends or pauses again."""
        del self._workers[worker.number]
        worker.until = None
        self._run_until_pause(worker)

    def _run_until_pause(self, worker: _Worker) -> None:
        """Let the worker run until its work ends or pauses."""
        worker.go.release()
        if not worker.back.acquire(timeout=HAND_OVER_LIMIT):
            raise AssertionError(
                f"a provider call in the simulated cluster timed out after {HAND_OVER_LIMIT} s of "
                "real time; check whether it blocks on something other than the simulated clock"
            )
        if not worker.ended:
            return
        error, worker.error, worker.ended, worker.work = worker.error, None, False, None
        self._idle.append(worker)
        if error is not None:
            raise error
