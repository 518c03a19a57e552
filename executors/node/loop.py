"""The keeper's event loop, which waits for descriptors, signals and monotonic deadlines."""

from __future__ import annotations

import os
import select
import signal
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

FOREVER = 999_999_999
"""A number of seconds that means "no limit".  It is finite so that shell scripts and earlier
releases can parse it.
"""
NEVER = float("inf")
WAIT_MAX_S = 3600.0
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_MOMENTS = 4
"""The number of time slots in a heartbeat interval.  Each node on a machine sends in one of them.

Sending together keeps the code in the CPU caches, and wakes the reader once for many nodes.  With a
single slot, hundreds of processes would wait for a core at once, and the load average would leap.
"""
_POLLIN: int = getattr(select, "POLLIN", 1)
"""`select.POLLIN`, with a fallback for reconcilers on macOS builds that have no `poll`."""


class PeriodicHeartbeat:
    """A heartbeat message that is written to a connection at a fixed interval, to show the other
    end that this process is alive.
    """

    __slots__ = ("at", "data", "descriptor", "send", "step")

    def __init__(
        self, descriptor: int, data: bytes, seconds: float, send: Callable[[bytes], None]
    ) -> None:
        """Define a heartbeat that writes `data` to `descriptor` every `seconds`.

        Bytes that cannot be written without blocking are passed to the callback `send`.
        """
        self.descriptor, self.data, self.send = descriptor, data, send
        self.step, self.at = seconds / _MOMENTS, 0.0


class Loop:
    """The event loop of the helper processes on a node's machine.  It runs callbacks for file
    descriptors and timers, and sends heartbeats while it waits.
    """

    def __init__(self) -> None:
        self.ticks: list[Callable[[float], float]] = []
        """The timer callbacks, which run each time before the event loop waits.  Each gets the
        current time, and returns the most seconds that the loop may wait.

        They run newest first, so that older, long-lived callbacks see the changes made by newer
        ones.
        """
        self.beats: list[Callable[[], PeriodicHeartbeat | None]] = []
        """Callbacks that return a heartbeat to send during the next wait, or None if their
        connection still has unsent data.
        """
        self.stop_signal: int | None = None
        """The signal by which somebody has asked this process to end."""
        self.has_child_news = True
        """Whether a child may have ended.  SIGCHLD sets this, and whoever reaps may clear it."""
        self._watched: dict[tuple[int, int], Callable[[], object]] = {}
        self.own_descriptors = woken, wake = os.pipe()
        """The ends of the pipe through which a signal ends a wait."""
        os.set_blocking(wake, False)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        self.watch(woken, lambda: os.read(woken, 4096))
        for number in (signal.SIGCHLD, *STOP_SIGNALS):
            signal.signal(number, self._record_signal)
        # Unblock any signals that were blocked in the parent process.
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    def _record_signal(self, number: int, _frame: object) -> None:
        """Handle a signal by noting, for later, that a child process needs checking (SIGCHLD) or
        that this process must stop.
        """
        if number == signal.SIGCHLD:
            self.has_child_news = True
        else:
            self.stop_signal = number

    def watch(self, descriptor: int, call: Callable[[], object], events: int = _POLLIN) -> None:
        """Run `call` whenever the descriptor is ready, until `forget` is called."""
        self._watched[descriptor, events] = call

    def watch_once(self, descriptor: int, call: Callable[[], object]) -> None:
        """Run `call` the first time that the descriptor is readable."""

        def forget_and_call() -> None:
            """Stop watching the descriptor, and then run the callback."""
            self.forget(descriptor)
            call()

        self.watch(descriptor, forget_and_call)

    def forget(self, descriptor: int, events: int = _POLLIN) -> None:
        """Stop watching the descriptor.  Do this before closing it."""
        self._watched.pop((descriptor, events), None)

    def clear_callbacks(self) -> None:
        """Drop all callbacks, so that the loop can serve another node."""
        self.ticks.clear()
        self.beats.clear()
        woken = self.own_descriptors[0], _POLLIN
        self._watched = {woken: self._watched[woken]}

    def run_until(self, holds: Callable[[], object], seconds: float = NEVER) -> bool:
        """Run the loop until `holds()` is true.  Return False if `seconds` pass first."""
        deadline = time.monotonic() + seconds
        while True:
            now = time.monotonic()
            waits = [tick(now) for tick in self.ticks[::-1]]
            if holds():
                return True
            if now >= deadline:
                return False
            self._wait_and_run_callbacks(min(deadline, now + min([WAIT_MAX_S, *waits])))

    def _wait_and_run_callbacks(self, deadline: float) -> None:
        watched, poll = dict(self._watched), select.poll()
        wanted: dict[int, int] = {}
        for descriptor, events in watched:
            wanted[descriptor] = wanted.get(descriptor, 0) | events
            poll.register(descriptor, wanted[descriptor])
        ready = dict(self._poll(poll, deadline))
        for (descriptor, events), call in watched.items():
            happened = ready.get(descriptor, 0) & (events | select.POLLHUP | select.POLLERR)
            # Run the callback only if it is still registered.  An earlier callback in this round
            # may have closed the descriptor, and its number may have been reused.
            if happened and self._watched.get((descriptor, events)) is call:
                call()

    def _poll(self, poll: select.poll, deadline: float) -> list[tuple[int, int]]:
        """Wait for events until the deadline, and send heartbeats meanwhile.

        This avoids helper functions on purpose: it is all that runs for an idle node, and each
        extra call would cost CPU cache misses.
        """
        beats = [beat for offer in self.beats if (beat := offer()) is not None]
        monotonic, write, wait = time.monotonic, os.write, poll.poll
        now = monotonic()
        while True:
            until = deadline
            for beat in beats:
                if now >= beat.at:
                    # The next heartbeat is due in one interval, which is `_MOMENTS` steps.  Round
                    # down to a whole step, so that a machine's nodes send together and use less
                    # CPU.
                    beat.at = (now // beat.step + _MOMENTS) * beat.step
                    try:
                        rest = beat.data[write(beat.descriptor, beat.data) :]
                    except OSError:
                        rest = beat.data
                    if rest:
                        beat.send(rest)
                        return []
                until = beat.at if beat.at < until else until  # noqa: FURB136 - `min` is a call
            ready = wait((until - now) * 1000 if until > now else 0)
            now = monotonic()
            if ready or now >= deadline:
                return ready
