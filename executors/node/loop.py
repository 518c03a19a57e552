"""The keeper's only way to wait: for descriptors, signals and times of the monotonic clock."""

from __future__ import annotations

import os
import select
import signal
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable

FOREVER = 999_999_999
"""`NEVER` as a number of seconds, for a reader that may be a shell or an earlier release."""
NEVER = float("inf")
WAIT_MAX_S = 3600.0
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_MOMENTS = 4
"""All keepers of a machine beat at the same so many moments of an interval.  Their code is then in
the processor's caches, and their reader wakes once for many.  With a single moment, hundreds would
wait for a core at once, and the load average would leap."""
_POLLIN: int = getattr(select, "POLLIN", 1)
"""The reconciler imports this module too, and some builds for macOS have no poll."""


class Beat:
    """A heartbeat: bytes that are written again and again."""

    __slots__ = ("at", "data", "descriptor", "send", "step")

    def __init__(
        self, descriptor: int, data: bytes, seconds: float, send: Callable[[bytes], None]
    ) -> None:
        """`send` gets what the descriptor does not take at once."""
        self.descriptor, self.data, self.send = descriptor, data, send
        self.step, self.at = seconds / _MOMENTS, 0.0


class Loop:
    """Calls the keeper's parts while the keeper waits for something."""

    def __init__(self) -> None:
        self.ticks: list[Callable[[float], float]] = []
        """Each is called with the time before every wait, and returns how long that may last.  The
        newest comes first, so that the lasting parts see what the others have done."""
        self.beats: list[Callable[[], Beat | None]] = []
        """Each is asked before every wait.  None: other bytes are not yet sent."""
        self.stop_signal: int | None = None
        """The signal by which somebody has asked this process to end."""
        self._watched: dict[tuple[int, int], Callable[[], object]] = {}
        woken, wake = os.pipe()
        os.set_blocking(wake, False)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        self.watch(woken, lambda: os.read(woken, 4096))
        for number in (signal.SIGCHLD, *STOP_SIGNALS):
            signal.signal(number, self._note)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())  # Blocked signals are inherited.

    def _note(self, number: int, _frame: object) -> None:
        if number != signal.SIGCHLD:
            self.stop_signal = number

    def watch(self, descriptor: int, call: Callable[[], object], events: int = _POLLIN) -> None:
        """Call whenever the descriptor is ready, until `forget`."""
        self._watched[descriptor, events] = call

    def once(self, descriptor: int, call: Callable[[], object]) -> None:
        """Call when the descriptor is readable for the first time."""

        def forget_and_call() -> None:
            self.forget(descriptor)
            call()

        self.watch(descriptor, forget_and_call)

    def forget(self, descriptor: int, events: int = _POLLIN) -> None:
        """Stop watching.  Do this before the descriptor is closed."""
        self._watched.pop((descriptor, events), None)

    def run_until(self, holds: Callable[[], object], seconds: float = NEVER) -> bool:
        """Run until `holds()`; False: the time is over."""
        deadline = time.monotonic() + seconds
        while True:
            now = time.monotonic()
            waits = [tick(now) for tick in self.ticks[::-1]]
            if holds():
                return True
            if now >= deadline:
                return False
            self._wait(min(deadline, now + min([WAIT_MAX_S, *waits])))

    def _wait(self, deadline: float) -> None:
        watched, poll = dict(self._watched), select.poll()
        wanted: dict[int, int] = {}
        for descriptor, events in watched:
            wanted[descriptor] = wanted.get(descriptor, 0) | events
            poll.register(descriptor, wanted[descriptor])
        ready = dict(self._poll(poll, deadline))
        for (descriptor, events), call in watched.items():
            happened = ready.get(descriptor, 0) & (events | select.POLLHUP | select.POLLERR)
            # An earlier call may have closed it, and its number may be another file's by now.
            if happened and self._watched.get((descriptor, events)) is call:
                call()

    def _poll(self, poll: select.poll, deadline: float) -> list[tuple[int, int]]:
        """Send heartbeats meanwhile.  They are all that an idle keeper does, and each further
        function that it called for them would cost it misses of the processor's caches."""
        beats = [beat for offer in self.beats if (beat := offer()) is not None]
        monotonic, write, wait = time.monotonic, os.write, poll.poll
        now = monotonic()
        while True:
            until = deadline
            for beat in beats:
                if now >= beat.at:
                    # At most one interval from now.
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
