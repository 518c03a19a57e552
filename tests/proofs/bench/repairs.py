"""Measure repairs on a ready cluster, through the same actor and host as in production.

In one repair, a node is reported lost and its lease is destroyed.  After a backoff a new attempt
gets a lease, starts, joins the cluster, is handed over and becomes ready.
`measure_repairs_under_load` uses the same threads as production, and creates the replies on the
driver's thread.  The other measurements use one thread.
"""

import cProfile
import pstats
from collections.abc import Iterator, Sequence
from datetime import timedelta
from itertools import count, cycle
from math import gcd
from pathlib import Path
from time import perf_counter, perf_counter_ns, process_time, sleep, thread_time, thread_time_ns

from msgspec import Struct

import cluster_reconciler
from cluster_reconciler.actors.system.timers import ThreadTimers
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages import (
    BootstrapConvergenceObserved,
    DestroyLease,
    LogicalNodeId,
    PlannedEffect,
    SafetyTick,
)
from tests.kits.driver.loop import ReadyCluster
from tests.kits.stopwatch import (
    evenly_spaced_sample,
    gc_disabled,
    measure_cpu_microseconds,
    percentile,
)
from tests.proofs.bench.production import SETTLE_TIME, DriverHarness

LINES = 25
PACKAGE = Path(cluster_reconciler.__file__).parent
RATE = 1_000
"""How many node failures per second the repair benchmark simulates."""
_SHORT = timedelta(milliseconds=1)
POLICY = RetryPolicy(initial_delay=_SHORT, max_delay=_SHORT, least_delay=_SHORT, jitter=0.0, seed=1)


class _NodeLossSimulator:
    """Simulates node failures, and measures how soon the driver asks to destroy each failed node's
    machine.
    """

    def __init__(self, production: DriverHarness) -> None:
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
        """Record the timing of a provider call that the driver requests, and simulate success."""
        if isinstance(effect.command, DestroyLease):
            self.waited.append(perf_counter_ns() - self.lost_at.pop(effect.node))
        elif isinstance(effect.command, BootstrapConvergenceObserved):
            self.driver_seconds = thread_time()
            self.handed_over += 1
        self._production.send_success_replies(effect)

    def lose_node(self, node: LogicalNodeId) -> None:
        """Wait until the node has recovered from any earlier failure, then report it as lost."""
        self._production.wait_ready(node, lambda: node not in self.lost_at)
        self.lost_at[node] = perf_counter_ns()
        self._production.lose_node(node)


def measure_repairs_under_load(
    ready: ReadyCluster, *, rate: int = RATE, seconds: float
) -> dict[str, float]:
    """Simulate `rate` node failures per second for `seconds` seconds, and return the driver's
    repair rate, CPU use and reaction times (wall time).
    """
    production = DriverHarness(ready.desired.shape, ThreadTimers, policy=POLICY, ready=ready)
    losses = _NodeLossSimulator(production)
    production.connect(losses.submit)
    production.actor.start_contained()
    production.actor.tell(SafetyTick())
    order = cycle(scattered_order(sorted(ready.state.nodes)))
    # Fail and repair one node before the measurement starts.  This sets `losses.driver_seconds`,
    # the baseline from which the driver's CPU time is measured.
    losses.lose_node(next(order))
    production.wait_converged(lambda: losses.handed_over == 1)
    losses.waited.clear()

    total = int(rate * seconds)
    cpu, process = losses.driver_seconds, process_time()
    sequence, begun = production.system.next_sequence(), perf_counter()
    for number in range(total):
        wait = begun + number / rate - perf_counter()
        if wait > 0:
            sleep(wait)
        losses.lose_node(next(order))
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


def scattered_order[T](names: Sequence[T]) -> Iterator[T]:
    """Yield all `names` in a fixed, scattered order, in which consecutive items come from distant
    parts of the list.
    """
    golden = round(len(names) * 0.618)
    # Choose a step that is coprime with the list's length, so that every name is visited.
    step = next(step for step in count(max(1, golden)) if gcd(step, len(names)) == 1)
    return (names[number * step % len(names)] for number in range(len(names)))


def measure_single_repairs(ready: ReadyCluster, *, events: int) -> dict[str, float]:
    """Simulate `events` node failures one after another, and return the CPU microseconds that the
    driver needs to react to a failure and to replace the node.

    The time to replace the node includes simulating the provider's replies.
    """
    production = create_idle_harness(ready)
    dispatched, repaired = [], []
    with gc_disabled():
        for node in evenly_spaced_sample(ready.state.nodes, events):
            # The lambda runs at once, so it can safely use the loop variable `node`.
            first = measure_cpu_microseconds(lambda: fail_node_and_await_destroy(production, node))
            dispatched.append(first)
            repaired.append(first + measure_cpu_microseconds(lambda: repair_lost_node(production)))
    assert all(node.record.ready for node in production.driver.state.nodes.values())
    production.close()
    return {
        "event_p50": percentile(dispatched, 50),
        "event_p99": percentile(dispatched, 99),
        "repair": percentile(repaired, 50),
    }


def create_idle_harness(ready: ReadyCluster) -> DriverHarness:
    """Build a benchmark driver for the running cluster `ready`, and run it until it is idle."""
    production = DriverHarness(ready.desired.shape, ready=ready)
    production.connect()
    production.actor.tell(SafetyTick())
    _run_until_idle(production)
    production.advance_clock(SETTLE_TIME)
    _run_until_idle(production)
    return production


def fail_node_and_await_destroy(production: DriverHarness, node: LogicalNodeId) -> None:
    """Report the node as lost, and run the driver until it asks to destroy the node's machine."""
    pump, effects = production.actor.handle_one_message, production.executors.effects
    production.lose_node(node)
    while not effects:
        went_on = pump()
        assert went_on, f"{node} is lost, and nothing is done about it"
    assert isinstance(effects[0].command, DestroyLease), effects


def repair_lost_node(production: DriverHarness) -> None:
    """Run the driver with simulated provider replies until a lost node is ready and
    stable again.
    """
    _run_until_idle(production)
    production.advance_clock(SETTLE_TIME)
    _run_until_idle(production)
    production.clock.advance(SETTLE_TIME)


def _run_until_idle(production: DriverHarness) -> None:
    """Run the driver, simulating replies to its provider calls, until it has nothing left to do."""
    while production.actor.handle_one_message() or production.executors.effects:
        for effect in production.executors.pop_requested_calls():
            production.send_success_replies(effect)


class ProfileLine(Struct, frozen=True):
    """One function's averages for a node failure, from its report until the destroy is requested."""

    function: str
    place: str
    """`file:line`, or empty for a function written in C."""
    calls: float
    own_microseconds: float
    total_microseconds: float
    """The time including the functions that it calls."""


def profile_node_losses(
    ready: ReadyCluster, *, events: int, lines: int = LINES
) -> list[ProfileLine]:
    """Profile the driver's reaction to node failures, and return the functions with the highest
    self time, slowest first.

    The profiler reads the CPU clock at each call and return.  This makes functions with many calls
    look slower than they are.
    """
    production = create_idle_harness(ready)
    nodes = evenly_spaced_sample(ready.state.nodes, events)
    profile = cProfile.Profile(thread_time_ns, 1e-9)
    with gc_disabled():
        for node in nodes:
            profile.enable()
            fail_node_and_await_destroy(production, node)
            profile.disable()
            repair_lost_node(production)
    production.close()
    stats = pstats.Stats(profile).stats
    scale = 1e6 / len(nodes)
    rows = [
        ProfileLine(
            name, _source_location(file, line), calls / len(nodes), self_time * scale, total * scale
        )
        for (file, line, name), (_, calls, self_time, total, _) in stats.items()
    ]
    return sorted(rows, key=lambda line: -line.own_microseconds)[:lines]


def _source_location(file: str, line: int) -> str:
    """Format a profiled function's location as a short `path:line`, or "" if it has no line."""
    if not line:
        return ""
    path = Path(file)
    name = path.relative_to(PACKAGE) if path.is_relative_to(PACKAGE) else Path(path.name)
    return f"{name}:{line}"
