"""The work for one more row of an open matrix, counted in function calls on all threads."""

import threading
from collections import Counter

import pytest

from cluster_reconciler.actors.runs.manager import control_handler
from tests.kits.control.open_run import run_after

pytestmark = pytest.mark.process


def calls_for_a_row(count):
    """Return the calls for the cheapest of several rows, so that periodic work does not count."""
    samples, current, profiler = [], None, threading.getprofile()

    def note(frame, event, _):
        if (calls := current) is not None and event in {"call", "c_call"}:
            calls[frame.f_code.co_qualname] += 1

    threading.setprofile(note)
    try:
        with run_after(count) as one_more:
            for number in range(5):
                samples.append(current := Counter())
                one_more(number)
            current = None
    finally:
        threading.setprofile(profiler)
    return min(samples, key=Counter.total)


def test_the_work_for_one_more_row_does_not_grow_with_the_finished_rows(user, monkeypatch):
    monkeypatch.setattr(control_handler, "TICK_S", 3600)  # It saves the status by the clock.

    few, many = calls_for_a_row(100), calls_for_a_row(1500)

    assert many.total() <= 2 * few.total()
    assert max((many - few).values(), default=0) < 1000, (many - few).most_common(5)
