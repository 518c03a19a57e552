"""Runs on a machine before each of our programs, and lets a test step that program's clock.

The clock is ahead by the size of the stage's file `night`.  Each process locks a file `clock.*`, and
writes there the last step on which it has acted.  It needs only Python 3.8.
"""

import fcntl
import os
import select
import time
import types

POLL_S = 0.1


def install(stage):
    real_monotonic, real_poll, real_select = time.monotonic, select.poll, select.select
    pid = report = previous = None

    def ahead():
        try:
            return os.path.getsize(f"{stage}/night")
        except FileNotFoundError:  # The test has ended.
            return 0

    def before_wait(seconds):
        """Report the step that the previous wait saw, since its callers have run by now."""
        nonlocal pid, report, previous
        if pid != os.getpid():
            pid, previous = os.getpid(), None
            report = os.open(f"{stage}/clock.{os.urandom(8).hex()}", os.O_WRONLY | os.O_CREAT)
            fcntl.lockf(report, fcntl.LOCK_EX)
        os.pwrite(report, f"{previous!s:<20}".encode(), 0)
        previous = ahead()
        return min(seconds, POLL_S)

    def stepped_poll():
        poller = real_poll()
        return types.SimpleNamespace(
            register=poller.register,
            poll=lambda milliseconds: poller.poll(1000 * before_wait(milliseconds / 1000)),
        )

    time.monotonic, select.poll = lambda: real_monotonic() + ahead(), stepped_poll
    select.select = lambda *args: real_select(*args[:3], before_wait(args[3]))
