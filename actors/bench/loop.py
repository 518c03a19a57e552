"""Run `Driver` on a plain queue in one thread, without actors.

This measures the cost of reconciling alone: there is no log, no message history, no subscriber and
no timer.  The clock is read once for each message, as in production.
"""

from collections import deque
from datetime import datetime
from time import perf_counter, thread_time

from msgspec import Struct

from cluster_reconciler.actors.bench.replies import POLICY, StubExecutors, replies_to
from cluster_reconciler.actors.driver.carry_out import carry_out
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.system.clock import SystemClock
from cluster_reconciler.decider import ClusterState, ExpandedShape
from cluster_reconciler.messages import AttemptIdentity, ClusterShape, PlannedEffect, SafetyTick

_NOT_CONVERGED = "every effect was replied to, and the cluster is not converged"


class ReadyCluster(Struct, frozen=True):
    """A snapshot of a benchmark cluster whose nodes are all ready: its actual and desired state."""

    state: ClusterState
    desired: ExpandedShape


class Work(Struct, frozen=True):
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

    def drive(self) -> None:
        """Run the driver until it has handled every message in its mailbox."""
        mailbox, driver, clock = self.mailbox, self.driver, self._clock.now
        while mailbox:
            now = clock()
            self.messages += 1
            carry_out(driver.handle(mailbox.popleft(), now), driver, now, self)

    def timed(self, *messages: object) -> float:
        """Send `messages` to the driver, run it until it is idle, and return the CPU seconds
        used.
        """
        self.mailbox.extend(messages)
        begun = thread_time()
        self.drive()
        return thread_time() - begun

    def converge_in_batches(self, first: object) -> float:
        """Send the driver the message `first`, then answer its provider calls in batches until all
        nodes are ready.

        Return the CPU seconds used, excluding the time spent on building the answers.
        """
        spent = self.timed(first)
        while effects := self.executors.take():
            spent += self.timed(*(reply for effect in effects for reply in replies_to(effect)))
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
        self.drive()
        waiting = deque(self.executors.take())
        while waiting:
            replied.append(waiting.popleft())
            for reply in replies_to(replied[-1]):
                self.mailbox.append(reply)
                self.drive()
            waiting.extend(self.executors.take())
        spent = thread_time() - begun
        assert self.converged, _NOT_CONVERGED
        # Reading the clock around each reply would take longer than creating it again.
        begun = thread_time()
        for effect in replied:
            replies_to(effect)
        return spent - (thread_time() - begun)

    # The `DriverHost` methods, which carry out the driver's instructions.

    def retire(self, _identity: AttemptIdentity) -> None:
        """Do nothing, because the benchmark keeps no per-attempt data that would need
        cleaning up.
        """

    def tell_driver(self, message: object) -> None:
        """Queue a message for the driver to handle later."""
        self.mailbox.append(message)

    def wake_at(self, _moment: datetime | None) -> None:
        """Ignore the request for a timer, because the benchmark answers every provider call at
        once.
        """

    def happened(self, _event: ClusterEvent) -> None:
        """Ignore the event, because nothing subscribes to events in the benchmark."""

    def cycle_done(self, _generation: int, converged: bool) -> None:
        """Record whether the cluster has converged."""
        self.converged = converged


def converge(shape: ClusterShape, *, one_at_a_time: bool) -> tuple[ReadyCluster, Work]:
    """Start all nodes of a simulated cluster, and return its final state and the time that took.

    `one_at_a_time` delivers the simulated provider's replies singly instead of in batches.
    """
    loop = DriverLoop(shape)
    begun = perf_counter()
    how = loop.converge_reply_by_reply if one_at_a_time else loop.converge_in_batches
    spent = how(SafetyTick())
    wall = perf_counter() - begun
    ready = ReadyCluster(loop.driver.state, loop.driver.desired)
    return ready, Work(loop.messages, spent, wall)
