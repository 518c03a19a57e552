"""Gives events to readers in other threads.

A reader that is too slow loses the oldest events, and gets an event that says how many.  It never
makes the driver wait.  The nodes' output has its own buffer, so it pushes out nothing but output.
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
"""How many events are kept for a slow reader, and how many lines of output beside them."""
PAST_MAX = 1_000
"""The same for later readers."""
EARLY, EARLY_MAX = timedelta(seconds=3), 500_000
"""Nodes that are taken over send their output before a tap can be set.  So many lines wait for one,
if they come so soon after the first event."""
GATHER_S, GATHER_MAX = 0.05, 200
"""See `Reader.gather`."""

_EVENTS_DROPPED = "events were dropped: this reader is too slow or too late"
_OUTPUT_DROPPED = "events were dropped, all of them output: this reader is too slow or too late"
_OUTPUT, _ONLY_OUTPUT = EventKind.OUTPUT, Step.OUTPUT_DROPPED


def is_about_output(event: ClusterEvent) -> bool:
    """Whether the event is a line of output, or stands where such lines are missing."""
    return event.kind is _OUTPUT or event.step is _ONLY_OUTPUT


class Subscriptions:
    """May be used from any thread."""

    def __init__(
        self,
        events_max: int = EVENTS_MAX,
        past_max: int = PAST_MAX,
        shown: Callable[[ClusterEvent], ClusterEvent] = lambda event: event,
    ) -> None:
        """`shown` makes of an event what the readers get."""
        self._events_max = events_max
        self._shown = shown
        self._tap: Callable[[ClusterEvent], None] | None = None
        self._early: deque[ClusterEvent] | None = deque(maxlen=EARLY_MAX)
        self._early_until: datetime | None = None
        self._past = _lanes(past_max)
        self._published = 0
        self._lock = threading.Lock()
        self._readers: list[weakref.ref[Reader]] = []
        """Weak, so that a reader ends when the program drops its iterator."""
        self._closed = False

    def tap_output(self, tap: Callable[[ClusterEvent], None]) -> None:
        """Give it the kept lines of output, and each later one in the publisher's thread.  Unlike a
        reader it cannot fall behind, so it must not block."""
        with self._lock:
            for event in self._early or (event for _, event in self._past[True].events):
                tap(event)
            self._tap, self._early = tap, None

    def _keep_for_tap(self, event: ClusterEvent, early: deque[ClusterEvent]) -> None:
        self._early_until = self._early_until or event.at + EARLY
        if event.at > self._early_until:
            self._early = None
        elif event.kind is _OUTPUT:
            early.append(event)

    def publish(self, event: ClusterEvent) -> None:
        """Give the event to every reader.  Never blocks."""
        event, lane = self._shown(event), event.kind is _OUTPUT
        with self._lock:
            if self._early is not None:
                self._keep_for_tap(event, self._early)
            elif lane and self._tap is not None:
                self._tap(event)
            self._published += 1
            numbered = self._published, event
            self._past[lane].put(numbered)
            if self._readers:
                for reader in self._live_readers():
                    reader.put(lane, numbered)

    def subscribe(self, *, past: bool = False) -> Iterator[ClusterEvent]:
        """The events from this call on until `close`; with `past` also those that are kept."""
        return _read(self.reader(past=past))

    def gathered(self) -> Iterator[ClusterEvent]:
        """As `subscribe` with `past`, but cheaper and a little later: see `Reader.gather`."""
        return _read_gathered(self.reader(past=True))

    def reader(self, *, past: bool) -> "Reader":
        """`subscribe`, for a caller that must not block."""
        lanes = _lanes(self._events_max)
        reader = Reader(lanes)
        with self._lock:
            if past:
                for lane, kept in zip(lanes, self._past, strict=True):
                    lane.events.extend(kept.events)
                    lane.unread = kept.unread
            if self._closed:
                reader.close()
            else:
                self._readers = [weakref.ref(each) for each in (*self._live_readers(), reader)]
        return reader

    def close(self) -> None:
        """End every reader after the events that it has not read yet."""
        with self._lock:
            self._closed = True
            for reader in self._live_readers():
                reader.close()

    def _live_readers(self) -> "list[Reader]":
        found = [reader for known in self._readers if (reader := known()) is not None]
        if len(found) < len(self._readers):
            self._readers = [weakref.ref(reader) for reader in found]
        return found


def _read(reader: "Reader") -> Iterator[ClusterEvent]:
    while events := reader.get():
        yield from events


def _read_gathered(reader: "Reader") -> Iterator[ClusterEvent]:
    while reader.gather():
        yield from reader.take_all()


class _Lane:
    """The latest events of one sort, each with its number among all events."""

    def __init__(self, capacity: int, dropped: str, step: Step = Step.OTHER) -> None:
        self.events: deque[tuple[int, ClusterEvent]] = deque(maxlen=capacity)
        self.unread = 0
        """These events, and those that were dropped before them."""
        self._dropped, self._step = dropped, step

    def put(self, numbered: tuple[int, ClusterEvent]) -> None:
        self.events.append(numbered)
        self.unread += 1

    def take(self) -> tuple[ClusterEvent, ...]:
        """The oldest event, behind a note if some are missing.  Both at once: otherwise a slow
        reader would get nothing but notes during a burst."""
        missing = self.unread - len(self.events)
        _, event = self.events.popleft()
        self.unread = len(self.events)
        if not missing:
            return (event,)
        text = f"{missing} {self._dropped}"
        return ClusterEvent(event.at, EventKind.DROPPED, None, None, text, step=self._step), event

    def take_all(self) -> list[tuple[int, ClusterEvent]]:
        if not self.events:
            return []
        number = self.events[0][0]
        taken = [(number, event) for event in self.take()] + list(self.events)
        self.events.clear()
        self.unread = 0
        return taken


def _lanes(capacity: int) -> tuple[_Lane, _Lane]:
    return _Lane(capacity, _EVENTS_DROPPED), _Lane(capacity, _OUTPUT_DROPPED, _ONLY_OUTPUT)


class Reader:
    """The unread events of one subscriber."""

    def __init__(self, lanes: tuple[_Lane, _Lane]) -> None:
        self._lanes = lanes
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._closed = False
        self._wanted = 1
        """So many events in one lane wake the reader."""
        self._next_batch = 0.0

    def put(self, lane: int, numbered: tuple[int, ClusterEvent]) -> None:
        """Add an event."""
        with self._lock:
            self._lanes[lane].put(numbered)
            if self._lanes[lane].unread >= self._wanted:
                self._changed.notify()

    def close(self) -> None:
        """No more events come."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def is_ready(self) -> bool:
        """Whether `get` returns at once."""
        return self._closed or any(lane.events for lane in self._lanes)

    def gather(self) -> bool:
        """Wait for events; False: there will be none.  While they keep coming, this returns only
        every GATHER_S or for GATHER_MAX of them, because waking a thread costs more than an event.
        """
        with self._changed:
            self._wanted = GATHER_MAX
            self._changed.wait_for(self._has_enough, self._next_batch - monotonic())
            self._wanted = 1
            while not self._has_enough():
                self._changed.wait(timeout=1.0)
            self._next_batch = monotonic() + GATHER_S
            return any(lane.events for lane in self._lanes)

    def _has_enough(self) -> bool:
        return self._closed or any(len(lane.events) >= self._wanted for lane in self._lanes)

    def take_all(self) -> list[ClusterEvent]:
        """The unread events, without waiting."""
        with self._changed:
            numbered = [one for lane in self._lanes for one in lane.take_all()]
        return [event for _, event in sorted(numbered, key=itemgetter(0))]

    def get(self) -> tuple[ClusterEvent, ...]:
        """Wait for the next events; empty: there will be none."""
        with self._changed:
            while not (filled := [lane for lane in self._lanes if lane.events]):
                if self._closed:
                    return ()
                self._changed.wait(timeout=1.0)  # A signal is handled between two waits.
            return min(filled, key=lambda lane: lane.events[0][0]).take()
