"""A driver that fails itself: whoever waits for the cluster gets an answer or an error."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from cluster_reconciler.actors import Cluster, DriverDied, EventKind, RetryPolicy
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.executors.providers.memory import MemoryProvider
from cluster_reconciler.messages import Trigger
from tests.kits.baseline import Baseline
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.usefixtures("quiet_log")

QUICK = RetryPolicy(initial_delay=timedelta(milliseconds=20), jitter=0.0)


class Poison(Trigger, frozen=True):
    """A message that makes the driver's handler raise."""


@pytest.fixture
def poisoned(monkeypatch, error):
    sound = Driver.handle

    def handle(driver, message, now):
        if isinstance(message, Poison):
            raise error
        return sound(driver, message, now)

    monkeypatch.setattr(Driver, "handle", handle)


@pytest.mark.parametrize("error", [RuntimeError("a bug"), KeyError("g-7"), RecursionError()])
@pytest.mark.usefixtures("poisoned")
def test_the_reconcile_loop_survives_an_exception_while_handling_a_message():
    # given a caller that waits for a node whose lease is being made
    provider = MemoryProvider()
    hang = provider.script.create("g-1").hang()
    start = Cluster.start(shape(group(count=2)), providers=[provider], retry=QUICK)
    with start as cluster, ThreadPoolExecutor() as pool:
        waiting = pool.submit(cluster.wait_converged, 30)
        assert hang.wait_until_reached()

        # when a message makes the handler raise
        cluster.internals.assembly.actor.tell(Poison())
        hang.release()

        # then the cluster converges, with its state kept
        assert waiting.result(timeout=DEADLINE_S).counts.ready == 2
        assert [node.attempt for node in cluster.status().nodes] == [1, 2]


@pytest.mark.parametrize("error", [SystemExit("out"), KeyboardInterrupt()])
@pytest.mark.usefixtures("poisoned")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_all_waiting_callers_get_an_error_when_the_reconcile_loop_dies():
    baseline = Baseline()
    # given callers that wait for convergence and for events
    provider = MemoryProvider()
    provider.script.create("g-1").refuse("sold out", times=None)
    once = RetryPolicy(initial_delay=timedelta(minutes=1), jitter=0.0)
    cluster = Cluster.start(shape(group(count=2)), providers=[provider], retry=once)
    with ThreadPoolExecutor() as pool:
        waiting = [pool.submit(cluster.wait_converged) for _ in range(3)]
        reading = pool.submit(list, cluster.events(past=True))
        first = next(e for e in cluster.events(past=True) if e.kind is EventKind.READY)
        next(e for e in cluster.events(past=True) if e.kind is EventKind.RETRY)  # None in flight.

        # when the driver dies
        cluster.internals.assembly.actor.tell(Poison())

        # then the waits end with an error that names possible leftovers, and the events end
        for one in waiting:
            with pytest.raises(DriverDied) as raised:
                one.result(timeout=DEADLINE_S)
            assert [lease.node for lease in raised.value.left] == [first.node]
        assert reading.result(timeout=DEADLINE_S) == list(cluster.events(past=True))
        assert first in reading.result()

    # and later calls raise as well, except for the story
    for ask in (cluster.status, cluster.drain, lambda: cluster.update_desired(shape(generation=2))):
        with pytest.raises(DriverDied):
            ask()
    cluster.close(drain=False)
    assert [line for line in cluster.story("g-0") if line.endswith("     running")]
    assert baseline.new_threads("driver") == []


def test_a_planning_cycle_that_raises_is_retried_at_each_periodic_check_until_the_cluster_converges(
    monkeypatch,
):
    sound, left = Driver._plan_and_apply, iter([True] * 3)

    def plan_and_apply(driver):
        if next(left, False):
            raise RuntimeError("a defect of a cycle")
        sound(driver)

    monkeypatch.setattr(Driver, "_plan_and_apply", plan_and_apply)
    tick = timedelta(milliseconds=50)
    with Cluster.start(shape(), providers=[MemoryProvider()], safety_tick=tick) as cluster:
        status = cluster.wait_converged(timeout=DEADLINE_S)
        assert (status.counts.ready, status.warnings) == (1, ())
