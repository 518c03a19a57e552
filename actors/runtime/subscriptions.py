"""Gives events to readers in other threads.

A reader that is too slow loses the oldest events, and gets an event that says how many.  It never
makes the driver wait.  The nodes' output has its own buffer, so a flood of output cannot displace
other events.
"""

import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from datetime import datetime, timedelta
from operator import itemgetter
from time import monotonic

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.messages import Step

EVENTS_MAX = 10_000
"""The maximum number of unread events that are buffered for each subscriber.  Lines of node output
have a separate buffer of the same size.
"""
PAST_MAX = 1_000
"""How many past events, and how many lines of output, are kept for future subscribers."""
EARLY, EARLY_MAX = timedelta(seconds=3), 500_000
"""How long node output is buffered at startup (`EARLY`), and how many lines (`EARLY_MAX`).

After a takeover, running nodes may print before anyone has called `add_output_listener` to read
their output.  The buffer saves those lines.
"""
GATHER_S, GATHER_MAX = 0.05, 200
"""The limits for batching events to a subscriber: a batch is delivered after this many seconds, or
as soon as it has this many events.
"""

_EVENTS_DROPPED = "events were dropped: this reader is too slow or too late"
_OUTPUT_DROPPED = "events were dropped, all of them output: this reader is too slow or too late"
_OUTPUT, _ONLY_OUTPUT = EventKind.OUTPUT, Step.OUTPUT_DROPPED


def is_about_output(event: ClusterEvent) -> bool:
    """Return whether the event is a line of node output, or says that such lines were dropped."""
    return event.kind is _OUTPUT or event.step is _ONLY_OUTPUT


class Subscriptions:
    """Distributes cluster events to subscribers.  It is thread-safe."""

    def __init__(
        self,
        events_max: int = EVENTS_MAX,
        past_max: int = PAST_MAX,
        shown: Callable[[ClusterEvent], ClusterEvent] = lambda event: event,
    ) -> None:
        """Create empty buffers.  `shown` transforms each event before subscribers get it."""
        self._events_max = events_max
        self._shown = shown
        self._tap: Callable[[ClusterEvent], None] | None = None
        self._early: deque[ClusterEvent] | None = deque(maxlen=EARLY_MAX)
        self._early_until: datetime | None = None
        self._past = _new_queues(past_max)
        self._published = 0
        self._lock = threading.RLock()
        self._tapping = threading.Lock()
        """The lock that keeps the lines in order for `_tap`.  `_tap` never runs under `_lock`,
        because it may publish a warning, or wait for a thread that does.
        """
        self._readers: list[weakref.ref[UnreadEvents]] = []
        """The subscribers, held weakly so that a subscription ends when its iterator is dropped."""
        self.is_closed = False

    def add_output_listener(self, tap: Callable[[ClusterEvent], None]) -> None:
        """Call `tap` with each buffered line of output, and then with every new one.

        No new line is dropped.  `tap` runs in the publisher's thread, so it must not block.
        """
        with self._tapping:
            with self._lock:
                lines = self._early or [event for _, event in self._past[True].events]
                self._tap, self._early = tap, None
            for event in lines:
                tap(event)

    def _buffer_early_output(self, event: ClusterEvent, early: deque[ClusterEvent]) -> None:
        """Buffer the nodes' output during the first seconds, until `add_output_listener` reads
        it."""
        self._early_until = self._early_until or event.at + EARLY
        if event.at > self._early_until:
            self._early = None
        elif event.kind is _OUTPUT:
            early.append(event)

    def publish(self, event: ClusterEvent) -> None:
        """Give the event to every reader.  Never blocks."""
        event = self._shown(event)
        if event.kind is not _OUTPUT:
            self._distribute(event)
            return
        with self._tapping:
            if self._tap is not None:
                self._tap(event)
            self._distribute(event)

    def _distribute(self, event: ClusterEvent) -> None:
        lane = event.kind is _OUTPUT
        with self._lock:
            if self.is_closed:
                return
            if self._early is not None:
                self._buffer_early_output(event, self._early)
            self._published += 1
            numbered = self._published, event
            self._past[lane].put(numbered)
            for known in self._readers:
                if (reader := known()) is not None:
                    reader.put(lane, numbered)

    def subscribe(self, *, past: bool = False) -> Iterator[ClusterEvent]:
        """Iterate over new events until `close`.  `past` includes the buffered earlier events."""
        return _read_events(self.open_reader(past=past))

    def subscribe_batched(self) -> Iterator[ClusterEvent]:
        """Iterate over past and new events, which are read in batches.

        Batching saves CPU time, but delays each event slightly.
        """
        return _read_batched(self.open_reader(past=True))

    def open_reader(self, *, past: bool) -> UnreadEvents:
        """Subscribe to the cluster's events, and return `UnreadEvents`, which can be polled for
        them.

        If `past` is true, the reader starts with the earlier events that are still buffered.
        """
        lanes = _new_queues(self._events_max)
        reader = UnreadEvents(lanes)
        with self._lock:
            if past:
                for lane, kept in zip(lanes, self._past, strict=True):
                    lane.events.extend(kept.events)
                    lane.unread = kept.unread
            if self.is_closed:
                reader.close()
            else:
                self._readers = [
                    weakref.ref(live) for live in (*self._live_event_buffers(), reader)
                ]
        return reader

    def close(self, last: ClusterEvent | None = None) -> None:
        """End all subscriptions, with the event `last` if given.

        Readers still get the events that they have not read yet, but no later ones.
        """
        with self._lock:
            if last is not None:
                self._distribute(self._shown(last))
            self.is_closed = True
            for reader in self._live_event_buffers():
                reader.close()

    def _live_event_buffers(self) -> list[UnreadEvents]:
        """Return the event buffers of the subscribers that have not been garbage-collected."""
        return [reader for known in self._readers if (reader := known()) is not None]


def _read_events(reader: UnreadEvents) -> Iterator[ClusterEvent]:
    while events := reader.get():
        yield from events


def _read_batched(reader: UnreadEvents) -> Iterator[ClusterEvent]:
    """Yield a subscriber's events one by one, but wait for them in batches to save CPU time."""
    while reader.wait_for_batch():
        yield from reader.take_all()


class _EventQueue:
    """A queue of one subscriber's unread events, which drops the oldest when it is full.

    Output lines get a queue of their own, so that heavy output cannot push out other events.
    """

    def __init__(self, capacity: int, dropped: str, step: Step = Step.OTHER) -> None:
        self.events: deque[tuple[int, ClusterEvent]] = deque(maxlen=capacity)
        self.unread = 0
        """The number of unread events, including those that were dropped."""
        self._dropped, self._step = dropped, step

    def put(self, numbered: tuple[int, ClusterEvent]) -> None:
        """Append a (sequence number, event) pair, dropping the oldest if the queue is full."""
        self.events.append(numbered)
        self.unread += 1

    def take(self) -> tuple[ClusterEvent, ...]:
        """Pop the oldest event, and return it in a tuple.

        If the queue has overflowed, a DROPPED event that counts the lost events comes first in the
        tuple.  Were it returned alone, a reader that keeps falling behind would never see a real
        event.
        """
        missing = self.unread - len(self.events)
        _, event = self.events.popleft()
        self.unread = len(self.events)
        if not missing:
            return (event,)
        text = f"{missing} {self._dropped}"
        return ClusterEvent(event.at, EventKind.DROPPED, None, None, text, step=self._step), event

    def take_all(self) -> list[tuple[int, ClusterEvent]]:
        """Empty the queue, and return its (sequence number, event) pairs."""
        if not self.events:
            return []
        number = self.events[0][0]
        taken = [(number, event) for event in self.take()] + list(self.events)
        self.events.clear()
        self.unread = 0
        return taken


def _new_queues(capacity: int) -> tuple[_EventQueue, _EventQueue]:
    """Create a subscriber's two queues: one for ordinary events, and one for the nodes' output."""
    return _EventQueue(capacity, _EVENTS_DROPPED), _EventQueue(
        capacity, _OUTPUT_DROPPED, _ONLY_OUTPUT
    )


class UnreadEvents:
    """The unread events of one subscriber."""

    def __init__(self, lanes: tuple[_EventQueue, _EventQueue]) -> None:
        self._lanes = lanes
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._closed = False
        self._wanted = 1
        """The number of unread events that must accumulate before the waiting subscriber is woken.
        """
        self._next_batch = 0.0
        self._urgent: EventKind | None = None
        self._has_urgent = False

    def put(self, lane: int, numbered: tuple[int, ClusterEvent]) -> None:
        """Queue a (sequence number, event) pair.  `lane` is 1 for node output and otherwise 0."""
        with self._lock:
            self._lanes[lane].put(numbered)
            self._has_urgent = self._has_urgent or numbered[1].kind is self._urgent
            if self._has_urgent or self._lanes[lane].unread >= self._wanted:
                self._changed.notify()

    def close(self) -> None:
        """Mark the end of the events, and wake the reader."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def is_ready(self) -> bool:
        """Return whether `get` would return without blocking."""
        return self._closed or any(lane.events for lane in self._lanes)

    def wait_for_batch(self, urgent: EventKind | None = None) -> bool:
        """Block until there are events to read.  Return False if the subscription has ended and no
        event is left.

        Waking a thread for each event is expensive.  So when events arrive quickly, this waits for
        `GATHER_S` seconds or `GATHER_MAX` events, or for an event of the kind `urgent`.
        """
        with self._changed:
            self._wanted, self._urgent = GATHER_MAX, urgent
            self._changed.wait_for(
                lambda: self._has_urgent or self._has_batch_or_is_closed(),
                self._next_batch - monotonic(),
            )
            self._wanted = 1
            while not self._has_batch_or_is_closed():
                self._changed.wait(timeout=1.0)
            self._next_batch, self._has_urgent = monotonic() + GATHER_S, False
            return any(lane.events for lane in self._lanes)

    def _has_batch_or_is_closed(self) -> bool:
        """Return whether enough events are queued to wake the reader, or no more will come."""
        others, output = self._lanes
        return self._closed or max(len(others.events), len(output.events)) >= self._wanted

    def take_all(self) -> list[ClusterEvent]:
        """Remove and return all unread events, without waiting."""
        with self._changed:
            numbered = [entry for lane in self._lanes for entry in lane.take_all()]
        return [event for _, event in sorted(numbered, key=itemgetter(0))]

    def get(self, is_wanted: Callable[[], bool] = lambda: True) -> tuple[ClusterEvent, ...]:
        """Wait for the next events and return them.  The result is empty if no more will come, or
        if `is_wanted`, which is checked every second, becomes false.
        """
        with self._changed:
            while not (filled := [lane for lane in self._lanes if lane.events]):
                if self._closed or not is_wanted():
                    return ()
                # Wait in short steps, so that signal handlers can run in between.
                self._changed.wait(timeout=1.0)
            return min(filled, key=lambda lane: lane.events[0][0]).take()
