"""A limit on the work for a plain node, counted in function calls so that no clock matters."""

import sys
from collections import Counter

import pytest

from cluster_reconciler.messages import Trigger
from tests.kits.driver.loop import DriverLoop
from tests.kits.driver.replies import shape_of
from tests.kits.stopwatch import gc_disabled

NODES = 200


class CountingLoop(DriverLoop):
    """Counts the calls of Python and built-in functions in the part that the benchmark times."""

    def __init__(self):
        super().__init__(shape_of(NODES, in_flight=NODES))
        self.calls = Counter()

    def run_until_idle(self):
        profiler = sys.getprofile()
        sys.setprofile(self._count)
        try:
            super().run_until_idle()
        finally:
            sys.setprofile(profiler)

    def _count(self, frame, event, builtin):
        if event == "call":
            self.calls[frame.f_code.co_qualname] += 1
        elif event == "c_call":
            self.calls[builtin.__qualname__] += 1


@pytest.mark.parametrize(
    ("converge", "limit"),
    [(DriverLoop.converge_in_batches, 380), (DriverLoop.converge_reply_by_reply, 700)],
)
def test_starting_a_plain_node_takes_a_limited_number_of_function_calls(converge, limit):
    """If a new feature fails this test, skip its work for the nodes that do not use it."""
    loop = CountingLoop()

    with gc_disabled():
        converge(loop, Trigger())

    table = "\n".join(f"{n / NODES:5.1f} {name}" for name, n in loop.calls.most_common(80))
    assert loop.calls.total() / NODES <= limit, f"calls for each node:\n{table}"
