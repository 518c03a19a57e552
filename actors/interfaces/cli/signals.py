"""Calls a function for each signal.  For `up`, signals that come together count as one."""

import atexit
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

DEBOUNCE_S = 0.25
"""The time window, in seconds, within which several signals count as one.  It is needed because
`timeout` and service managers signal both a process and its group.
"""

HANDLED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextmanager
def on_signals(
    came: Callable[[signal.Signals, int], object], survives_hangup: Callable[[], bool] = bool
) -> Iterator[None]:
    """Call `came(signal, count)` on each SIGINT, SIGTERM or SIGHUP during the block.

    A SIGHUP is neither counted nor passed on if `survives_hangup()` returns True.

    Use it on the main thread only.  The callback interrupts that thread, so it must not take any
    lock that the thread might hold.
    """
    count, last = 0, -DEBOUNCE_S

    def debounce_signal(number: int, _: FrameType | None) -> None:
        """Count and pass on a signal, unless the last one passed on is under `DEBOUNCE_S` old."""
        nonlocal count, last
        if number == signal.SIGHUP and survives_hangup():
            return
        now = time.monotonic()
        if now - last >= DEBOUNCE_S:
            count, last = count + 1, now
            came(signal.Signals(number), count)

    before = {
        number: signal.signal(number, debounce_signal)
        for number in HANDLED
        # Keep ignoring SIGHUP under nohup.
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
            # Ignore this signal once Python begins to exit.  Otherwise a late signal could kill the
            # process, and the real exit code would be lost.
            atexit.register(signal.signal, number, signal.SIG_IGN)


@contextmanager
def temporary_signal_handler(number: int, handle: Callable[[int], object]) -> Iterator[None]:
    """Install a signal handler during the block, unless the signal is ignored, as under nohup."""
    if (before := signal.getsignal(number)) == signal.SIG_IGN:
        yield
        return
    signal.signal(number, lambda *_: handle(number))
    try:
        yield
    finally:
        signal.signal(number, before)
