"""Makes one function hang or raise, and waits for the warning that follows."""

import threading
from contextlib import contextmanager
from unittest.mock import patch

from cluster_reconciler.executors.support.background import LIMIT_S
from cluster_reconciler.executors.support.watchdog import TICK_S, WATCHDOG
from tests.kits.waiting import NEVER_S, until

SAID = {"hangs": "has been stuck", "raises": "ZeroDivisionError", "no thread": "a new thread"}
"""What a warning says about each kind of fault."""


@contextmanager
def broken(owner, name, fault, thread=""):
    """Let the function hang or raise within the block, on the threads named `thread…`.

    Yield an event that is set when a call has met the fault.
    """
    real, met, repaired = getattr(owner, name), threading.Event(), threading.Event()

    def call(*arguments, **options):
        if threading.current_thread().name.startswith(thread) and not repaired.is_set():
            met.set()
            if fault == "raises":
                raise ZeroDivisionError("injected")
            repaired.wait(NEVER_S)
        return real(*arguments, **options)

    with patch.object(owner, name, call):
        try:
            yield met
        finally:
            repaired.set()


def await_warning(warnings, *parts):
    """Step the process's watchdog until `warnings()` has a text with all parts, and return it."""

    def find():
        if SAID["hangs"] in parts:
            for _ in range(round(LIMIT_S / TICK_S)):
                WATCHDOG.tick()
        return next((text for text in warnings() if all(part in text for part in parts)), None)

    return until(find, warnings)
