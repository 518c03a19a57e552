"""Run `Driver` on a plain queue in one thread, without actors.

This measures the cost of reconciling alone: there is no log, no message history, no subscriber and
no timer.  The clock is read once for each message, as in production.
"""

from collections import deque
from datetime import datetime
from time import perf_counter, thread_time

from msgspec import Struct

from cluster_reconciler.actors.driver.carry_out import execute_driver_outputs
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.system.clock import SystemClock
from cluster_reconciler.decider import ClusterState, ExpandedShape
from cluster_reconciler.messages import AttemptIdentity, ClusterShape, PlannedEffect, SafetyTick
from tests.kits.driver.replies import (
    POLICY,
    StubExecutors,
    simulated_success_replies,
)

_NOT_CONVERGED = "every effect was replied to, and the cluster is not converged"


class ReadyCluster(Struct, frozen=True):
    """The actual and the desired state of a simulated cluster whose nodes are all running."""

    state: ClusterState
    desired: ExpandedShape


class StartupCost(Struct, frozen=True):
    """The number of messages and the time that it took to start all nodes of a benchmark
    cluster.
    """

    messages: int
    driver_seconds: float
    """The CPU time that the reconciler took to start the benchmark's nodes.  Time spent on
    simulating the provider does not count.
    """
    wall_seconds: float
    """The elapsed time, including the time spent on simulating the provider's replies.

    `converge_reply_by_reply` builds each reply twice, so it adds the simulation time twice.
    """


class DriverLoop:
    """Runs the reconciler's message handling (`Driver`) in one thread, so that benchmarks can time
    it.

    No provider is called.  The requested calls are only collected in `executors`.
    """

    def __init__(self, shape: ClusterShape) -> None:
        self.executors = StubExecutors()
        self.mailbox: deque[object] = deque()
        self.converged = False
        self.messages = 0
        """Number of messages handled so far."""
        self._clock = SystemClock()
        self.driver = Driver(shape, POLICY)
        self.submit = self.executors.submit
        self.withdraw, self.expire = self.executors.withdraw, self.executors.expire

    def run_until_idle(self) -> None:
        """Run the driver until it has handled every message in its mailbox."""
        mailbox, driver, clock = self.mailbox, self.driver, self._clock.now
        while mailbox:
            now = clock()
            self.messages += 1
            execute_driver_outputs(driver.handle(mailbox.popleft(), now), driver, now, self)

    def time_messages(self, *messages: object) -> float:
        """Send `messages` to the driver, run it until it is idle, and return the CPU seconds
        used.
        """
        self.mailbox.extend(messages)
        begun = thread_time()
        self.run_until_idle()
        return thread_time() - begun

    def converge_in_batches(self, first: object) -> float:
        """Send the driver the message `first`, then answer its provider calls in batches until all
        nodes are ready.

        Return the CPU seconds used, excluding the time spent on building the answers.
        """
        spent = self.time_messages(first)
        while effects := self.executors.pop_requested_calls():
            spent += self.time_messages(
                *(reply for effect in effects for reply in simulated_success_replies(effect))
            )
        assert self.converged, _NOT_CONVERGED
        return spent

    def converge_reply_by_reply(self, first: object) -> float:
        """Send the driver the message `first`, then answer its provider calls one at a time until
        all nodes are ready.

        Return the CPU seconds used, excluding the time spent on building the answers.
        """
        replied: list[PlannedEffect] = []
        begun = thread_time()
        self.mailbox.append(first)
        self.run_until_idle()
        waiting = deque(self.executors.pop_requested_calls())
        while waiting:
            replied.append(waiting.popleft())
            for reply in simulated_success_replies(replied[-1]):
                self.mailbox.append(reply)
                self.run_until_idle()
            waiting.extend(self.executors.pop_requested_calls())
        spent = thread_time() - begun
        assert self.converged, _NOT_CONVERGED
        # Subtract the cost of building the simulated replies, measured by building them again.
        # Timing each reply in the loop above would cost more than building it.
        begun = thread_time()
        for effect in replied:
            simulated_success_replies(effect)
        return spent - (thread_time() - begun)

    # The methods below implement `DriverHost`, the interface that the driver calls.

    def retire(self, _identity: AttemptIdentity) -> None:
        """Ignore the request to forget an ended attempt: the benchmark stores nothing on it."""

    def tell_driver(self, message: object) -> None:
        """Queue a message for the driver to handle later."""
        self.mailbox.append(message)

    def wake_at(self, _moment: datetime | None) -> None:
        """Ignore the request for a timer, because the benchmark answers every provider call at
        once.
        """

    def happened(self, _event: ClusterEvent) -> None:
        """Receive a cluster event from the driver, and discard it: no benchmark needs events."""

    def cycle_done(self, _generation: int, converged: bool) -> None:
        """Record whether the cluster has converged, at the end of a planning cycle."""
        self.converged = converged


def converge(shape: ClusterShape, *, one_at_a_time: bool) -> tuple[ReadyCluster, StartupCost]:
    """Start all nodes of a simulated cluster, and return its final state and the time that took.

    `one_at_a_time` delivers the simulated provider's replies singly instead of in batches.
    """
    loop = DriverLoop(shape)
    begun = perf_counter()
    how = loop.converge_reply_by_reply if one_at_a_time else loop.converge_in_batches
    spent = how(SafetyTick())
    wall = perf_counter() - begun
    ready = ReadyCluster(loop.driver.state, loop.driver.desired)
    return ready, StartupCost(loop.messages, spent, wall)
