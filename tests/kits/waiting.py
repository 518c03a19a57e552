"""Waits for a condition that another thread or process makes true."""

import time
from datetime import timedelta

DEADLINE_S = 100.0
"""How long a test waits for something that must happen.  Only a failing test waits this long.  It
is below pytest's own timeout, so that the failure says what the test was waiting for."""
DEADLINE = timedelta(seconds=DEADLINE_S)

NEVER_S = 3600.0
"""The length of a timer that must not fire during a test."""
NEVER = timedelta(seconds=NEVER_S)


def until(condition, about="the condition", *, takes_s=0):
    """Call `condition` until it returns a true value, and return that value.

    `about` is added to the failure message.  It may be a function, which is called on failure.
    `takes_s` extends the deadline for work that is known to take minutes, such as a wall time.
    """
    began, limit = time.monotonic(), takes_s + DEADLINE_S
    while True:
        # The time is read first, so that the condition is checked once more after a stall.
        waited = time.monotonic() - began
        if found := condition():
            return found
        assert waited < limit, f"not within {limit:g} s: {about() if callable(about) else about}"
        # Many conditions start a program or read all of /proc, so slow ones are checked less often.
        cost = time.monotonic() - began - waited
        time.sleep(min(0.005 + waited / 20, 0.5) + min(3 * cost, 1))
