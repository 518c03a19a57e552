"""Measure repairs on a ready cluster, through the same actor and host as in production.

In one repair, a node is reported lost and its lease is destroyed.  After a backoff a new attempt
gets a lease, starts, joins the cluster, is handed over and becomes ready.  `repair_cost` uses the
same threads as production, and creates the replies on the driver's thread.  The other measurements
use one thread.
"""

import cProfile
import pstats
from collections.abc import Iterator, Sequence
from datetime import timedelta
from itertools import count, cycle
from math import gcd
from pathlib import Path
from time import perf_counter, perf_counter_ns, process_time, sleep, thread_time, thread_time_ns
from typing import TypeVar

from cluster_reconciler.actors.bench.loop import ReadyCluster
from cluster_reconciler.actors.bench.production import RESTED, Production
from cluster_reconciler.actors.bench.report import ProfileLine
from cluster_reconciler.actors.bench.stopwatch import percentile, quiet, spread, took
from cluster_reconciler.actors.system.timers import ThreadTimers
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages import (
    BootstrapConvergenceObserved,
    DestroyLease,
    LogicalNodeId,
    PlannedEffect,
    SafetyTick,
)

T = TypeVar("T")

LINES = 25
PACKAGE = Path(__file__).parents[2]
RATE = 1_000
"""How many node failures per second the repair benchmark simulates."""
_SHORT = timedelta(milliseconds=1)
POLICY = RetryPolicy(initial_delay=_SHORT, max_delay=_SHORT, least_delay=_SHORT, jitter=0.0, seed=1)


class _Losses:
    """Simulates node failures, and measures how soon the driver asks to destroy each failed node's
    machine.
    """

    def __init__(self, production: Production) -> None:
        self._production = production
        self.lost_at: dict[LogicalNodeId, int] = {}
        """The time, in nanoseconds, at which each node was reported lost.  An entry is removed when
        the driver asks to destroy that node's machine.
        """
        self.waited: list[int] = []
        """For each lost node, the nanoseconds until the driver asked to destroy its machine."""
        self.handed_over = 0
        """The number of replacement nodes that have completed their startup."""
        self.driver_seconds = 0.0
        """The CPU time that the driver's thread had used when a node last completed its startup.

        The driver's thread records this itself, because on macOS no other thread can read it.
        """

    def submit(self, effect: PlannedEffect) -> None:
        if isinstance(effect.command, DestroyLease):
            self.waited.append(perf_counter_ns() - self.lost_at.pop(effect.node))
        elif isinstance(effect.command, BootstrapConvergenceObserved):
            self.driver_seconds = thread_time()
            self.handed_over += 1
        self._production.reply(effect)

    def lose(self, node: LogicalNodeId) -> None:
        """Wait until the node has recovered from any earlier failure, then report it as lost."""
        self._production.wait_ready(node, lambda: node not in self.lost_at)
        self.lost_at[node] = perf_counter_ns()
        self._production.lose(node)


def repair_cost(ready: ReadyCluster, *, rate: int = RATE, seconds: float) -> dict[str, float]:
    """Simulate `rate` node failures per second for `seconds` seconds, and return the driver's
    repair rate, CPU use and reaction times (wall time).
    """
    production = Production(ready.desired.shape, ThreadTimers, policy=POLICY, ready=ready)
    losses = _Losses(production)
    production.connect(losses.submit)
    production.actor.start_contained()
    production.actor.tell(SafetyTick())
    order = cycle(far_apart(sorted(ready.state.nodes)))
    # The first repair is not measured: it takes the first reading of the driver's CPU time.
    losses.lose(next(order))
    production.wait_converged(lambda: losses.handed_over == 1)
    losses.waited.clear()

    total = int(rate * seconds)
    cpu, process = losses.driver_seconds, process_time()
    sequence, begun = production.system.next_sequence(), perf_counter()
    for number in range(total):
        wait = begun + number / rate - perf_counter()
        if wait > 0:
            sleep(wait)
        losses.lose(next(order))
    production.wait_converged(lambda: losses.handed_over == 1 + total)
    wall = perf_counter() - begun
    cpu, process = losses.driver_seconds - cpu, process_time() - process
    messages = production.system.next_sequence() - sequence - 1
    production.close()
    waited = [nanoseconds / 1000 for nanoseconds in losses.waited]
    return {
        "repairs_rate": total / wall,
        "repairs_share": cpu / wall * 100,
        "repairs_share_all": process / wall * 100,
        "repairs_messages": messages / total,
        "repairs_p50": percentile(waited, 50),
        "repairs_p99": percentile(waited, 99),
    }


def far_apart(names: Sequence[T]) -> Iterator[T]:
    """Yield all `names` in a fixed, scattered order, in which consecutive items come from distant
    parts of the list.
    """
    golden = round(len(names) * 0.618)
    # A step that shares a divisor with the length would skip some names.
    step = next(step for step in count(max(1, golden)) if gcd(step, len(names)) == 1)
    return (names[number * step % len(names)] for number in range(len(names)))


def event_cost(ready: ReadyCluster, *, events: int) -> dict[str, float]:
    """Simulate `events` node failures one after another, and return the CPU microseconds that the
    driver needs to react to a failure and to replace the node.

    The time to replace the node includes simulating the provider's replies.
    """
    production = at_rest(ready)
    dispatched, repaired = [], []
    with quiet():
        for node in spread(ready.state.nodes, events):
            first = took(lambda: lose(production, node))  # noqa: B023  # called at once
            dispatched.append(first)
            repaired.append(first + took(lambda: repair(production)))
    assert all(node.record.ready for node in production.driver.state.nodes.values())
    production.close()
    return {
        "event_p50": percentile(dispatched, 50),
        "event_p99": percentile(dispatched, 99),
        "repair": percentile(repaired, 50),
    }


def at_rest(ready: ReadyCluster) -> Production:
    """Build a driver from this cluster snapshot, run it until it is idle, and return it."""
    production = Production(ready.desired.shape, ready=ready)
    production.connect()
    production.actor.tell(SafetyTick())
    _rest(production)
    production.skip(RESTED)
    _rest(production)
    return production


def lose(production: Production, node: LogicalNodeId) -> None:
    """Report the node as lost, and run the driver until it asks to destroy the node's machine."""
    pump, effects = production.actor.pump_one, production.executors.effects
    production.lose(node)
    while not effects:
        went_on = pump()
        assert went_on, f"{node} is lost, and nothing is done about it"
    assert isinstance(effects[0].command, DestroyLease), effects


def repair(production: Production) -> None:
    """Run the driver with simulated provider replies until a lost node is ready and
    stable again.
    """
    _rest(production)
    production.skip(RESTED)
    _rest(production)
    production.clock.skip(RESTED)


def _rest(production: Production) -> None:
    """Run the driver, simulating replies to its provider calls, until it has nothing left to do."""
    while production.actor.pump_one() or production.executors.effects:
        for effect in production.executors.take():
            production.reply(effect)


def event_profile(ready: ReadyCluster, *, events: int, lines: int = LINES) -> list[ProfileLine]:
    """Profile the driver's reaction to node failures, and return the functions with the highest
    self time, slowest first.

    The profiler reads the CPU clock at each call and return.  This makes functions with many calls
    look slower than they are.
    """
    production = at_rest(ready)
    nodes = spread(ready.state.nodes, events)
    profile = cProfile.Profile(thread_time_ns, 1e-9)
    with quiet():
        for node in nodes:
            profile.enable()
            lose(production, node)
            profile.disable()
            repair(production)
    production.close()
    stats = pstats.Stats(profile).stats  # type: ignore[attr-defined]  # missing in the type stubs
    scale = 1e6 / len(nodes)
    rows = [
        ProfileLine(
            name, _source_location(file, line), calls / len(nodes), self_time * scale, total * scale
        )
        for (file, line, name), (_, calls, self_time, total, _) in stats.items()
    ]
    return sorted(rows, key=lambda line: -line.own_microseconds)[:lines]


def _source_location(file: str, line: int) -> str:
    if not line:
        return ""
    path = Path(file)
    name = path.relative_to(PACKAGE) if path.is_relative_to(PACKAGE) else Path(path.name)
    return f"{name}:{line}"
