"""Reads and fires the shutdown timers of boxes.  Set `Rack.pauses_uptime` before they boot."""

from cluster_reconciler.executors.node.keeper.timer import DEADLINE, ORDERS
from tests.kits.waiting import until


def seconds_left(box):
    """Return the seconds until the box's deadline, or None if no timer runs."""
    orders = box.read(ORDERS).split()
    return int(orders[0]) - box.paused_uptime if orders else None


def await_timer_check(*boxes):
    """Wait until each box is off, or its timer has compared the current uptime with its deadline."""
    # Each check writes a later date.  The first new date may come from a check that began earlier.
    seen = {box: set() for box in boxes}

    def have_checked():
        for box in boxes:
            seen[box].add(box.read(DEADLINE))
        return all(len(seen[box]) > 2 or not box.is_on for box in boxes)

    until(have_checked, "the timers check their deadlines")


def expire_timers(boxes, condition, *, within, clock=None):
    """Advance the boxes past their deadlines, at most `within` seconds away, until `condition()`.

    Each box first rests just before its deadline, so a timer that is still renewed does not fire.
    Pass a `CloudClock` with a single box to advance the reconciler and the ledger too.
    """

    def step():
        resting = []
        for box in boxes:
            if (left := seconds_left(box)) is not None:
                assert left <= within
                (clock or box).advance(max(left - 1, 1))
                if left > 1:
                    resting.append(box)
        await_timer_check(*resting)

    until(lambda: condition() or step(), "the shutdown timers fire")
