"""The mailbox of a `ClusterActor`: a pykka inbox that remembers how each message was sent.

pykka gives `on_receive` only the message.  The actor must also know whether the sender waits for an
answer, because pykka ends an actor whose handler raises an exception after a `tell`.
"""

import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, NamedTuple

import pykka

HANDLING_MAX_S = 120
"""The real seconds for which a sender waits until the actor of a test cluster has finished."""


class QueuedMessage(NamedTuple):
    """A message in pykka's envelope, with the thread that sent it and the time of sending."""

    envelope: Any
    sender: threading.Thread
    sent_at: float

    @property
    def reply(self) -> pykka.Future[object] | None:
        """Return the future for the answer to an `ask`, or None after a `tell`."""
        reply: pykka.Future[object] | None = self.envelope.reply_to
        return reply


class Inbox:
    """Queues messages for one actor.  Any thread may call `put`, and only the actor the rest.

    Args:
        ticks: returns the time in seconds, to measure how long a message waits.
        reject: is called with each message that the actor will not handle, because it has stopped.
        is_synchronous: whether `put` waits until the actor is idle again.  The sender and the actor
            then never run at the same time, which makes a test repeatable.
    """

    def __init__(
        self,
        ticks: Callable[[], float],
        reject: Callable[[QueuedMessage], None],
        *,
        is_synchronous: bool,
    ) -> None:
        self._ticks, self._reject, self._is_synchronous = ticks, reject, is_synchronous
        self._queue: SimpleQueue[QueuedMessage] = SimpleQueue()
        self._lock = threading.Lock()
        self._is_closed = False
        self.reader: threading.Thread | None = None
        """The actor's thread."""
        self._idle = threading.Event()
        """Set when the actor has handled all messages, if the inbox is synchronous."""
        self.current: QueuedMessage | None = None
        """The message that the actor is handling."""

    def put(self, envelope: Any, /) -> None:  # noqa: ANN401 - pykka does not export the type
        """Queue a message, or reject it if the inbox is closed."""
        queued = QueuedMessage(envelope, threading.current_thread(), self._ticks())
        waits = self._is_synchronous and queued.sender is not self.reader
        with self._lock:
            if not (is_closed := self._is_closed):
                if waits:
                    self._idle.clear()
                self._queue.put(queued)
        if is_closed:
            self._reject(queued)
        elif waits and not self._idle.wait(HANDLING_MAX_S):
            raise pykka.Timeout(
                f"the actor of the test cluster is still busy after {HANDLING_MAX_S} s; check "
                "whether it waits for a callback that has sent it a message"
            )

    def get(self) -> Any:  # noqa: ANN401
        """Finish the current message, and wait for the next."""
        self.reader = self.reader or threading.current_thread()
        self.finish_current()
        self.current = self._queue.get()
        return self.current.envelope

    def finish_current(self) -> None:
        """Note that the actor has handled the current message."""
        self.current = None
        if self._is_synchronous:
            with self._lock:
                if self.empty():
                    self._idle.set()

    def empty(self) -> bool:
        """Return whether no message waits."""
        return self._queue.empty()

    @property
    def depth(self) -> int:
        """Return the number of waiting messages."""
        return self._queue.qsize()

    def close(self) -> None:
        """Reject the waiting messages, and all later ones."""
        with self._lock:
            self._is_closed = True
        while not self.empty():
            self._reject(self._queue.get())
