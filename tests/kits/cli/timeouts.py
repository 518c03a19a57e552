"""Lets a timeout of the command line pass only after the work that must precede it."""

from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

from tests.kits.clocks import SteppedClock
from tests.kits.waiting import NEVER_S, until


@contextmanager
def timing_out(module, after=lambda: True):
    """Make a polling loop of `module` sleep until `after()` is true, and wake `NEVER_S` later."""
    clock = SteppedClock()

    def sleep(seconds):
        until(after, "the work before the timeout")
        clock.advance(NEVER_S + seconds)

    with patch.object(module, "time", SimpleNamespace(monotonic=clock.monotonic, sleep=sleep)):
        yield


def command_line_after(code):
    """Return the arguments with which Python runs `code`, and then the command line."""
    return "-c", f"{code}\nimport runpy; runpy.run_module('cluster_reconciler', None, '__main__')"
