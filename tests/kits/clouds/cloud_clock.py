"""One stepped clock for reconcilers, the shutdown timers of their machines, and a cloud's ledger."""

import sys
import time
from types import SimpleNamespace

from tests.kits.cli.reconciler_clock import ReconcilerClock
from tests.kits.clouds.rack import FIRST_UPTIME
from tests.kits.clouds.shutdown_timers import seconds_left
from tests.kits.forks.client import FORKABLE
from tests.kits.waiting import until

CENT_S = 100
"""The seconds in which a machine costs a cent.  The real time of a test adds at most 3 cents."""
PRICE = 36 / CENT_S
STEP_S = 250
"""A step that is shorter than the five minutes by which a shutdown timer is renewed."""
PATIENT = "retry = { operation_timeout = '24h', join_timeout = '24h' }"
"""Timeouts that the steps of a running reconciler's clock do not reach."""

_DATE = f"""#!/bin/sh
IFS=. read -r uptime rest </proc/uptime
exec /bin/date -d "$((uptime - {FIRST_UPTIME})) seconds" "$@"
"""


class CloudClock(ReconcilerClock):
    """Create it before the stand-in `fake` has rented out a machine."""

    def __init__(self, folder, fake, monkeypatch):
        super().__init__(folder)
        (folder / FORKABLE).touch()
        self._rack = fake.rack
        self._rack.pauses_uptime = True
        self._rack.programs["date"] = _DATE
        stepped = SimpleNamespace(**vars(time) | {"time": self.time})
        monkeypatch.setattr(sys.modules[type(fake).__module__], "time", stepped)

    def advance(self, seconds, *, machines=True):
        # The machines go first, or a renewal in between would count the step twice.
        for box in self._rack.boxes if machines else ():
            box.advance(seconds)
        super().advance(seconds)

    def advance_with_renewals(self, box, seconds):
        """Advance in steps, and wait before each until the box's shutdown timer outlasts it."""
        for done in range(0, seconds, STEP_S):
            step = min(STEP_S, seconds - done)
            until(lambda step=step: (seconds_left(box) or 0) > step, "the timer is renewed")
            self.advance(step)
