"""Replacements for the executors, which differ in when they reply.

They start no process and call no provider.
"""

from collections.abc import Callable
from time import perf_counter_ns, thread_time

from cluster_reconciler.actors.bench.replies import replies_to
from cluster_reconciler.actors.system.actor import ContainedActor
from cluster_reconciler.actors.system.system import ActorSystem
from cluster_reconciler.messages import (
    BootstrapConvergenceObserved,
    DestroyLease,
    LogicalNodeId,
    NodeAttemptId,
    OperationId,
    PlannedEffect,
)


class TakenEffects:
    """Executors that store each effect and leave the reply to the caller."""

    def __init__(self) -> None:
        self.effects: list[PlannedEffect] = []

    def take(self) -> list[PlannedEffect]:
        """Return the effects that were submitted since the last call."""
        effects, self.effects = self.effects, []
        return effects

    def submit(self, effect: PlannedEffect) -> None:
        """Store the effect."""
        self.effects.append(effect)

    def withdraw(self, _operation: OperationId) -> bool:
        """Return False: the operation has already begun."""
        return False

    def expire(self, _operation: OperationId) -> bool:
        """Return False: the operation has already begun."""
        return False

    def retire(self, _attempt: NodeAttemptId) -> None:
        """Do nothing: no data is kept for an attempt."""


class InstantReplies(TakenEffects):
    """Executors that reply before `submit` returns."""

    def __init__(self, tell: Callable[[object], None]) -> None:
        super().__init__()
        self._tell = tell

    def submit(self, effect: PlannedEffect) -> None:
        """Send the replies to this effect."""
        for reply in replies_to(effect):
            self._tell(reply)


class TimedReplies(InstantReplies):
    """Executors that also measure the time from a loss to the request to destroy the lease."""

    def __init__(self, tell: Callable[[object], None]) -> None:
        super().__init__(tell)
        self.lost_at: dict[LogicalNodeId, int] = {}
        """When each node was reported lost, in nanoseconds.  `submit` removes it at the destroy."""
        self.waited: list[int] = []
        """Nanoseconds from each loss to its destroy."""
        self.handed_over = 0
        """Number of attempts that were handed over."""
        self.driver_seconds = 0.0
        """CPU time of the driver's thread at the latest hand-over.  Read in `submit`, because on
        macOS no other thread can read it."""

    def submit(self, effect: PlannedEffect) -> None:
        """Record the time, then send the replies."""
        if isinstance(effect.command, DestroyLease):
            self.waited.append(perf_counter_ns() - self.lost_at.pop(effect.node))
        elif isinstance(effect.command, BootstrapConvergenceObserved):
            self.driver_seconds = thread_time()
            self.handed_over += 1
        super().submit(effect)


class _Replier(ContainedActor):
    """An actor that replies to effects in its own thread."""

    def __init__(self, system: ActorSystem, tell: Callable[[object], None]) -> None:
        super().__init__(system, "replies")
        self._tell_driver = tell

    def on_receive(self, message: object) -> None:
        """Send the replies to one effect."""
        assert isinstance(message, PlannedEffect), message
        for reply in replies_to(message):
            self._tell_driver(reply)


class ReplyingActor(TakenEffects):
    """Executors that let another actor reply."""

    def __init__(self, system: ActorSystem, tell: Callable[[object], None]) -> None:
        super().__init__()
        self.actor = _Replier(system, tell)

    def submit(self, effect: PlannedEffect) -> None:
        """Pass the effect to the actor."""
        self.actor.tell(effect)
