"""Build the driver as it runs in production, with its actor, host and timers.

Only the executors are replaced.  The driver runs on its own threads, or in the caller's thread.
"""

from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from time import monotonic, perf_counter, sleep

from cluster_reconciler.actors.driver.actor import DriverActor
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.runtime.host import RuntimeHost
from cluster_reconciler.actors.runtime.subscriptions import Subscriptions
from cluster_reconciler.actors.system.actor import ActorSystem, ContainedActor
from cluster_reconciler.actors.system.clock import SystemClock
from cluster_reconciler.actors.system.timers import ManualTimers, ThreadTimers, Timers
from cluster_reconciler.actors.trace.writer import TraceWriter
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages import (
    ClusterShape,
    LogicalNodeId,
    NodeLost,
    NodeObserved,
    PlannedEffect,
    SafetyTick,
)
from tests.kits.driver.loop import ReadyCluster
from tests.kits.driver.replies import (
    POLICY,
    StubExecutors,
    simulated_success_replies,
)

STOP_TIMEOUT = timedelta(seconds=10)
SETTLE_TIME = timedelta(hours=1)
"""How far the benchmark advances the clock so that every retry backoff has expired and every ready
node counts as stable.
"""
SECONDS_MAX = 600
"""Time limit for every wait, so that the benchmark cannot hang."""


class ShiftedClock(SystemClock):
    """A real-time clock that a benchmark can also move forward, to skip delays."""

    def __init__(self) -> None:
        self._ahead = 0.0
        super().__init__(monotonic=lambda: monotonic() + self._ahead)

    def advance(self, span: timedelta) -> None:
        """Move the clock forward by `span`."""
        self._ahead += span.total_seconds()


class DriverHarness:
    """A benchmark harness that runs the driver with the same actor, timers and tracing as a real
    run, but with simulated providers.

    With `ManualTimers` no threads are used: the caller advances it with `handle_one_message` and
    `skip`.
    """

    def __init__(
        self,
        shape: ClusterShape,
        timers: Callable[[SystemClock], Timers] = ManualTimers,
        *,
        policy: RetryPolicy = POLICY,
        ready: ReadyCluster | None = None,
        trace: Path | None = None,
    ) -> None:
        """Create a driver for `shape`, starting from the cluster snapshot `ready` or else with no
        nodes.

        The snapshot must have been made from the same shape.
        """
        self.clock = ShiftedClock()
        self.timers = timers(self.clock)
        self.system = ActorSystem("bench", self.clock)
        self.host = RuntimeHost(
            self.clock, self.timers, Subscriptions(), lambda _identity: None, policy.stable_after
        )
        self.driver = Driver(shape, policy)
        self.actor = DriverActor(self.system, self.driver, self.host, self.host.trace_message)
        self.writer: TraceWriter | None = None
        if trace is not None:
            now = self.clock.now()
            self.writer = TraceWriter(trace, shape=shape, policy=policy, started_at=now)
        if ready is not None:
            self.driver.state = ready.state.copied()
            self.driver.desired = ready.desired

    def connect(self, submit: Callable[[PlannedEffect], None] | None = None) -> None:
        """Connect the driver to stub executors, which pass each provider operation to `submit`.

        Call this before sending the driver its first message.
        """
        self.executors = StubExecutors(submit)
        self.host.connect(self.actor, self.driver, self.executors, self.writer)

    def send_success_replies(self, effect: PlannedEffect) -> None:
        """Send the driver simulated replies which say that this provider call has succeeded."""
        for reply in simulated_success_replies(effect):
            self.actor.tell(reply)

    def lose_node(self, node: LogicalNodeId) -> None:
        """Simulate a node's failure, by telling the driver that its machine has lost power."""
        attempt = self.driver.state.nodes[node].attempt
        self.actor.tell(NodeObserved(node, attempt, NodeLost("its power failed")))

    def advance_clock(self, span: timedelta) -> None:
        """Move the clock forward, and fire the timers that are due.  Requires `ManualTimers`."""
        assert isinstance(self.timers, ManualTimers), "the time of threads passes by itself"
        self.clock.advance(span)
        self.timers.fire_due()

    def wait_converged(self, also: Callable[[], bool] = lambda: True) -> None:
        """Wait until the cluster has converged and `also` returns true, or raise TimeoutError."""
        news = self.host.news
        with news.changed:
            converged = news.changed.wait_for(lambda: news.converged and also(), SECONDS_MAX)
        if not converged:
            raise TimeoutError(
                f"the benchmark timed out: the cluster has not converged within {SECONDS_MAX} s"
            )

    def wait_ready(self, node: LogicalNodeId, also: Callable[[], bool]) -> None:
        """Wait until the node is ready and `also` returns true, or raise TimeoutError."""
        deadline = monotonic() + SECONDS_MAX
        while not (also() and self.driver.state.nodes[node].record.ready):
            if monotonic() > deadline:
                raise TimeoutError(
                    f"the benchmark timed out: {node} has not become ready within {SECONDS_MAX} s"
                )
            sleep(0)

    def close(self) -> None:
        """Stop the actors and timers, and close the trace file."""
        left = self.system.stop(STOP_TIMEOUT)
        assert not left, f"these actors have not ended: {left}"
        if isinstance(self.timers, ThreadTimers):
            self.timers.close(STOP_TIMEOUT)
        if self.writer is not None:
            self.writer.close()


class _SimulatedProviderActor(ContainedActor):
    """An actor that answers the driver's provider calls with simulated successes, on its own
    thread.
    """

    def __init__(self, production: DriverHarness) -> None:
        super().__init__(production.system, "replies")
        self._production = production

    def on_receive(self, message: object) -> None:
        """Answer one of the driver's provider calls with a simulated success."""
        assert isinstance(message, PlannedEffect), message
        self._production.send_success_replies(message)


def converge_with_actors(shape: ClusterShape) -> float:
    """Start a simulated cluster, and return the elapsed seconds until all its nodes are ready.

    The driver, the simulated provider and the timers each run on their own thread.
    """
    production = DriverHarness(shape, ThreadTimers)
    replier = _SimulatedProviderActor(production)
    production.connect(replier.tell)
    production.actor.start_contained()
    replier.start_contained()
    begun = perf_counter()
    production.actor.tell(SafetyTick())
    production.wait_converged()
    spent = perf_counter() - begun
    production.close()
    return spent
