"""Calls a function for each signal.  For `up`, signals that come together count as one."""

import atexit
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

SAME_S = 0.25
"""The time window, in seconds, within which several signals count as one.  It is needed because
`timeout` and service managers signal both a process and its group.
"""

HANDLED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextmanager
def on_signals(came: Callable[[signal.Signals, int], object]) -> Iterator[None]:
    """Call `came(signal, count)` on each SIGINT, SIGTERM or SIGHUP during the block.

    Use it on the main thread only.  The callback interrupts that thread, so it must not take any
    lock that the thread might hold.
    """
    count, last = 0, -SAME_S

    def handle(number: int, _: FrameType | None) -> None:
        nonlocal count, last
        now = time.monotonic()
        if now - last >= SAME_S:
            count, last = count + 1, now
            came(signal.Signals(number), count)

    before = {
        number: signal.signal(number, handle)
        for number in HANDLED
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN  # nohup
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
            # While Python ends, a late signal must not replace the exit code.
            atexit.register(signal.signal, number, signal.SIG_IGN)


@contextmanager
def handling(number: int, handle: Callable[[int], object]) -> Iterator[None]:
    """Install a signal handler during the block, unless the signal is ignored, as under nohup."""
    if (before := signal.getsignal(number)) == signal.SIG_IGN:
        yield
        return
    signal.signal(number, lambda *_: handle(number))
    try:
        yield
    finally:
        signal.signal(number, before)
