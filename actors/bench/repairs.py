"""Measure a thousand repairs a second on a ready cluster, with the same threads as in production.

In one repair, a node is reported lost and its lease is destroyed.  After a backoff of a millisecond
a new attempt gets a lease, starts, joins the cluster, is handed over and becomes ready.  The
driver's thread also creates the replies, so the driver's CPU time includes that work.
"""

from collections.abc import Iterator, Sequence
from datetime import timedelta
from itertools import count, cycle
from math import gcd
from time import perf_counter, perf_counter_ns, process_time, sleep
from typing import TypeVar

from msgspec import Struct

from cluster_reconciler.actors.bench.executors import TimedReplies
from cluster_reconciler.actors.bench.loop import Ready
from cluster_reconciler.actors.bench.production import Production, threaded
from cluster_reconciler.actors.bench.stopwatch import percentile
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages import LogicalNodeId, SafetyTick

T = TypeVar("T")

RATE = 1_000
"""The requested number of repairs a second."""
_SHORT = timedelta(milliseconds=1)
POLICY = RetryPolicy(initial_delay=_SHORT, max_delay=_SHORT, least_delay=_SHORT, jitter=0.0, seed=1)


class RepairCost(Struct, frozen=True):
    """CPU time, messages and delays of the repairs."""

    rate: float
    """The measured number of repairs a second, until the cluster was ready again."""
    driver_share: float
    """CPU time of the driver's thread, as a fraction of one core."""
    process_share: float
    """CPU time of all threads, as a fraction of one core."""
    messages: float
    """Number of messages that the driver receives for each repair."""
    median: float
    """Median wall time in microseconds from reporting a loss to requesting the destroy."""
    slowest_percent: float
    """The 99th percentile of the same time."""


def repair_cost(ready: Ready, *, rate: int = RATE, seconds: float) -> RepairCost:
    """Repair `rate` nodes a second for `seconds` seconds, and return the cost."""
    production = threaded(ready.desired.shape, policy=POLICY, ready=ready)
    executors = TimedReplies(production.actor.tell)
    production.connect(executors)
    production.actor.start_contained()
    production.actor.tell(SafetyTick())
    order = cycle(far_apart(sorted(ready.state.nodes)))
    # The first repair is not measured: it takes the first reading of the driver's CPU time.
    _lose(production, executors, next(order))
    production.wait_converged(lambda: executors.handed_over == 1)
    executors.waited.clear()

    total = int(rate * seconds)
    cpu, process = executors.driver_seconds, process_time()
    sequence, begun = production.system.next_sequence(), perf_counter()
    for number in range(total):
        wait = begun + number / rate - perf_counter()
        if wait > 0:
            sleep(wait)
        _lose(production, executors, next(order))
    production.wait_converged(lambda: executors.handed_over == 1 + total)
    wall = perf_counter() - begun
    cpu, process = executors.driver_seconds - cpu, process_time() - process
    messages = production.system.next_sequence() - sequence - 1
    production.close()
    waited = [nanoseconds / 1000 for nanoseconds in executors.waited]
    return RepairCost(
        rate=total / wall,
        driver_share=cpu / wall,
        process_share=process / wall,
        messages=messages / total,
        median=percentile(waited, 50),
        slowest_percent=percentile(waited, 99),
    )


def far_apart(names: Sequence[T]) -> Iterator[T]:
    """Return each name once, each far from the previous one."""
    golden = round(len(names) * 0.618)
    # A step that shares a divisor with the length would skip some names.
    step = next(step for step in count(max(1, golden)) if gcd(step, len(names)) == 1)
    return (names[number * step % len(names)] for number in range(len(names)))


def _lose(production: Production, executors: TimedReplies, node: LogicalNodeId) -> None:
    """Report the node lost, once its previous repair is complete."""
    production.wait_ready(node, lambda: node not in executors.lost_at)
    executors.lost_at[node] = perf_counter_ns()
    production.lose(node)
