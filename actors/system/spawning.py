"""Starts the actors of the executors: each on a thread of its own, or stepped without threads.

Both variants implement `Spawner` from `executors.provider`.
"""

import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Literal

from cluster_reconciler.actors.system.actor import ActorSystem, ContainedActor
from cluster_reconciler.executors.provider import ActorHandle, Behaviour

THREAD_STACK_BYTES = 4 * 1024 * 1024
"""The stack size of executor threads.  Only the used part takes memory.

On CPython 3.11, endless recursion in a provider overflows a stack of up to 2 MiB and crashes the
process.  With 4 MiB it raises RecursionError, which can be handled.
"""


class BehaviourActor(ContainedActor):
    """An adapter that runs a plain object as an actor, by calling the object's `handle` method for
    each message.
    """

    def __init__(self, system: ActorSystem, name: str, behaviour: Behaviour) -> None:
        self._behaviour = behaviour
        super().__init__(system, name)

    def on_receive(self, message: object) -> None:
        """Pass the message to the `handle()` method of the object that this actor wraps."""
        self._behaviour.handle(message)


def _free_name(system: ActorSystem, wanted: str) -> str:
    """Return `wanted`, with a number added if an actor of that name has not ended yet."""
    name, number = wanted, 1
    while system.find(name) is not None:
        number += 1
        name = f"{wanted}~{number}"
    return name


class ThreadSpawner:
    """Runs each actor in its own daemon thread.  It is thread-safe."""

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._lock = threading.Lock()

    def spawn(self, name: str, behaviour: Behaviour, died: Callable[[str], None]) -> ActorHandle:
        """Start an actor in a thread.  If `name` is already in use, a number is appended to it.

        Raises:
            ActorStartFailed: the system is stopping, or no thread could be started.
        """
        with self._lock:
            actor = BehaviourActor(self._system, _free_name(self._system, name), behaviour)
        actor.start_contained(partial(self._system.threads.run, stack_bytes=THREAD_STACK_BYTES))
        actor.watch(died)
        return actor


class _SteppedActor(BehaviourActor):
    """An actor that a test can kill."""

    turns: "deque[_SteppedActor]"
    """The spawner's queue of actors that have a message waiting."""
    doomed = False
    """Whether the actor will die on its next message."""

    def on_receive(self, message: object) -> None:
        if self.doomed:
            raise SystemExit("killed")
        super().on_receive(message)

    def tell(self, message: object) -> None:
        super().tell(message)
        self.turns.append(self)


class SteppingSpawner:
    """Runs actors for tests without threads, one message for each call of `pump`.

    With order "fifo", the actor with the oldest message goes first; with "lifo", the actor with the
    newest.  Each actor always handles its own messages in order.  This is not thread-safe.
    """

    def __init__(self, system: ActorSystem, order: Literal["fifo", "lifo"] = "fifo") -> None:
        self._system = system
        self._order = order
        self._turns: deque[_SteppedActor] = deque()
        """The receiving actor of each queued message, in order.  Some of these actors may have
        ended.
        """
        self._handling: set[_SteppedActor] = set()

    def spawn(self, name: str, behaviour: Behaviour, died: Callable[[str], None]) -> ActorHandle:
        """Create an actor without a thread.  If `name` is in use, a number is appended to it."""
        actor = _SteppedActor(self._system, _free_name(self._system, name), behaviour)
        actor.turns = self._turns
        actor.watch(died)
        return actor

    @property
    def queued(self) -> int:
        """Return the number of messages that are waiting for `pump`."""
        return len(self._waiting())

    def pump(self) -> bool:
        """Let one actor handle one message, and return False if none is waiting.

        A handler may call this too.  Actors that are in the middle of a message are skipped.
        """
        while (actor := self._next()) is not None:
            self._handling.add(actor)
            try:
                if actor.pump_one():
                    return True
            finally:
                self._handling.discard(actor)
        return False

    def kill(self, nth: int) -> bool:
        """Make the receiver of the nth queued message crash when it next handles a message.

        `nth` is taken modulo the number of queued messages.  Return False if there are none.
        """
        waiting = self._waiting()
        if waiting:
            waiting[nth % len(waiting)].doomed = True
        return bool(waiting)

    def _waiting(self) -> list[_SteppedActor]:
        return [a for a in self._turns if not a.ended.is_set() and a not in self._handling]

    def _next(self) -> _SteppedActor | None:
        positions = range(len(self._turns))
        for position in positions if self._order == "fifo" else reversed(positions):
            actor = self._turns[position]
            if actor not in self._handling:
                del self._turns[position]
                return actor
        return None
