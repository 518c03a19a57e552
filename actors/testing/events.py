"""Gives a test cluster's events to the code under test, without a thread of its own."""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pykka

from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.runtime.receiver import Receiver, checked_receiver, runs_in

HANDLING_MAX_S = 120
"""The real seconds that an actor may take for one event, before the test fails."""


class Events(tuple[ClusterEvent, ...]):  # noqa: SLOT001  # a tuple cannot have slots
    """A tuple of a test cluster's past events.  Calling it gives an iterator over new events.

    The name `events` was released as a tuple on test clusters, and as a method on real ones.
    """

    follow: Callable[[bool], Iterator[ClusterEvent]]

    def __call__(self, *, past: bool = False) -> Iterator[ClusterEvent]:
        """Iterate over new events, and step the fake clock whenever there is none."""
        return self.follow(past)

    def __reduce__(self) -> tuple[object, ...]:
        # Copy and pickle as a plain tuple, because `follow` refers to the whole cluster.
        return tuple, (tuple(self),)


class SteppedEventDelivery:
    """Passes a test cluster's events to its `on_event` receiver, between the driver's messages.

    It waits until each event is handled.  The test and a receiving actor therefore never run at the
    same time, and both may call the cluster.
    """

    def __init__(self, receiver: Receiver | None) -> None:
        self._receiver = checked_receiver(receiver)
        self._waiting: deque[ClusterEvent] = deque()
        self._is_delivering = False

    def put(self, event: ClusterEvent) -> None:
        """Keep an event for the next call of `deliver`."""
        if self._receiver is not None:
            self._waiting.append(event)

    def is_receiver(self, thread: threading.Thread) -> bool:
        """Return whether the receiver is the actor of this thread."""
        return self._receiver is not None and runs_in(self._receiver, thread)

    @contextmanager
    def postponed(self, *, is_receiver_blocked: bool) -> Iterator[None]:
        """Deliver the events only after the block, so that the receiver's errors cannot end it."""
        receiver, was_delivering, self._is_delivering = self._receiver, self._is_delivering, True
        try:
            yield
        finally:
            self._is_delivering = was_delivering
            if isinstance(receiver, pykka.ActorRef) and is_receiver_blocked:
                # The receiver waits for this block, so only put the events into its mailbox.
                while self._waiting:
                    receiver.ask(self._waiting.popleft(), block=False)
            self.deliver()

    def deliver(self) -> None:
        """Pass the queued events to the receiver, and re-raise any error from its handler.

        Do nothing if the receiver itself is calling.
        """
        receiver = self._receiver
        if receiver is None or self._is_delivering or runs_in(receiver, threading.current_thread()):
            return
        self._is_delivering = True
        try:
            while self._waiting:
                event = self._waiting.popleft()
                if not isinstance(receiver, pykka.ActorRef):
                    receiver(event)
                elif receiver.is_alive():
                    _deliver_to_actor(receiver, event)
        finally:
            self._is_delivering = False


def _deliver_to_actor(actor: pykka.ActorRef[pykka.Actor], event: ClusterEvent) -> None:
    try:
        actor.ask(event, timeout=HANDLING_MAX_S)
    except pykka.ActorDeadError:
        # If the receiver is alive, the error came from another actor that its handler called.
        if actor.is_alive():
            raise
